//! Compares a given binary's rates for a table's inserts into Kafka, as Avro and as JSON.
//!
//! The registry is a mock. Its speed does not count, because a relay caches each schema.

use std::path::Path;

use anyhow::{Result, ensure};
use postrider_servers::schema_registry::SchemaRegistry;

use super::table::{PER_TRANSACTION, Table};
use crate::end_to_end::destinations::{Destination, KafkaDestination, split_url};
use crate::end_to_end::settings::Drains;
use crate::figure::{Goal, Report};

pub(super) const FIGURE: &str = "Avro";
/// The envelopes that are sent as JSON. Avro is made from the first.
const BASELINES: [(&str, Option<Goal>); 2] =
    [("debezium_schemas", Some(Goal::AtLeast(0.8))), ("debezium", None)];

pub(super) async fn measure(
    report: &mut Report,
    table: &Table,
    binary: &Path,
    runs: usize,
) -> Result<()> {
    table.make_slots(runs * (BASELINES.len() + 1) + 1).await?;
    table.insert(PER_TRANSACTION).await?;
    table.settle().await?;
    let place = KafkaDestination::start()?;
    let registry = SchemaRegistry::start()?;
    let registry_setting = format!("registry_url = '{}'", registry.url());
    let configure = async |side: usize, topic: &str| -> Result<String> {
        Ok(format!(
            "relay.group = '{consumer}'
            admin.listen = '127.0.0.1:0'
            log.level = 'error'
            [source]
            kind = 'postgres-changes'
            url = '{database}'
            outbox = 'outbox'
            snapshot = 'never'
            envelope = '{envelope}'
            table = [{{ name = 'public.*' }}]
            [[sink]]
            kind = 'kafka'
            name = '{consumer}'
            brokers = '{brokers}'
            topic = '{topic}'
            {more}",
            consumer = table.take_consumer()?,
            database = table.database.url(),
            envelope = BASELINES[side.saturating_sub(1)].0,
            brokers = split_url(&place.url(topic))?.1,
            more = if side == 0 { registry_setting.as_str() } else { "" },
        ))
    };
    let drains = Drains { binary, place: &place, events: table.rows, runs };
    drains.compare(report, FIGURE, &BASELINES, configure).await?;
    ensure!(!registry.list_subjects().is_empty(), "the relay has registered no schema");
    Ok(())
}
