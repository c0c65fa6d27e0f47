//! `cargo xtask bench routing`: a drain beside a million events for later, and one through a filter
//! that passes 1 %, each against a plain drain of the same backlog.
//!
//! The binary also counts the waiting events for its gauge, every 10 s. That is timed by itself.

use std::time::Instant;

use anyhow::{Result, ensure};
use postrider_app::Outbox;
use postrider_core::{LaterEvents, Timestamp};
use postrider_servers::{mysql as mysql_server, postgres};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};

use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{
    EventFactory, PAYLOAD_BYTES, build_runtime, create_sqlite_backlog, per_second,
};
use crate::postgres::server::{BenchServer, Session, WalLevel, store};
use crate::postgres::tables;
use crate::{drain_process, mysql};

/// It matches 100 of the keys from `key-0` to `key-9999`.
const ONE_PERCENT: &str = "key-*42";
/// The year 2100.
const DUE_MS: u64 = 4_102_444_800_000;
const PER_TRANSACTION: u64 = 1_000;

struct Bench {
    runs: usize,
    events: u64,
    waiting: u64,
}

pub(crate) fn run(report: &mut Report, runs: usize) -> Result<()> {
    let events = report.size().pick(2_000, 200_000, 1_000_000);
    let bench = Bench { runs, events, waiting: report.size().pick(2_000, 1_000_000, 1_000_000) };
    if report.begin_if_selected("sqlite") {
        bench.measure_sqlite(report)?;
    }
    if report.begin_if_selected("postgres") {
        build_runtime()?.block_on(bench.measure_postgres(report))?;
    }
    if report.begin_if_selected("mysql") {
        build_runtime()?.block_on(bench.measure_mysql(report))?;
    }
    Ok(())
}

impl Bench {
    fn measure_sqlite(&self, report: &mut Report) -> Result<()> {
        let folder = tempfile::tempdir()?;
        let files = ["plain.db", "later.db"].map(|name| folder.path().join(name));
        files.iter().try_for_each(|file| create_sqlite_backlog(file, self.events, 10_000))?;
        let factory = EventFactory::new()?;
        let mut connection = rusqlite::Connection::open(&files[1])?;
        let tx = connection.transaction()?;
        for n in 0..self.waiting {
            let event = factory.start_event(&format!("key-{}", n % 10_000))?;
            let event = event.not_before(Timestamp::from_millis(DUE_MS + n)).build()?;
            Outbox::new().append_blocking(&tx, &[event])?;
        }
        tx.commit()?;
        drop(connection);
        build_runtime()?.block_on(async {
            let later = SqliteStore::open(SqliteConfig::new(&files[1])).await?;
            self.compare(report, "sqlite", files.map(|it| it.display().to_string()), &later).await
        })
    }

    async fn measure_postgres(&self, report: &mut Report) -> Result<()> {
        let server = BenchServer::launch(postgres::Version::V15, WalLevel::Replica)?;
        let databases = [server.create_database()?, server.create_database()?];
        for (database, waiting) in databases.iter().zip([0, self.waiting]) {
            store(database).await?;
            let session = Session::open(database).await?;
            tables::fill(&session, self.events, PER_TRANSACTION).await?;
            for from in (0..waiting / PER_TRANSACTION).map(|n| n * PER_TRANSACTION) {
                let append = format!(
                    "SELECT count(postrider.append_at(to_timestamp(({DUE_MS} + n) / 1e3),
                        'key-' || n % 10000, 'orders', 'Due', repeat('x', {PAYLOAD_BYTES})::bytea))
                    FROM generate_series({from} + 1, {from} + {PER_TRANSACTION}) AS n"
                );
                session.run(&append).await?;
            }
            session.run("VACUUM ANALYZE").await?;
            session.run("CHECKPOINT").await?;
        }
        let urls = databases.each_ref().map(postgres::Database::url);
        self.compare(report, "postgres", urls, &store(&databases[1]).await?).await
    }

    async fn measure_mysql(&self, report: &mut Report) -> Result<()> {
        let server = mysql::tables::launch(mysql_server::Version::V9, report.size())?;
        let (plain, _) = mysql::tables::create_backlog(&server, self.events).await?;
        let (later, store) = mysql::tables::create_backlog(&server, self.events).await?;
        mysql::tables::fill_later(&later, self.waiting, DUE_MS)?;
        self.compare(report, "mysql", [plain.url(), later.url()], &store).await
    }

    async fn compare(
        &self,
        report: &mut Report,
        name: &str,
        [plain, later]: [String; 2],
        store: &dyn LaterEvents,
    ) -> Result<()> {
        let sides = [(&later, None), (&plain, None), (&plain, Some(ONE_PERCENT))];
        let mut rates = vec![[0.0; 3]; self.runs + 1];
        let mut peaks = rates.clone();
        let mut count_ms = Vec::new();
        for (round, (rates, peaks)) in rates.iter_mut().zip(&mut peaks).enumerate() {
            for side in if round.is_multiple_of(2) { [0, 1, 2] } else { [2, 1, 0] } {
                let (database, keys) = sides[side];
                let drained = drain_process::run(database, self.events, keys).await?;
                rates[side] = per_second(self.events, drained.all);
                peaks[side] = drained.peak_mib;
            }
            let began = Instant::now();
            let waiting = store.count_later().await?.waiting;
            count_ms.push(began.elapsed().as_secs_f64() * 1e3);
            // A store may estimate so many.
            ensure!(waiting > self.waiting / 2, "{waiting} of {} events wait", self.waiting);
        }
        for (figure, rounds, side, unit, goal) in [
            ("drain beside events for later", &rates, 0, "events/s", Goal::AtLeast(0.95)),
            ("memory beside events for later", &peaks, 0, "MiB", Goal::AtMost(1.05)),
            ("drain through a filter of 1 %", &rates, 2, "events/s", Goal::AtLeast(1.0)),
        ] {
            // The first round warms up.
            let pairs = Vec::from_iter(rounds[1..].iter().map(|round| (round[side], round[1])));
            report.add_ratio(&format!("{name}: {figure}"), &pairs, unit, goal);
        }
        let figure = format!("{name}: counting the events for later");
        report.add_absolute(&figure, &Samples(count_ms.split_off(1)), "ms", None);
        Ok(())
    }
}
