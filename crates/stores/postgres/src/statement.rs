//! One statement with typed parameters, as the driver sends it.
//!
//! What lives here: the parameters' type, and the call. What does not: pools, time limits and
//! errors (`connections.rs`).
//! Invariant: the statement is unnamed and takes one round trip, so it works through a pooler.

use futures_util::future::{BoxFuture, join3};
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

/// Where the names of a statement are looked up.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchPath {
    /// Only in the system catalog, where no other role can add a better match.
    Pinned,
    /// As the role, the database and the URL say. For the application's own statements.
    Application,
}

impl SearchPath {
    /// Returns the statement that gives this path to a session that nobody shares.
    pub(crate) fn to_session_sql(self) -> &'static str {
        match self {
            Self::Pinned => "SET search_path = pg_catalog, pg_temp",
            Self::Application => "RESET search_path",
        }
    }
}

/// Pins the search path until the transaction ends.
pub const PIN_LOCALLY: &str = "SET LOCAL search_path = pg_catalog, pg_temp;";

/// Runs one statement in its own transaction with a pinned search path, in one round trip. For
/// connections outside the pool.
pub async fn query_pinned(
    client: &Client,
    sql: &str,
    params: &[Param<'_>],
) -> Result<Vec<Row>, Error> {
    let begin = format!("BEGIN; {PIN_LOCALLY}");
    let statement = query_rows(client, sql, params);
    // `pg_stat_activity` shows the last statement; the comment tells such a session from others.
    let commit = client.batch_execute("COMMIT /* outside the pool */");
    let (begun, rows, committed) = join3(client.batch_execute(&begin), statement, commit).await;
    begun?;
    let rows = rows?;
    committed.map(|()| rows)
}

/// Returns the row of a statement that always has one; `Corrupt` if it is missing.
pub fn only_row(rows: &[Row]) -> postrider_core::Result<&Row> {
    rows.first().ok_or_else(|| postrider_core::Error::corrupt("the server returned no row"))
}
