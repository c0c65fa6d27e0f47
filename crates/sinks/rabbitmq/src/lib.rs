//! Publishes events to RabbitMQ: to exchanges over AMQP 0-9-1, and to streams over their protocol.
//!
//! Invariant: an event counts as confirmed only after the broker confirmed it *and* did not return
//! it as unroutable. In a stream, it must also be known that deduplication did not drop the event.

mod batching;
mod build;
mod channel_limit;
pub mod codes;
mod config;
mod connect;
mod discards;
mod drops;
mod encode;
mod error;
mod frames;
mod in_flight;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod prepare;
mod publish;
mod reach;
mod runtime;
mod stream;
mod topology;
mod wait;

pub use config::{ExchangeType, QueueType, RabbitMqConfig, Unbound};
pub use postrider_core::Unroutable;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::TlsConfig;
pub use publish::RabbitMq;
pub use stream::{RabbitMqStream, RabbitMqStreamConfig};
