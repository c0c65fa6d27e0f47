//! Former paths of the items in [`adapter`](crate::adapter) and [`types`](crate::types).

pub use crate::adapter::{
    AsyncPool, AsyncTransaction, Control, Dialect, Handler, Pool, Transaction, Value, async_trait,
};
pub use crate::types::{
    ContentType, ErrorKind, EventType, Headers, Key, NewEventBuilder, OnDuplicate, Timestamp,
    Topic, TraceContext,
};
