//! A backlog in the log that can be drained again and again: slots and a checkpoint from before it.
//!
//! Invariant: the relay and pg_recvlogical read the same log, each from a slot that was made before
//! the first event and is a fresh copy for each run.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_servers::postgres::Database;
use postrider_servers::wait::Wait;
use postrider_sink_memory::MemorySink;
use postrider_source_postgres_wal::WalConsumer;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::child::{self, CONSUMER, DrainResult};
use crate::fixtures::{PAYLOAD_BYTES, clock};
use crate::postgres::server::{BenchServer, Session};

/// Sessions that load.
const LOADERS: u64 = 4;
/// Of all of them together.
const KEYS: u64 = 10_000;
/// Longest wait for what takes a moment.
const GIVE_UP: Duration = Duration::from_secs(60);

/// All that a consumer has in the database.
const KEPT: [&str; 4] = ["checkpoint", "wal_base", "wal_after", "wal_recovery"];

pub(crate) struct Backlog {
    pub(crate) database: Database,
    pub(crate) session: Session,
    /// The relay's slot.
    pub(crate) ours: String,
    pub(crate) events: u64,
    /// Where the log ends that has them, as the server writes it.
    end: String,
}

impl Backlog {
    /// Appends while no relay is at work.
    pub(super) async fn make(
        measured: &BenchServer,
        events: u64,
        per_transaction: u64,
    ) -> Result<Self> {
        let mut made = Self::create_empty(measured).await?;
        made.load(events, per_transaction, LOADERS).await?;
        made.settle().await?;
        Ok(made)
    }

    /// Creates the slots and the checkpoint, without events.
    pub(super) async fn create_empty(measured: &BenchServer) -> Result<Self> {
        Self::from_database(measured.create_database()?).await
    }

    /// Does the same in a database that may already have an outbox.
    pub(crate) async fn from_database(database: Database) -> Result<Self> {
        // Slots belong to the server, and one that is read a moment longer keeps its database.
        let ours = format!("{}_ours", database.name());
        begin(&database.url(), &ours).await?;
        let session = Session::open(&database).await?;
        for table in KEPT {
            session
                .run(&format!("CREATE TABLE kept_{table} AS SELECT * FROM postrider.{table}"))
                .await?;
        }
        let made = Self { database, session, ours, events: 0, end: "0/0".to_owned() };
        made.copy(&made.ours, &made.make_slot_name("origin")).await?;
        Ok(made)
    }

