//! Appends events in your own transaction, and handles each received event once.
//!
//! This crate is all that an application needs if the program `postrider` runs beside it and
//! delivers the events. It brings no relay, driver, runtime or TLS. To run the relay inside your
//! program, use the crate `postrider`, which has this one as `postrider::app`.
//!
//! ```
//! use postrider_app::{BoxError, DomainEvent, Outbox};
//!
//! #[derive(serde::Serialize, DomainEvent)]
//! #[event(topic = "orders", name = "OrderPlaced", version = 1)]
//! struct OrderPlaced {
//!     #[event(key)]
//!     order: i64,
//! }
//!
//! # #[cfg(feature = "sqlx")]
//! async fn place_order(pool: &sqlx::PgPool, order: i64) -> Result<(), BoxError> {
//!     let mut tx = pool.begin().await?;
//!     sqlx::query("INSERT INTO orders VALUES ($1)").bind(order).execute(&mut *tx).await?;
//!     Outbox::new().append(&mut tx, &[OrderPlaced { order }.to_event()?]).await?;
//!     Ok(tx.commit().await?)
//! }
//! ```
//!
//! A receiver [decodes](decode) its broker's message, and gives the event to an [`Inbox`].
//!
//! # Features
//!
//! Turn on the feature of your driver. Its own features choose the database, runtime and TLS. For
//! any other driver, implement [`AsyncTransaction`] or, with the feature `blocking`,
//! [`Transaction`].
//!
//! | feature | transactions | pools for the inbox |
//! |---|---|---|
//! | `sqlx`, `sqlx-0-8` | sqlx 0.9, or 0.8 | `Pool` |
//! | `sea-orm` | SeaORM 2 | `DatabaseConnection` |
//! | `diesel-postgres`, `-mysql`, `-mariadb`, `-sqlite` | Diesel 2.4 | feature `r2d2` |
//! | `diesel-async`, with one of those | diesel-async 0.10 | `deadpool`, `diesel-async-bb8` |
//! | `tokio-postgres` | tokio-postgres 0.7 | feature `deadpool` |
//! | `rusqlite` | rusqlite 0.32 to 0.44 | a `Mutex`, or feature `r2d2` |
//!
//! The feature `webhook` verifies webhooks, and `feed` reads the HTTP feed with `reqwest`.

#![cfg_attr(docsrs, feature(doc_cfg))]

mod batch;
#[cfg(feature = "blocking")]
mod blocking;
pub mod decode;
#[doc(hidden)]
pub mod drivers;
mod error;
#[cfg(feature = "feed")]
mod feed;
mod inbox;
mod outbox;
mod pool;
mod session;
mod statements;
mod transaction;
#[cfg(feature = "webhook")]
pub mod webhook;

#[doc(no_inline)]
pub use async_trait::async_trait;
#[cfg(feature = "feed")]
pub use feed::Feed;
pub use inbox::{Decision, Failure, Handler, Inbox};
pub use outbox::Outbox;
pub use pool::{AsyncPool, Pool};
#[doc(inline)]
pub use postrider_core::{
    ContentType, Error, ErrorKind, EventId, EventType, Headers, Key, NewEvent, NewEventBuilder,
    OnDuplicate, Received, Result, Timestamp, Topic, TraceContext,
};
#[doc(inline)]
pub use postrider_macros::DomainEvent;
#[doc(inline)]
pub use postrider_unit_of_work::{BoxError, DomainEvent};
pub use transaction::{AsyncTransaction, Control, Dialect, Transaction, Value};
