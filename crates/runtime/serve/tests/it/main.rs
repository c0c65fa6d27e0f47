//! The feed's server over real sockets, on SQLite, PostgreSQL and the emulator of Cosmos DB.
//!
//! The binary's tests read it with other people's clients.

#![expect(clippy::unwrap_used, reason = "a test's supporting functions may panic, too")]

mod access;
mod consumers;
mod formats;
mod harness;
mod labels;
mod limits;
mod partitions;
mod sent_cursors;
mod waiting;
