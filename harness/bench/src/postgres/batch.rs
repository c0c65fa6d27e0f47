//! A transaction that writes 100 events in one call.
//!
//! Invariant: every way is prepared and sends the same values. Each event has a key of its own,
//! which costs the most.

use anyhow::Result;
use postrider_app::Outbox;
use postrider_store_postgres::deadpool_postgres::Object;

use super::adapter::Prepared;
use super::packages;
use crate::fixtures::{EventFactory, PAYLOAD_BYTES};

const EVENTS: usize = 100;

/// How the events are written.
#[derive(Clone, Copy)]
pub(super) enum BatchMethod {
    /// By `postrider-app`, which sends the packages' statement.
    Rust,
    /// By a statement that takes an array for each column.
    Arrays(&'static str),
    /// By the packages' statement.
    Package,
    /// The same, but the first event has another type, which rules out the server's shortcut.
    MixedPackage,
}

/// It costs a little less than `VALUES` with 100 rows.
pub(super) const PLAIN: BatchMethod = BatchMethod::Arrays(
    "INSERT INTO plain_outbox (key, topic, type, content_type, payload)
    SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::text[], $5::bytea[])",
);
pub(super) const APPEND_ALL: BatchMethod =
    BatchMethod::Arrays("SELECT postrider.outbox_append_all(NULL, NULL, $1, $2, $3, $4, NULL, $5)");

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
            Outbox::new().append(Prepared(&tx), &events).await?;
        }
        BatchMethod::Arrays(sql) => {
            let [topics, types, content_types] = names.map(|name| vec![name; EVENTS]);
            let payloads = vec![vec![b'x'; PAYLOAD_BYTES]; EVENTS];
            let statement = tx.prepare_cached(sql).await?;
            tx.query(&statement, &[&keys, &topics, &types, &content_types, &payloads]).await?;
        }
        BatchMethod::Package | BatchMethod::MixedPackage => {
            let mut events = packages::format_events(&keys, None);
            if matches!(method, BatchMethod::MixedPackage) {
                events = events.replacen("OrderPlaced", "OrderOpened", 1);
            }
            tx.query(&tx.prepare_cached(packages::APPEND).await?, &[&events, &"fail"]).await?;
        }
    }
    Ok(tx.commit().await?)
}
