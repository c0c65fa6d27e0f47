//! Serves a feed over HTTP, for readers who have no broker and no database login. One axum router
//! speaks FeedAPI, ZeroEventHub, HTTP Feeds and server-sent events.
//!
//! Invariant: a reader that continues with a cursor gets every later event that its token allows,
//! in order per key, or an error. It never gets a gap.

mod access;
mod batch;
mod config;
mod consumers;
mod cursor;
mod database;
mod filter;
mod format;
mod pages;
mod problem;
mod query;
mod reading;
mod response;
mod routes;
mod sent_cursors;
mod server;
mod slice;
mod state;
mod syntax;
mod watch;

pub use config::{ReaderConfig, ServeConfig};
pub use consumers::register_readers;
pub use server::FeedServer;
pub use syntax::{ForeignSyntax, find_foreign_syntax};
