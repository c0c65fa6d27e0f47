//! A sink that publishes events to Apache Kafka, or a broker that speaks its protocol.
//!
//! Invariant: an event counts as confirmed only once every in-sync replica has it. A key has at
//! most one event, one transaction, or one pipelined sequence of events (`run.rs`) in flight.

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
mod gapless;
mod inspect;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod missing;
mod overrides;
mod publish;
#[cfg(feature = "schema-registry")]
mod registry;
mod registry_config;
mod reports;
mod results;
mod run;
mod sink;
mod steps;
mod transact;
mod wait;

pub use config::{KafkaConfig, RecordTime, Sasl};
pub use postrider_core::Unroutable;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use registry_config::{RegistryConfig, Subjects};
pub use sink::Kafka;
