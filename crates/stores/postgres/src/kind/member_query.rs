//! Runs the operator's query for a fleet's members, in a read-only transaction.

use postrider_adapter::{MAX_MEMBER_ROWS, MemberRows};
use postrider_core::{ErrorKind, Result};
use postrider_postgres_connect::error::{Diagnosis, classify, driver_error_as};
use postrider_postgres_session::{IS_PRIMARY, LightConnector, LightQuery, ReadCell, only_row};

use crate::PostgresConfig;

/// Wraps the operator's query so that each row arrives as an array of texts, whatever its types.
/// The first row has the names of the columns. The line breaks around `sql` end a trailing `--`
/// comment.
fn wrap_query(sql: &str) -> String {
    let is_blank = |line: &str| line.trim().is_empty() || line.trim().starts_with("--");
    let mut ends = sql.match_indices(';').map(|(at, _)| at);
    let end = ends.find(|at| sql[at + 1..].lines().all(is_blank));
    let sql = &sql[..end.unwrap_or(sql.len())];
    format!(
        "WITH postrider_members AS (\n{sql}\n)
        SELECT 0, ARRAY(SELECT pg_catalog.json_object_keys(pg_catalog.row_to_json(e.*)))
        FROM (SELECT m.* FROM (SELECT) AS one LEFT JOIN postrider_members AS m ON false) AS e
        UNION ALL
        SELECT 1, ARRAY(SELECT c.value
            FROM pg_catalog.json_each_text(pg_catalog.row_to_json(m.*)) AS c)
        FROM (SELECT * FROM postrider_members LIMIT {}) AS m ORDER BY 1",
        MAX_MEMBER_ROWS + 1
    )
}

/// Like [`classify`], with remedies for the operator's query instead of for Postrider's statements.
fn classify_query_error(code: &str) -> Diagnosis {
    match code {
        "42501" => (ErrorKind::Permanent, "the role lacks a privilege", "grant it SELECT"),
        _ if ["0A", "25", "3F", "42"].iter().any(|class| code.starts_with(class)) => {
            (ErrorKind::Permanent, "the server refused it", "write one SELECT that only reads")
        }
        _ => classify(code),
    }
}

pub(super) async fn query_members(config: &PostgresConfig, sql: &str) -> Result<MemberRows> {
    let convert = |error| driver_error_as(classify_query_error, "run the query", error);
    let first = LightQuery { begin: None, sql: &format!("SELECT {IS_PRIMARY}"), params: &[] };
    let (session, answer) = LightConnector::new(config)?.open(None, first).await?;
    answer.map_err(convert)?;
    let ms = config.statement_timeout.as_millis();
    let begin = format!("BEGIN READ ONLY; SET LOCAL statement_timeout = {ms}");
    let query = LightQuery { begin: Some(&begin), sql: &wrap_query(sql), params: &[] };
    let answer = session.query(query).await?;
    session.close().await;
    let rows = answer.map_err(convert)?;
    let mut members = MemberRows::new(only_row(&rows)?.cell(1)?)?;
    for row in rows.into_iter().skip(1) {
        members.push(row.cell(1)?)?;
    }
    Ok(members)
}
