//! A transaction with a business row and one event, as the packages for applications write it.
//!
//! Invariant: the statement and the layout of its JSON are those of the packages.

use anyhow::Result;
use postrider_store_postgres::deadpool_postgres::Object;
use postrider_store_postgres::tokio_postgres::types::{ToSql, Type};

use super::client::BUSINESS_ROW;
use crate::fixtures::PAYLOAD_BYTES;

pub(super) const APPEND: &str = "SELECT postrider.outbox_append_many($1, $2)";
/// What a package puts before the JSON of one usual event.
const USUAL_MARK: &str = "\t\r\t";
const INSERT: &str = "INSERT INTO plain_outbox (key, topic, type, content_type, headers, payload)
    VALUES ($1, $2, $3, $4, $5::text::json, $6)";
const TRACE: &str = r#"{"traceparent":"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}"#;

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// What the append and its baseline have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Case {
    /// Prepared, without headers.
    Untraced,
    /// Prepared, with a trace header.
    Traced,
    /// Unprepared and after `DISCARD PLANS`, as with Npgsql's default pool.
    Unplanned,
}

impl Case {
    fn headers(self) -> Option<&'static str> {
        (self == Self::Traced).then_some(TRACE)
    }
}

pub(super) fn format_events(keys: &[String], headers: Option<&str>) -> String {
    let names = r#""topic":"orders","type":"OrderPlaced","content_type":"application/json""#;
    let headers = headers.map(|json| format!(r#","headers":{json}"#)).unwrap_or_default();
    let base64 = "eHh4".repeat(PAYLOAD_BYTES.div_ceil(3));
    let format = |key| format!(r#"{{"key":"{key}",{names}{headers},"base64":"{base64}"}}"#);
    format!("[{}]", Vec::from_iter(keys.iter().map(format)).join(","))
}

pub(super) async fn append(client: &mut Object, case: Case, number: u32) -> Result<()> {
    let json = format_events(&[format!("customer-{number:06}")], case.headers());
    let events = format!("{USUAL_MARK}{json}");
    commit(client, case, APPEND, &[(&events, Type::TEXT), (&"fail", Type::TEXT)]).await
}

/// Writes the same event into a plain table.
pub(super) async fn insert(client: &mut Object, case: Case, number: u32) -> Result<()> {
    let values: [Parameter<'_>; 6] = [
        (&format!("customer-{number:06}"), Type::TEXT),
        (&"orders", Type::TEXT),
        (&"OrderPlaced", Type::TEXT),
        (&"application/json", Type::TEXT),
        (&case.headers(), Type::TEXT),
        (&vec![b'x'; PAYLOAD_BYTES], Type::BYTEA),
    ];
    commit(client, case, INSERT, &values).await
}

async fn commit(client: &mut Object, case: Case, sql: &str, event: &[Parameter<'_>]) -> Result<()> {
    if case == Case::Unplanned {
        client.batch_execute("DISCARD PLANS").await?;
    }
    let note = "x".repeat(PAYLOAD_BYTES);
    let row: [Parameter<'_>; 2] = [(&1_i64, Type::INT8), (&note, Type::TEXT)];
    let tx = client.transaction().await?;
    for (sql, parameters) in [(BUSINESS_ROW, row.as_slice()), (sql, event)] {
        if case == Case::Unplanned {
            tx.query_typed(sql, parameters).await?;
        } else {
            let values = Vec::from_iter(parameters.iter().map(|(value, _)| *value));
            tx.query(&tx.prepare_cached(sql).await?, &values).await?;
        }
    }
    Ok(tx.commit().await?)
}
