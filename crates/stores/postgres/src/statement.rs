//! One statement with typed parameters, as the driver sends it.
//!
//! What lives here: the parameters' type, and the call. What does not: pools, time limits and
//! errors (`connections.rs`).
//! Invariant: the statement is unnamed and takes one round trip, so it works through a pooler.

use tokio_postgres::types::{ToSql, Type};

/// A value and its type on the wire.
pub type Param<'a> = (&'a (dyn ToSql + Sync), Type);
