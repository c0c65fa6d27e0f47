//! A transaction that writes 100 events in one call.
//!
//! Invariant: every way is prepared and sends the same values. Each event has a key of its own,
//! which costs the most.

use anyhow::Result;
use postrider_store_postgres::Outbox;
use postrider_store_postgres::deadpool_postgres::Object;
use serde_json::{Value, json};

use crate::fixtures::{EventFactory, PAYLOAD_BYTES};

const EVENTS: usize = 100;

/// How the events are written.
#[derive(Clone, Copy)]
pub(super) enum BatchMethod {
    /// By `Outbox::append`.
    Rust,
    /// By a statement that takes an array for each column.
    Arrays(&'static str),
    /// By a statement that takes one JSON text, as the packages for other languages send it.
    Json(&'static str),
}

/// It costs a little less than `VALUES` with 100 rows.
pub(super) const PLAIN: BatchMethod = BatchMethod::Arrays(
    "INSERT INTO plain_outbox (key, topic, type, content_type, payload)
    SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::bytea[])",
);
pub(super) const APPEND_ALL: BatchMethod =
    BatchMethod::Arrays("SELECT postrider.outbox_append_all(NULL, NULL, $1, $2, $3, $4, NULL, $5)");
pub(super) const PLAIN_JSON: BatchMethod = BatchMethod::Json(
    "INSERT INTO plain_outbox (key, topic, type, content_type, payload)
    SELECT key, topic, type, content_type, decode(base64, 'base64')
    FROM json_to_recordset($1::text::json)
        AS e (key text, topic text, type text, content_type text, base64 text)",
);
pub(super) const APPEND_MANY: BatchMethod =
    BatchMethod::Json("SELECT postrider.outbox_append_many($1)");

pub(super) async fn write_batch(
    client: &mut Object,
    method: BatchMethod,
    number: u32,
) -> Result<()> {
    let keys = Vec::from_iter((0..EVENTS).map(|n| format!("customer-{number:04}{n:02}")));
    let names = ["orders", "OrderPlaced", "application/json"];
    let tx = client.transaction().await?;
    match method {
        BatchMethod::Rust => {
            let factory = EventFactory::new()?;
            let events =
                keys.iter().map(|key| factory.event(key)).collect::<Result<Vec<_>, _>>()?;
            Outbox::default().keep_prepared().append(&tx, &events).await?;
        }
        BatchMethod::Arrays(sql) => {
            let [topics, types, content_types] = names.map(|name| vec![name; EVENTS]);
            let payloads = vec![vec![b'x'; PAYLOAD_BYTES]; EVENTS];
            let statement = tx.prepare_cached(sql).await?;
            tx.query(&statement, &[&keys, &topics, &types, &content_types, &payloads]).await?;
        }
        BatchMethod::Json(sql) => {
            let base64 = "eHh4".repeat(PAYLOAD_BYTES.div_ceil(3));
            let events = Value::from_iter(keys.iter().map(|key| {
                json!({ "key": key, "topic": names[0], "type": names[1], "content_type": names[2],
                    "base64": base64 })
            }));
            tx.query(&tx.prepare_cached(sql).await?, &[&events.to_string()]).await?;
        }
    }
    Ok(tx.commit().await?)
}
