//! A sink that appends events to Redis Streams.
//!
//! Invariant: an event counts as confirmed only after the server has replied that it appended the
//! event, now or within `seen_for`.

mod append;
mod build;
mod bundle;
mod check;
pub mod codes;
mod config;
mod connect;
mod connector;
mod durability;
mod encode;
mod error;
mod inspect;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod nodes;
mod platform;
mod publish;
mod redirect;
mod replicas;
mod replies;
mod seen;
mod sentinel;
mod verdict;

pub use config::RedisConfig;
pub use postrider_core::Unroutable;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use publish::Redis;
