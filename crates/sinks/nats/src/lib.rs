//! A sink that publishes events to NATS JetStream.
//!
//! Invariant: an event counts as confirmed only after a stream has acknowledged that it stored the
//! event, or had it already.

mod admission;
mod announced;
mod build;
mod chains;
pub mod codes;
mod config;
mod connect;
mod durability;
mod encode;
mod error;
mod guard;
mod handshake;
mod inspect;
mod jetstream;
#[cfg(feature = "kind")]
pub mod kind;
mod known_streams;
mod login;
mod named_stream;
mod permits;
mod publish;
mod replicas;
mod session;
mod singles;
mod sink;
mod subjects;
mod wire;

pub use config::NatsConfig;
pub use postrider_core::Unroutable;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::TlsConfig;
pub use sink::Nats;
