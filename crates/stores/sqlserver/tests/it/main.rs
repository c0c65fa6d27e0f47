//! The SQL Server store: one binary for all tests, most against a stand-in server.
//!
//! Invariant: each statement of the store is asked for and answered here at least once.

mod answers;
mod encryption;
mod faults;
mod history;
mod hostile;
mod later;
mod other_clients;
mod server;
mod sql;
mod support;
mod tds;
mod ulids;
