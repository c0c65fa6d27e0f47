//! The changes of tables, read from real PostgreSQL servers.
//!
//! Invariant: each test has a server of its own, because a new slot waits for the whole cluster.

#![expect(clippy::unwrap_used, reason = "a test fails by a panic")]

mod approval;
mod blocked;
mod conformance;
mod debezium;
mod editions;
mod events;
mod filter;
mod keys;
mod migrations;
mod past;
mod publication;
mod publishing;
mod recovery;
mod renames;
mod rules;
mod scans;
mod schema;
mod silent;
mod snapshot;
mod snapshot_tables;
mod support;
mod suspects;
mod types;
mod uncaptured;
