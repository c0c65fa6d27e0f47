//! A sink that publishes events to Apache Kafka, or a broker that speaks its protocol.
//!
//! Invariant: an event counts as confirmed only once every in-sync replica has it. Unless
//! transactions are turned off, no request of an earlier producer lands behind a newer event.

mod bearer;
mod build;
mod call;
pub mod codes;
mod committed;
mod config;
mod connect;
#[cfg(feature = "kind")]
mod create;
mod encode;
mod error;
mod fence;
mod inspect;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod missing;
mod notes;
mod overrides;
mod publish;
#[cfg(feature = "schema-registry")]
mod registry;
mod registry_config;
mod reports;
mod rivals;
mod session;
mod sink;
mod steps;
mod topics;
mod transact;
mod wait;
mod waves;

pub use config::{KafkaConfig, RecordTime, Sasl, Transactions};
pub use postrider_core::Unroutable;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use registry_config::{RegistryConfig, Subjects};
pub use sink::Kafka;
