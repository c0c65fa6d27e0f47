//! Events into Redis Streams, confirmed by the server's own reply.
//!
//! What lives here: the sink, its settings, and how an event becomes an entry. What does not:
//! trimming streams, which belongs to whoever knows their consumers; retries: the relay's.
//! Invariant: an event counts as confirmed only after the server said that it has appended it, or
//! that it did so within the duplicate window.

mod append;
mod build;
mod bundle;
mod check;
pub mod codes;
mod compat;
mod config;
mod connect;
mod connector;
mod encode;
mod error;
mod inspect;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod nodes;
mod publish;
mod redirect;
mod replicas;
mod replies;
mod seen;
mod sentinel;

pub use config::RedisConfig;
pub use postrider_core::Unroutable;
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use publish::Redis;
