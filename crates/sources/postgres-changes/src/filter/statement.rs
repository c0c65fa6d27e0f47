//! Runs a statement that contains a filter's condition, and tells the condition's errors from the
//! server's.
//!
//! Invariant: each statement is read-only, and has the pool's search path and time limit.

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::{driver_error, failed};
use postrider_postgres_session::{Connections, Param, query_rows};
use tokio_postgres::Row;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::Type;

use super::Texts;

const ACTION: &str = "evaluate a filter";
/// The settings under which a condition runs. The time zone and date order stay the session's, as
/// for a publication's row filter. The values in the log mean the same under any zone and order.
const SETTINGS: &str = "SET TRANSACTION READ ONLY; SET LOCAL constraint_exclusion = on;
    SET LOCAL bytea_output = hex; SET LOCAL extra_float_digits = 1; SET LOCAL array_nulls = on";
/// SQLSTATE prefixes of errors that say nothing about the condition or a row.
const SERVER_TROUBLE: [&str; 8] = ["080", "25", "40", "53", "55", "57", "58", "XX"];

/// Returns why the server refused the condition. Fails if the statement only timed out.
pub(super) fn describe_refusal(error: &DbError) -> Result<String> {
    if *error.code() == SqlState::QUERY_CANCELED {
        return Err(Error::transient(format!("{ACTION}: the statement timed out"))
            .with_remedy("simplify `filter`, or raise statement_timeout"));
    }
    Ok(if *error.code() == SqlState::SYNTAX_ERROR {
        format!("it is not one SQL expression ({})", error.message())
    } else {
        error.message().to_owned()
    })
}

/// Runs a statement whose parameters are arrays of texts. The inner error was caused by the
/// condition or by a value.
pub(super) async fn run(
    connections: &Connections,
    sql: String,
    arrays: Vec<Texts>,
) -> Result<Result<Vec<Row>, DbError>> {
    let answer = connections.transaction(ACTION, move |tx| {
        Box::pin(async move {
            let params: Vec<Param<'_>> =
                arrays.iter().map(|array| (array as _, Type::TEXT_ARRAY)).collect();
            let client = tx.client();
            let both = futures_util::future::join(
                client.batch_execute(SETTINGS),
                query_rows(client, &sql, &params),
            );
            let (set, rows) = both.await;
            set.map_err(failed(ACTION))?;
            rows.map_err(|error| match error.as_db_error() {
                Some(cause) if is_condition_error(cause) => {
                    Error::permanent(ACTION).with_source(error)
                }
                _ => failed(ACTION)(error),
            })
        })
    });
    match answer.await {
        Ok(rows) => Ok(Ok(rows)),
        Err(error) => {
            let cause = driver_error(&error).and_then(tokio_postgres::Error::as_db_error);
            cause.filter(|cause| is_condition_error(cause)).cloned().map(Err).ok_or(error)
        }
    }
}

fn is_condition_error(error: &DbError) -> bool {
    let code = error.code();
    *code == SqlState::QUERY_CANCELED
        || !SERVER_TROUBLE.iter().any(|class| code.code().starts_with(class))
}
