//! The measured table, its changes, and the slots that are created before those changes.
//!
//! Invariant: each slot is handed out once, so nothing has to be put back between two runs.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::postgres::Database;
use postrider_servers::wait::Wait;
use postrider_sink_memory::MemorySink;
use postrider_source_postgres_changes::{Envelope, PostgresChanges, SnapshotMode};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::child::{TABLE, build_relay, open_source};
use crate::fixtures::clock;
use crate::postgres::server::{BenchServer, Session};

pub(super) const PER_TRANSACTION: u64 = 1_000;
/// A row has about 200 bytes, in the table and as text.
const COLUMNS: &str = "id bigint PRIMARY KEY, customer integer NOT NULL, total numeric(12, 2),
    placed_at timestamptz NOT NULL, is_paid boolean NOT NULL, note text";
const VALUES: &str = "n, n % 10000, n % 100000 / 100.0, clock_timestamp(), false, repeat('x', 150)";
/// The longest wait for a relay's first checkpoint.
const GIVE_UP: Duration = Duration::from_secs(120);

pub(super) struct Table {
    source: PostgresChanges,
    pub session: Session,
    pub database: Database,
    pub rows: u64,
    /// Consumers of Postrider and slots for the other side that nobody has used yet.
    consumers: RefCell<Vec<String>>,
    slots: RefCell<Vec<String>>,
}

impl Table {
    /// Makes the empty table and its publication in a fresh database.
    pub(super) async fn create(measured: &BenchServer, rows: u64) -> Result<Self> {
        let database = measured.create_database()?;
        let session = Session::open(&database).await?;
        session.run(&format!("CREATE TABLE {TABLE} ({COLUMNS})")).await?;
        let source = open_source(&database.url(), SnapshotMode::Never, Envelope::Native).await?;
        source.prepare().await.context("publish the table")?;
        let (consumers, slots) = Default::default();
        Ok(Self { source, session, database, rows, consumers, slots })
    }

    pub(super) fn publication(&self) -> &str {
        self.source.publication()
    }

    /// Returns a name that no other database of the server has. Slots belong to the server.
    pub(super) fn make_consumer_name(&self, number: usize) -> String {
        let name = self.database.name();
        format!("{}_{number}", &name[name.len().saturating_sub(12)..])
    }

    /// Names so many consumers and so many other slots, without making them. Returns the names.
    pub(super) fn reserve_names(&self, count: usize) -> Vec<(String, String)> {
        let mut names = Vec::new();
        for number in 0..count {
            let consumer = self.make_consumer_name(number);
            let slot = format!("other_{consumer}");
            self.consumers.borrow_mut().push(consumer.clone());
            self.slots.borrow_mut().push(slot.clone());
            names.push((consumer, slot));
        }
        names
    }

    /// Makes so many consumers and so many other slots at the present end of the log.
    pub(super) async fn make_slots(&self, count: usize) -> Result<()> {
        for (consumer, slot) in self.reserve_names(count) {
            self.begin(&consumer).await?;
            let sql = format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')");
            self.session.run(&sql).await?;
        }
        Ok(())
    }

    pub(super) fn take_consumer(&self) -> Result<String> {
        self.consumers.borrow_mut().pop().context("no consumer is left")
    }

    pub(super) fn take_slot(&self) -> Result<String> {
        self.slots.borrow_mut().pop().context("no slot is left")
    }

    /// Lets a relay make its slot and its first checkpoint, and stops it.
    async fn begin(&self, consumer: &str) -> Result<()> {
        let relay = build_relay(&self.source, consumer, Arc::new(MemorySink::counting(clock())))?;
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(relay.run(stop.clone()));
        let sql = format!(
            "SELECT count(position) FROM postrider.checkpoint WHERE consumer = '{consumer}'"
        );
        let wait = Wait::new("the relay writes a checkpoint", GIVE_UP);
        while self.session.query_number(&sql).await? == 0 {
            wait.pause_async().await?;
        }
        stop.cancel();
        Ok(tasks.join_next().await.context("run the relay")???)
    }

    pub(super) async fn insert(&self, per_transaction: u64) -> Result<()> {
        let sql = format!("INSERT INTO {TABLE} SELECT {VALUES} FROM generate_series(low, high) n");
        self.write(&sql, per_transaction).await
    }

    pub(super) async fn update(&self) -> Result<()> {
        let sql = format!("UPDATE {TABLE} SET is_paid = true WHERE id BETWEEN low AND high");
        self.write(&sql, PER_TRANSACTION).await
    }

    /// Commits a statement for each range of ids, from `low` to `high`.
    async fn write(&self, statement: &str, per_transaction: u64) -> Result<()> {
        let rows = self.rows;
        let sql = format!(
            "DO $$ DECLARE high bigint; BEGIN
                FOR low IN 1..{rows} BY {per_transaction} LOOP
                    high := least(low + {per_transaction} - 1, {rows});
                    {statement};
                    COMMIT;
                END LOOP;
            END $$"
        );
        self.session.run(&sql).await
    }

    /// Leaves the server nothing to do. Returns the end of the log before that.
    pub(super) async fn settle(&self) -> Result<String> {
        let end = self.session.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.get(0);
        self.session.run(&format!("VACUUM ANALYZE {TABLE}")).await?;
        self.session.run("CHECKPOINT").await?;
        Ok(end)
    }
}
