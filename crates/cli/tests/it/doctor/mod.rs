//! `doctor` against real servers: a cause is seeded, named, remedied, and gone.
//!
//! What lives here: one module for each group of causes. What does not: rules that depend on the
//! host, such as free space; they have unit tests.
//! Invariant: a cause is seeded alone, and no other problem or warning may show beside it.

mod local;
mod patient;
mod postgres;
mod sinks;
