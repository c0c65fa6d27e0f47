//! Loopback peers that misbehave in each protocol that Postrider speaks as a client.
//!
//! Invariant: a peer only listens on 127.0.0.1 and answers whoever connects to it.

mod attack;
mod brokers;
mod databases;
mod peer;
mod protocol;
mod script;
mod suite;
mod text;
mod tls;

pub use attack::Attack;
pub use peer::Peer;
pub use protocol::Protocol;
pub use script::Script;
pub use suite::{Case, run_suite};
