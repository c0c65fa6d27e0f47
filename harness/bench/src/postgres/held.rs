//! Measures how two transactions that stay open affect the events of other transactions.
//!
//! Invariant: one open transaction has written an event, and the other has written elsewhere. Both
//! are open from before the first event until after the last.

use std::time::Duration;

use anyhow::{Result, ensure};
use postrider_core::EventId;
use postrider_servers::postgres::Database;
use postrider_store_postgres::PostgresStore;
use tokio_util::sync::CancellationToken;

use super::BenchSettings;
use super::paced::{APPEND, RunningRelay, Writers};
use super::server::{BenchServer, Session, store};
use crate::figure::{Goal, Report, Samples};

/// Index entries and rows that were read in the outbox.
const READ: &str = "SELECT (
        (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes
            WHERE schemaname = 'postrider' AND relname ~ '^outbox_s[0-9]+$')
        + (SELECT sum(seq_tup_read) FROM pg_stat_user_tables
            WHERE schemaname = 'postrider' AND relname ~ '^outbox_s[0-9]+$'))::bigint";

const TICKS: &str = "SELECT count(*) FROM postrider.outbox_tick";

const DEAD: &str = "SELECT sum(n_dead_tup)::bigint FROM pg_stat_user_tables
    WHERE schemaname = 'postrider' AND relname ~ '^outbox_s[0-9]+$'";

/// For so long events come before their waits are counted.
const WARM: Duration = Duration::from_secs(1);

/// What a run showed.
struct RunResult {
    p99: f64,
    ticks: f64,
    /// Read for each tick, in the first and in the second half.
    read: (f64, f64),
}

pub(crate) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let seconds = setting.held_seconds.min(report.size().pick(1, 3, u64::MAX));
    let half = Duration::from_millis(seconds * 500);
    let database = measured.create_database()?;
    let store = store(&database).await?;
    let session = Session::open(&database).await?;
    session.run("CREATE TABLE elsewhere (n bigint)").await?;
    let writers = Writers::connect(&database).await?;
    let mut p99 = Vec::new();
    let mut ticks = Vec::new();
    let mut read = Vec::new();
    for run in 0..setting.runs {
        let fixture = Fixture { database: &database, store: &store, session: &session };
        let with_first = run % 2 == 0;
        let first = fixture.measure_run(&writers, with_first, half).await?;
        let second = fixture.measure_run(&writers, !with_first, half).await?;
        let (with, without) = if with_first { (first, second) } else { (second, first) };
        p99.push((with.p99, without.p99));
        ticks.push((with.ticks, without.ticks));
        read.push((with.read.1, with.read.0));
    }
    let dead = f64::from(u32::try_from(session.query_number(DEAD).await?)?);
    let most = Goal::AtMost(1.1);
    report.add_ratio("held open: p99 of others, against without", &p99, "ms", most);
    report.add_ratio("held open: ticks, against without", &ticks, "", most);
    report.add_ratio("held open: read a tick, late against early", &read, "rows", most);
    let dead = Samples(vec![dead]);
    report.add_absolute("held open: dead rows in the outbox", &dead, "", Some(Goal::AtMost(0.0)));
    Ok(())
}

struct Fixture<'a> {
    database: &'a Database,
    store: &'a PostgresStore,
    session: &'a Session,
}

impl Fixture<'_> {
    async fn measure_run(
        &self,
        writers: &Writers,
        hold: bool,
        half: Duration,
    ) -> Result<RunResult> {
        let never = CancellationToken::new();
        let relay = RunningRelay::to(self.store)?;
        let warm = writers.append(WARM, &never).await?;
        relay.collect_latencies(&warm).await?;
        let held = if hold { Some(OpenTransactions::open(self.database).await?) } else { None };
        let mut counts = vec![self.read_counts().await?];
        let mut appended = Vec::new();
        for _ in 0..2 {
            // After a pause a relay looks seldom: what its first look costs is not asked here.
            writers.append(WARM, &never).await?;
            appended.extend(writers.append(half, &never).await?);
            counts.push(self.read_counts().await?);
        }
        let waits = relay.collect_latencies(&appended).await?;
        if let Some(held) = held {
            let id = held.commit().await?;
            relay.wait_for_confirmation(id).await?;
        }
        relay.end().await?;
        let read = |from: usize| {
            (counts[from + 1].0 - counts[from].0) / (counts[from + 1].1 - counts[from].1)
        };
        Ok(RunResult {
            p99: waits.percentile(99),
            ticks: counts[2].1 - counts[0].1,
            read: (read(0), read(1)),
        })
    }

    /// Returns what was read so far, and the number of ticks.
    async fn read_counts(&self) -> Result<(f64, f64)> {
        // Sessions tell their counts once a second.
        tokio::time::sleep(Duration::from_millis(1_200)).await;
        let as_float = |count: i64| u32::try_from(count).map(f64::from);
        let read = as_float(self.session.query_number(READ).await?)?;
        Ok((read, as_float(self.session.query_number(TICKS).await?)?))
    }
}

/// The two open transactions.
struct OpenTransactions {
    writer: Session,
    elsewhere: Session,
    event: EventId,
}

impl OpenTransactions {
    async fn open(database: &Database) -> Result<Self> {
        let writer = Session::open(database).await?;
        let elsewhere = Session::open(database).await?;
        writer.run("BEGIN").await?;
        let payload = b"late".as_slice();
        let row = writer.query_one(APPEND, &[&"a key of its own", &payload]).await?;
        elsewhere.run("BEGIN; INSERT INTO elsewhere VALUES (1)").await?;
        Ok(Self { writer, elsewhere, event: EventId::from_uuid(row.get(0)) })
    }

    /// Ends both; the event's id.
    async fn commit(self) -> Result<EventId> {
        let open = "SELECT count(*) FROM pg_locks WHERE locktype = 'transactionid'
            AND pid = pg_backend_pid() AND granted";
        ensure!(self.elsewhere.query_number(open).await? == 1, "the transaction was ended early");
        ensure!(self.writer.query_number(open).await? == 1, "the transaction was ended early");
        self.elsewhere.run("COMMIT").await?;
        self.writer.run("COMMIT").await?;
        Ok(self.event)
    }
}