    /// Appends, by calls of the outbox's own function.
    pub(super) async fn load(
        &mut self,
        events: u64,
        per_transaction: u64,
        loaders: u64,
    ) -> Result<()> {
        let mut tasks = JoinSet::new();
        for loader in 0..loaders {
            let session = Session::open(&self.database).await?;
            let from = events * loader / loaders;
            let to = events * (loader + 1) / loaders;
            // No key belongs to two of them, so that none waits for another.
            let keys = KEYS / loaders;
            let script = format_load_sql(from, to, per_transaction, (loader * keys, keys));
            tasks.spawn(async move {
                session.run("SET synchronous_commit = off").await?;
                session.run(&script).await
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        self.events += events;
        Ok(())
    }

    /// Leaves the server nothing to do of what was loaded.
    pub(crate) async fn settle(&mut self) -> Result<()> {
        self.session.run("VACUUM ANALYZE postrider.outbox").await?;
        self.session.run("CHECKPOINT").await?;
        let sql = "SELECT pg_current_wal_lsn()::text";
        self.end = self.session.query_one(sql, &[]).await?.get(0);
        let loaded = self.session.query_number("SELECT count(*) FROM postrider.outbox").await?;
        ensure!(u64::try_from(loaded)? == self.events, "{loaded} events of {}", self.events);
        Ok(())
    }

    /// Resets the consumer to before the first event.
    pub(super) async fn put_back(&self) -> Result<()> {
        for table in KEPT {
            self.session
                .run(&format!(
                    "DELETE FROM postrider.{table};
                    INSERT INTO postrider.{table} SELECT * FROM kept_{table}"
                ))
                .await?;
        }
        Ok(())
    }

    fn make_slot_name(&self, slot: &str) -> String {
        format!("{}_{slot}", self.database.name())
    }

    async fn copy(&self, from: &str, to: &str) -> Result<()> {
        let sql = format!("SELECT pg_copy_logical_replication_slot('{from}', '{to}')");
        self.session.run(&sql).await
    }

    /// Drops a slot as soon as nobody reads it.
    pub(crate) async fn drop_slot(&self, slot: &str) -> Result<()> {
        let sql = format!(
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{slot}' AND active"
        );
        let wait = Wait::new("nobody reads the slot", GIVE_UP).every(Duration::from_millis(5));
        while self.session.query_number(&sql).await? > 0 {
            wait.pause_async().await?;
        }
        self.session
            .run(&format!(
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots
                WHERE slot_name = '{slot}'"
            ))
            .await
    }

    /// Drops all of its slots, once nobody reads them.
    pub(crate) async fn drop_slots(&self) -> Result<()> {
        for slot in ["ours", "theirs", "origin"] {
            self.drop_slot(&self.make_slot_name(slot)).await?;
        }
        Ok(())
    }

    /// Resets the slot and the consumer to before the first event.
    pub(crate) async fn begin_again(&self) -> Result<()> {
        self.put_back().await?;
        self.drop_slot(&self.ours).await?;
        self.copy(&self.make_slot_name("origin"), &self.ours).await
    }

    /// Creates a new slot before the first event, for another reader.
    pub(crate) async fn create_baseline_slot(&self) -> Result<String> {
        let slot = self.make_slot_name("theirs");
        self.drop_slot(&slot).await?;
        self.copy(&self.make_slot_name("origin"), &slot).await?;
        Ok(slot)
    }

    /// Drains the slot with a relay in a child process.
    pub(super) async fn drain_with_relay(&self) -> Result<DrainResult> {
        self.begin_again().await?;
        let drained = child::drain_in_child(&self.database.url(), &self.ours, self.events).await?;
        ensure!(drained.catch_ups == 0, "the relay read from the table, not from the log");
        Ok(drained)
    }

    /// Drains the slot with pg_recvlogical into /dev/null.
    pub(super) async fn drain_with_recvlogical(&self) -> Result<Duration> {
        time_recvlogical(
            &self.database,
            &self.create_baseline_slot().await?,
            "postrider_outbox",
            &self.end,
        )
        .await
    }
}

/// Lets pg_recvlogical write a slot's changes to /dev/null, up to the position `end`.
pub(crate) async fn time_recvlogical(
    database: &Database,
    slot: &str,
    publication: &str,
    end: &str,
) -> Result<Duration> {
    let version = database.version();
    let mut command = Command::new(version.find_program("pg_recvlogical")?);
    command.args(["--dbname", &database.url(), "--slot", slot, "--start"]);
    command.args(["--option", "proto_version=1"]);
    command.args(["--option", &format!("publication_names={publication}")]);
    command.args(["--no-loop", "--endpos", end, "--file", "/dev/null"]);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    let began = Instant::now();
    let output = tokio::task::spawn_blocking(move || command.output()).await?;
    let took = began.elapsed();
    let output = output.context("run pg_recvlogical")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "pg_recvlogical: {said}");
    Ok(took)
}

/// Lets a relay make the slot and the first checkpoint, and stops it.
async fn begin(url: &str, slot: &str) -> Result<()> {
    let wal = child::open_wal(url, slot).await?;
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let relay = child::build_relay(&wal, Arc::new(MemorySink::counting(clock())))?;
    tasks.spawn(relay.run(stop.clone()));
    let wait = Wait::new("the relay reads the log", GIVE_UP);
    loop {
        let report = wal.report().await?;
        let own = |one: &&WalConsumer| one.consumer.as_str() == CONSUMER;
        if report.consumers.iter().find(own).is_some_and(|own| !own.catches_up) {
            break;
        }
        wait.pause_async().await?;
    }
    stop.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}

/// Appends events `from..to`, with `keys.1` keys from number `keys.0` on.
fn format_load_sql(from: u64, to: u64, per_transaction: u64, keys: (u64, u64)) -> String {
    let (first, count) = keys;
    format!(
        "DO $body$
        DECLARE
            payload bytea := convert_to('{{\"text\":\"' || repeat('x', {}) || '\"}}', 'UTF8');
        BEGIN
            FOR n IN {from}..{to} - 1 LOOP
                PERFORM postrider.append('key-' || {first} + n % {count}, 'orders', 'OrderPlaced',
                    payload, 'application/json');
                IF (n + 1) % {per_transaction} = 0 THEN
                    COMMIT;
                END IF;
            END LOOP;
        END
        $body$",
        PAYLOAD_BYTES - 11
    )
}
