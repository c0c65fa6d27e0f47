//! One statement with typed parameters, as the driver sends it.
//!
//! What lives here: the parameters' type, and the call. What does not: pools, time limits and
//! errors (`connections.rs`).
//! Invariant: the statement is unnamed and takes one round trip, so it works through a pooler.

use futures_util::future::BoxFuture;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row};

/// A value and its type on the wire.
pub type Param<'a> = (&'a (dyn ToSql + Sync), Type);

/// Runs one statement. The driver's future is large; boxed here, it is compiled only once.
#[inline(never)]
pub fn query_rows<'a>(
    client: &'a Client,
    sql: &'a str,
    params: &'a [Param<'_>],
) -> BoxFuture<'a, Result<Vec<Row>, Error>> {
    Box::pin(client.query_typed(sql, params))
}

/// Returns the row of a statement that always has one; `Corrupt` if it is missing.
pub fn only_row(rows: &[Row]) -> postrider_core::Result<&Row> {
    rows.first().ok_or_else(|| postrider_core::Error::corrupt("the server returned no row"))
}
