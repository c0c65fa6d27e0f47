//! Runs the operator's query for a fleet's members, in a read-only session.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Value};
use postrider_adapter::MemberRows;
use postrider_core::{Error, Result};

use crate::config::MySqlConfig;
use crate::connections::{Pool, timeout_error};
use crate::error::mysql_error;

const ACTION: &str = "run the query";

pub(crate) async fn query_members(config: &MySqlConfig, sql: &str) -> Result<MemberRows> {
    let pool = Pool::single(config)?;
    let mut session = pool.take(ACTION).await?;
    let limit = config.statement_timeout;
    // MariaDB runs only the first of the two comments, and MySQL only the second.
    let bounds = format!(
        "SET SESSION TRANSACTION READ ONLY;
        SET /*M! max_statement_time = {} */ /*!50708 max_execution_time = {} */",
        limit.as_secs_f64(),
        limit.as_millis()
    );
    session.run(&bounds).await?;
    let rows = tokio::time::timeout(limit, read_rows(session.driver(), sql)).await;
    rows.map_err(|_| timeout_error(ACTION, "statement_timeout"))?
}

/// Converts an error of the operator's query. `mysql_error` alone would suggest remedies that fit
/// only Postrider's own statements.
fn convert_error(error: mysql_async::Error) -> Error {
    match error {
        mysql_async::Error::Server(cause) if matches!(cause.state.get(..2), Some("25" | "42")) => {
            Error::permanent(format!("{ACTION}: the server refused it"))
                .with_remedy("write one SELECT that only reads")
                .with_source(cause)
        }
        other => mysql_error(ACTION, other),
    }
}

async fn read_rows(driver: &mut Conn, sql: &str) -> Result<MemberRows> {
    // The query is prepared first, because the server refuses to prepare several statements. It
    // then runs unprepared, so that every value arrives as text.
    let statement = driver.prep(sql).await.map_err(convert_error)?;
    let columns = statement.columns().iter().map(|column| column.name_str().into()).collect();
    let mut members = MemberRows::new(columns)?;
    let mut rows = driver.query_iter(sql).await.map_err(convert_error)?;
    while let Some(row) = rows.next().await.map_err(convert_error)? {
        let to_text = |at| match row.as_ref(at) {
            Some(Value::Bytes(bytes)) => Some(String::from_utf8_lossy(bytes).into_owned()),
            _ => None,
        };
        members.push((0..members.columns.len()).map(to_text).collect())?;
    }
    rows.drop_result().await.map_err(convert_error)?;
    Ok(members)
}
