//! The unit of work over the model store, used as an application would.
//!
//! Invariant: every test has a store of its own.

#![expect(clippy::unwrap_used, reason = "in a test, a panic is the report")]

mod commit;
mod contact;
mod envelope;
mod fixture;
mod handlers;
mod pending;
mod repository;
