//! The figures of `cargo xtask bench end-to-end`: from PostgreSQL into brokers, against rivals.
//!
//! Invariant: all sides read the same rows from the same log, by copies of one slot. They write
//! into empty streams of one server and wait for every confirmation.

mod binary;
pub(crate) mod child;
pub(crate) mod comparison;
mod counts;
pub(crate) mod destinations;
pub(crate) mod drain;
mod latency;
pub(crate) mod peer;
mod run;
pub(crate) mod settings;
mod table;

use std::path::PathBuf;

use anyhow::{Context, Result};
use postrider_store_postgres::{PayloadType, PostgresConfig, PostgresStore};

use crate::fixtures::PAYLOAD_BYTES;
use crate::postgres::Postgres;
use crate::postgres::server::{BenchServer, Session};
use crate::wal::backlog::Backlog;

pub(crate) use child::{RelayArgs, relay_until_input_ends};
use peer::Peer;
pub(crate) use run::run;

/// Rows of a transaction.
const PER_TRANSACTION: u64 = 100;
const KEYS: u64 = 10_000;

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Version of the server.
    #[arg(long, default_value = "15")]
    postgres: Postgres,
    /// How many events a backlog has. A webhook gets a quarter of them [default: 1000000 from the
    /// log, 200000 from the feed or with --quick, 20000 for counts]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    events: Option<u64>,
    /// Measure this `postrider` binary instead of the library.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Compare it with this other `postrider` binary.
    #[arg(long, value_name = "FILE", requires = "binary")]
    baseline: Option<PathBuf>,
    /// The rivals to measure. The first run installs them into the cache folder.
    #[arg(long, value_delimiter = ',')]
    peer: Vec<Peer>,
    /// Run the relay's process under this command, such as "perf record -g". The figures then
    /// are not valid.
    #[arg(long, value_name = "COMMAND")]
    profiler: Option<String>,
}

/// Makes an outbox with a backlog. Its payloads are JSON, which any reader of the log gets as text.
async fn make_backlog(measured: &BenchServer, events: u64) -> Result<Backlog> {
    let database = measured.create_database()?;
    let options = PostgresConfig::new(database.url()).payload(PayloadType::Json);
    PostgresStore::open(options).await.context("make the outbox")?;
    let mut backlog = Backlog::from_database(database).await?;
    let session = Session::open(&backlog.database).await?;
    session.run("SET synchronous_commit = off").await?;
    session
        .run(&format!(
            "DO $body$
            BEGIN
                FOR n IN 0..{} LOOP
                    INSERT INTO postrider.outbox (key, topic, type, content_type, payload)
                    SELECT 'key-' || e % {KEYS}, 'orders', 'OrderPlaced', 'application/json',
                        ('{{\"text\":\"' || repeat('x', {}) || '\"}}')::json
                    FROM generate_series(n * {PER_TRANSACTION}::bigint,
                        least((n + 1) * {PER_TRANSACTION}::bigint, {events}) - 1) AS e;
                    COMMIT;
                END LOOP;
            END
            $body$",
            events.div_ceil(PER_TRANSACTION).saturating_sub(1),
            PAYLOAD_BYTES - 11
        ))
        .await?;
    backlog.events = events;
    backlog.settle().await?;
    Ok(backlog)
}
