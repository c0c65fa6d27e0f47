//! Statements that a session keeps prepared, so that the server parses and plans them only once.
//!
//! Invariant: a statement is kept prepared only on a connection of the store that passes no pooler.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Error, Row, Statement};

use crate::statement::{Param, query_rows};

tokio::task_local! {
    /// The client's memory address and the prepared statements of the pooled session whose
    /// transaction this task runs. The caller's closure receives only the driver's `Transaction`,
    /// which can't carry them.
    static CURRENT: Option<(usize, Arc<PreparedStatements>)>;
}

/// The few statements that one pooled session keeps prepared, by their SQL text.
#[derive(Default)]
pub(crate) struct PreparedStatements(Mutex<HashMap<String, Statement>>);

impl PreparedStatements {
    /// Runs a statement. A new statement is prepared first, which costs one more round trip. If the
    /// session has lost a statement ([`is_lost`]), the whole cache is cleared.
    pub(crate) async fn query(
        &self,
        client: &Client,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>, Error> {
        let known = self.lock().get(sql).cloned();
        let statement = match known {
            Some(statement) => statement,
            None => {
                let statement = client.prepare_typed(sql, &list_types(params)).await?;
                self.lock().insert(sql.to_owned(), statement.clone());
                statement
            }
        };
        let answer = query_prepared(client, &statement, params).await;
        if answer.as_ref().is_err_and(is_lost) {
            self.lock().clear();
        }
        answer
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Statement>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the prepared statement was deallocated, or its result type has changed. In both
/// cases the statement was not run.
pub(crate) fn is_lost(error: &Error) -> bool {
    let lost = [SqlState::INVALID_SQL_STATEMENT_NAME, SqlState::FEATURE_NOT_SUPPORTED];
    error.code().is_some_and(|code| lost.contains(code))
}

/// Runs `work`, and lets its appends on `client` use the `prepared` statements, if there are any.
pub(crate) fn offer_statements<F: Future>(
    client: &Client,
    prepared: Option<Arc<PreparedStatements>>,
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    CURRENT.scope(prepared.map(|prepared| (to_address(client), prepared)), work)
}

/// Runs a statement in a transaction of the pool, and keeps it prepared if that session allows it.
pub async fn query_prepared_in(
    client: &Client,
    sql: &str,
    params: &[Param<'_>],
) -> Result<Vec<Row>, Error> {
    match CURRENT.try_with(Clone::clone) {
        // Another connection does not have these prepared statements.
        Ok(Some((address, prepared))) if address == to_address(client) => {
            prepared.query(client, sql, params).await
        }
        _ => query_rows(client, sql, params).await,
    }
}

/// Identifies a client for as long as it is borrowed.
fn to_address(client: &Client) -> usize {
    std::ptr::from_ref(client).addr()
}

fn list_types(params: &[Param<'_>]) -> Vec<Type> {
    params.iter().map(|(_, of)| of.clone()).collect()
}

async fn query_prepared(
    client: &Client,
    statement: &Statement,
    params: &[Param<'_>],
) -> Result<Vec<Row>, Error> {
    let values: Vec<&(dyn ToSql + Sync)> = params.iter().map(|(value, _)| *value).collect();
    client.query(statement, &values).await
}
