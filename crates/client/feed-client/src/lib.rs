//! Reads a feed over HTTP by FeedAPI, version 2, and keeps a durable cursor.
//!
//! What lives here: the client, and where its cursors are kept. What does not: the server, and any
//! database. The specification is at <https://github.com/vippsas/feedapi-spec>.
//! Invariant: the handler gets the events of a key in order, and a cursor is saved only after the
//! handler has finished the events before it.

mod client;
mod config;
mod connection;
mod cursors;
mod discovery;
mod page;
mod partition;

pub use async_trait::async_trait;
pub use client::FeedClient;
pub use config::FeedConfig;
pub use cursors::{CursorStore, FileCursors};
pub use page::Page;
pub use postrider_encoding::CloudEvent;
pub use tokio_util::sync::CancellationToken;
