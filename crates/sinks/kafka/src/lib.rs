//! A sink that publishes events to Apache Kafka, or a broker that speaks its protocol.
//!
//! What lives here: the settings (`config.rs`, `overrides.rs`, `login.rs`), the producer
//! (`connect.rs`), the record (`encode.rs`), topic checks (`inspect.rs`), sending (`sink.rs`,
//! `call.rs`, `run.rs`), transactions (`transact.rs`, `committed.rs`), and what an answer means
//! (`error.rs`). What does not: creating topics.
//! Invariant: an event counts as confirmed only once every in-sync replica has it, and of one key
//! at most one event, one run or one transaction is under way.

mod bearer;
mod build;
mod call;
pub mod codes;
mod committed;
mod config;
mod connect;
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
mod reports;
mod results;
mod run;
mod sink;
mod steps;
mod transact;
mod wait;

pub use config::{KafkaConfig, RecordTime, Sasl};
pub use postrider_core::Unroutable;
pub use postrider_transport::{AuthConfig, AuthMethod, TlsConfig};
pub use sink::Kafka;
