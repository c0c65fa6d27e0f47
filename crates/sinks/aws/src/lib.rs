//! Events as messages of Amazon SQS and SNS, through AWS's SDK.
//!
//! What lives here: one sink for both services, and its settings. What does not: making queues and
//! topics, receiving, and retries, which are the relay's.
//! Invariant: an event is confirmed only if the answer lists its entry as successful.

mod client;
pub mod codes;
mod config;
mod connector;
mod encode;
mod error;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod publish;
mod target;

pub use config::{AwsConfig, SnsConfig, SqsConfig};
pub use publish::AwsSink;
