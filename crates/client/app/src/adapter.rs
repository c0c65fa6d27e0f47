//! The traits for a driver or a pool that no feature covers.
//!
//! An [`Outbox`](crate::Outbox) needs [`AsyncTransaction`] or, with the feature `blocking`,
//! [`Transaction`]. An [`Inbox`](crate::Inbox) also needs [`AsyncPool`] or [`Pool`].
//!
//! This is the whole adapter for appending with `mysql_async`:
//!
//! ```no_run
#![doc = include_str!("../examples/own_adapter.rs")]
//! ```

#[doc(no_inline)]
pub use async_trait::async_trait;

pub use crate::inbox::Handler;
pub use crate::pool::{AsyncPool, Pool};
pub use crate::transaction::{AsyncTransaction, Control, Dialect, Transaction, Value};
