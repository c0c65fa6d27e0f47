//! Events into NATS JetStream, confirmed by the stream's own acknowledgement.
//!
//! What lives here: the sink, its settings, and how an event becomes a message. What does not:
//! making streams, which belongs to whoever owns the broker; retries, which are the relay's.
//! Invariant: an event counts as confirmed only after a stream said that it has stored it, or that
//! it had it already.

mod announced;
mod build;
mod chains;
pub mod codes;
mod compat;
mod config;
mod connect;
mod encode;
mod error;
mod guard;
mod handshake;
mod inspect;
mod jetstream;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod named_stream;
mod permits;
mod publish;
mod replicas;
mod session;
mod singles;
mod sink;
mod wire;

pub use config::NatsConfig;
pub use postrider_core::Unroutable;
pub use postrider_transport::TlsConfig;
pub use sink::Nats;
