//! The SQL Server store: one binary for all tests, most against a stand-in server.
//!
//! What lives here: how the client reads every answer, and what it makes of every fault. What does
//! not: whether SQL Server gives those answers (`server/`, where one is named).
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
