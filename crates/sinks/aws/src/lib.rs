//! Sends events to Amazon SQS and SNS, through AWS's SDK.
//!
//! Invariant: an event is confirmed only if the response lists its message as successful.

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
mod safety;
mod target;

pub use config::{AwsConfig, SnsConfig, SqsConfig};
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use publish::AwsSink;
