//! Reads a feed over HTTP by [FeedAPI](https://github.com/vippsas/feedapi-spec), version 2, and
//! keeps a durable cursor.
//!
//! The handler gets the events of a key in order. A cursor is saved only after the handler has
//! finished the events before it.

pub use postrider_feed_client::{
    CancellationToken, CloudEvent, CursorStore, FeedClient, FeedConfig, FileCursors, Page,
    async_trait,
};
