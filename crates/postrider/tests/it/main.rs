//! What the façade promises to applications.
//!
//! Invariant: every example of this crate is run by a test.
#![cfg(all(feature = "jsonl", feature = "relay", feature = "sqlite"))]
#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

mod examples;
mod features;
#[cfg(all(feature = "feed-client", feature = "serve"))]
mod feed_reader;
mod hello;
#[cfg(feature = "postgres")]
mod on_postgres;
mod own_sink;
mod recipe;
#[cfg(feature = "console")]
mod routes;
