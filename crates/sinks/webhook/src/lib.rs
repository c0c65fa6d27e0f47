//! Events as signed HTTP requests.
//!
//! What lives here: the sink `Webhook`, its configuration, Standard Webhooks signatures for senders
//! and receivers, and the guard against private addresses. What does not: retries and order across
//! calls, which are the relay's.
//! Invariant: only a 2xx confirms; no secret and no payload ever reaches a log or an error.

mod address;
mod answer;
mod build;
mod client;
pub mod codes;
mod concurrency;
mod config;
mod connect;
mod credentials;
mod encode;
mod error;
mod io_thread;
#[cfg(feature = "kind")]
pub mod kind;
mod pool;
mod publish;
mod resolve;
mod signature;
mod target;
pub mod verify;

pub use config::WebhookConfig;
pub use postrider_transport::TlsConfig;
pub use publish::Webhook;
pub use signature::{SIGNATURE_HEADER, SigningKey, TIMESTAMP_HEADER, WEBHOOK_ID_HEADER};
