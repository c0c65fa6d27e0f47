//! Runs one statement with typed parameters, and reads its rows.
//!
//! Invariant: the statement is unnamed and takes one round trip, so it works through a pooler.

use std::panic::Location;

use futures_util::future::{BoxFuture, join3};
use tokio_postgres::types::{FromSql, Kind, ToSql, Type};
use tokio_postgres::{Client, Error, Row};

/// A value and its type on the wire.
pub type Param<'a> = (&'a (dyn ToSql + Sync), Type);

/// Returns one value of each item, as an array for `unnest`.
pub fn to_column<'a, I, T>(items: &'a [I], value: impl Fn(&'a I) -> T) -> Vec<T> {
    items.iter().map(value).collect()
}

/// Runs one statement. The driver's future is large; boxed here, it is compiled only once.
#[inline(never)]
pub fn query_rows<'a>(
    client: &'a Client,
    sql: &'a str,
    params: &'a [Param<'_>],
) -> BoxFuture<'a, Result<Vec<Row>, Error>> {
    Box::pin(client.query_typed(sql, params))
}

/// Where the names of a statement are looked up, and whether row security may filter its rows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SearchPath {
    /// Names resolve only in the system catalog, where no other role can add a better match. A row
    /// security policy that would hide rows raises an error, also in a function that runs as its
    /// owner.
    Pinned,
    /// Names resolve as with `Pinned`, but row security policies filter the rows. For the
    /// application's rows: documents, the inbox and an adopted table.
    PinnedWithPolicies,
    /// The settings of the role, the database and the URL apply. For the application's own
    /// statements.
    Application,
}

impl SearchPath {
    /// Returns the statement that gives this path to a session that nobody shares.
    pub(crate) fn to_session_sql(self) -> &'static str {
        match self {
            Self::Pinned => "SET search_path = pg_catalog, pg_temp; SET row_security = off",
            Self::PinnedWithPolicies => "SET search_path = pg_catalog, pg_temp; RESET row_security",
            Self::Application => "RESET search_path; RESET row_security",
        }
    }

    /// Returns the statements that give this path to one transaction, behind a pooler.
    pub(crate) fn to_local_sql(self) -> &'static str {
        match self {
            Self::Pinned => PIN_LOCALLY,
            Self::PinnedWithPolicies => "SET LOCAL search_path = pg_catalog, pg_temp;",
            Self::Application => "",
        }
    }
}

/// Restricts the search path to the system catalog until the transaction ends. A query then also
/// fails if row security would hide rows from it.
pub const PIN_LOCALLY: &str =
    "SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL row_security = off;";

/// Runs one statement in its own transaction and one round trip, with the search path restricted to
/// the system catalog. For connections outside the pool.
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
#[track_caller]
pub fn only_row(rows: &[Row]) -> postrider_core::Result<&Row> {
    let caller = Location::caller();
    rows.first().ok_or_else(|| describe_wrong_shape("no row", caller))
}

/// Reads the values of a row. Use it instead of the driver's `get`, which panics.
pub trait ReadCell {
    /// Returns one column; `Corrupt` if it is missing, has another type or is an unexpected NULL.
    fn cell<'a, T: FromSql<'a>>(&'a self, at: usize) -> postrider_core::Result<T>;
}

impl ReadCell for Row {
    #[track_caller]
    fn cell<'a, T: FromSql<'a>>(&'a self, at: usize) -> postrider_core::Result<T> {
        let caller = Location::caller();
        let refuse =
            |error: Error| describe_wrong_shape("an unexpected row", caller).with_source(error);
        if self.columns().get(at).is_some_and(|column| CheckedArray::accepts(column.type_())) {
            self.try_get::<_, Option<CheckedArray>>(at).map_err(refuse)?;
        }
        self.try_get(at).map_err(refuse)
    }
}

/// An array whose bytes can hold the declared number of elements. The driver allocates for that
/// number without a check, and a failed allocation ends the process.
struct CheckedArray;

impl FromSql<'_> for CheckedArray {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        // The fourth word is the first dimension's length. An element takes at least one word.
        match raw.as_chunks::<4>().0 {
            [_, _, _, length, rest @ ..] if u32::from_be_bytes(*length) as usize > rest.len() => {
                Err("an array is shorter than it declares".into())
            }
            _ => Ok(Self),
        }
    }

    fn accepts(column: &Type) -> bool {
        matches!(column.kind(), Kind::Array(_))
    }
}

/// Returns the error for a result of the wrong shape. The caller's file and line identify the
/// statement.
#[cold]
fn describe_wrong_shape(what: &str, caller: &Location<'_>) -> postrider_core::Error {
    postrider_core::Error::corrupt(format!(
        "read a query result ({caller}): the server returned {what}"
    ))
    .with_remedy("check whether Postrider's tables or functions were changed by hand")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_array_cannot_declare_more_elements_than_it_has() {
        let is_accepted = |words: &[i32]| {
            let raw: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
            CheckedArray::from_sql(&Type::TEXT_ARRAY, &raw).is_ok()
        };
        assert!(is_accepted(&[0, 0, 25]));
        assert!(is_accepted(&[1, 0, 25, 2, 1, 0, 0]));
        assert!(!is_accepted(&[1, 0, 25, i32::MAX, 1, 0, 0]));
    }
}
