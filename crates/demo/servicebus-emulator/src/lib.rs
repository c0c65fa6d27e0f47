//! A local Azure Service Bus for development and tests. It speaks the AMQP 1.0 that Microsoft's
//! clients need, keeps entities in memory or in a file, and injects faults on demand. It has none
//! of the service's HTTP interfaces.
//!
//! Invariant: bad input from a client can end that client's connection, but nothing else.
//!
//! ```
//! use postrider_servicebus_emulator::{Config, Emulator, Entity};
//!
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
//! let orders = Entity { requires_session: true, ..Entity::default() };
//! let emulator = Emulator::start(Config::default().with_queue("orders", orders)).await?;
//! assert!(emulator.connection_string().starts_with("Endpoint=sb://127.0.0.1:"));
//! assert!(emulator.entity("orders").messages().is_empty());
//! emulator.stop().await;
//! # Ok::<(), postrider_servicebus_emulator::Error>(())
//! # }).unwrap();
//! ```

mod address;
mod broker;
mod clock;
mod config;
mod connection;
mod emulator;
mod error;
mod faults;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod inspect;
mod management;
pub mod platform;
mod refusal;
mod request;
mod shared;
mod tokens;
mod wire;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Page;

pub use config::{Config, Entity, MESSAGE_BYTES_MAX, MESSAGE_BYTES_STANDARD, Topic};
pub use emulator::Emulator;
pub use error::{Error, Result};
pub use faults::{Faults, Status};
pub use inspect::{EntityView, MessageState, PropertyValue, StoredMessage};
pub use refusal::condition;
pub use shared::Counts;
