//! Sends events to Azure Service Bus, over AMQP 1.0.
//!
//! Invariant: only the disposition `accepted` confirms an event. No access key, token or payload
//! ever reaches a log or an error.

mod batch;
mod build;
pub mod codes;
mod config;
mod connect;
mod connection_string;
mod encode;
#[cfg(feature = "entra")]
mod entra;
mod error;
mod frames;
#[cfg(feature = "kind")]
pub mod kind;
mod login;
mod proxy;
mod publish;
mod timing;
mod token;
mod unconfirmed;
mod websocket;
mod worker;

pub use config::{Auth, LongKeys, ServiceBusConfig, Transport};
pub use encode::{KEY_PROPERTY, TOPIC_PROPERTY};
pub use postrider_core::EntraCredential;
pub use postrider_encoding::{Encoding, MessageConfig, Names};
pub use postrider_transport::TlsConfig;
pub use publish::ServiceBus;
pub use token::{Token, TokenSource};
