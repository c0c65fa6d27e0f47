//! `cargo xtask bench retention`: how fast the binary deletes expired events, and how long appends
//! take meanwhile. The baseline is the same appends beside a relay that has nothing to delete.
//!
//! Invariant: only `retention` differs from its default, and the time counts from the relay's
//! start.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::{try_join, try_join_all};
use postrider_servers::{mysql, postgres};
use tokio::time::{sleep, sleep_until};

use super::binary::BinaryRelay;
use super::databases::Database;
use super::{GOLDEN_RATIO, Side};
use crate::figure::{Goal, Report, Samples, Size};
use crate::fixtures::{EventFactory, build_runtime};
use crate::postgres::paced::{AppendedEvent, Latencies};
use crate::postgres::server::{BenchServer, WalLevel};

const RATE: u32 = 200;
const WRITERS: u32 = 4;
const EVENTS_PER_FILL: u64 = 500;
/// Each expired event has a key of its own, which begins with this.
const OLD: &str = "old-";
const GIVE_UP: Duration = Duration::from_secs(600);

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measure this `postrider` binary instead of the one next to this program.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize) -> Result<()> {
    let binary =
        args.binary.clone().unwrap_or(std::env::current_exe()?.with_file_name("postrider"));
    if report.begin_if_selected("postgres") {
        let server = BenchServer::launch(postgres::Version::V15, WalLevel::Replica)?;
        let create = || Ok(Database::Postgres(Box::new(server.create_database()?), None));
        compare(report, "postgres", &binary, runs, create)?;
    }
    if report.begin_if_selected("mysql") {
        let server = crate::mysql::tables::launch(mysql::Version::V9, report.size())?;
        compare(report, "mysql", &binary, runs, || Ok(Database::MySql(server.create_database()?)))?;
    }
    if report.begin_if_selected("sqlite") {
        let folder = tempfile::tempdir()?;
        let create = || Ok(Database::Sqlite(folder.path().join(uuid::Uuid::new_v4().to_string())));
        compare(report, "sqlite", &binary, runs, create)?;
    }
    Ok(())
}

fn compare(
    report: &mut Report,
    name: &str,
    binary: &Path,
    runs: usize,
    create: impl Fn() -> Result<Database>,
) -> Result<()> {
    let (mut rates, mut pairs) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        let (rate, pair) = build_runtime()?.block_on(measure(&create()?, binary, report.size()))?;
        rates.push(rate);
        pairs.push(pair);
    }
    let goal = Some(Goal::AtLeast(2_000.0));
    report.add_absolute(&format!("{name}: deleted"), &Samples(rates), "events/s", goal);
    report.add_ratio(&format!("{name}: p99 of appends"), &pairs, "ms", Goal::AtMost(2.0));
    Ok(())
}

/// Returns the rate of deleting, and the appends' p99 with and without it.
async fn measure(database: &Database, binary: &Path, size: Size) -> Result<(f64, (f64, f64))> {
    let events = size.pick(2_000, 200_000, 200_000);
    database.create_tables().await?;
    let source = database.format_source();
    let relay = BinaryRelay::start(binary, &source, "")?;
    fill(database, &relay, events).await?;
    let rest = Duration::from_secs(size.pick(1, 20, 20));
    // The writes of the filling must be over before the baseline begins.
    sleep(rest / 4).await;
    let without = append_until(database, |took, _| took >= rest).await?.1;
    relay.stop()?;

    let relay = BinaryRelay::start(binary, &source, "relay.retention = '1s'")?;
    let (took, with) = append_until(database, |_, oldest| !oldest.starts_with(OLD)).await?;
    relay.stop()?;
    Ok((events as f64 / took.as_secs_f64(), (with.percentile(99), without.percentile(99))))
}

/// Appends the events that will expire, and waits for the delivery of each transaction's events.
async fn fill(database: &Database, relay: &BinaryRelay, events: u64) -> Result<()> {
    let factory = EventFactory::new()?;
    let mut writer = database.connect().await?;
    let mut appended = Vec::new();
    for from in (0..events / EVENTS_PER_FILL).map(|number| number * EVENTS_PER_FILL) {
        let batch = (from..from + EVENTS_PER_FILL).map(|n| factory.event(&format!("{OLD}{n}")));
        let ids = writer.append_all(batch.collect::<Result<_>>()?).await?;
        let at = Instant::now();
        appended.extend(ids.into_iter().map(|id| AppendedEvent { id, due: at, at }));
    }
    Side::Binary(relay).collect_latencies(&appended).await.map(drop)
}

/// Appends until `is_done` accepts the time so far and the key of the oldest stored event. Returns
/// that time, and how long each append took.
async fn append_until(
    database: &Database,
    is_done: impl Fn(Duration, &str) -> bool,
) -> Result<(Duration, Latencies)> {
    let factory = &EventFactory::new()?;
    let mut watcher = database.connect().await?;
    let writers = try_join_all((0..WRITERS).map(|_| database.connect())).await?;
    let has_ended = &Cell::new(false);
    let began = Instant::now();
    let watching = async {
        while !is_done(began.elapsed(), &watcher.read_oldest_key().await?) {
            ensure!(began.elapsed() < GIVE_UP, "expired events are left after {GIVE_UP:?}");
            sleep(Duration::from_millis(250)).await;
        }
        has_ended.set(true);
        Ok(began.elapsed())
    };
    let writing = writers.into_iter().zip(0_u32..).map(|(mut writer, first)| async move {
        let mut waits = Vec::new();
        for n in (first..).step_by(WRITERS as usize).take_while(|_| !has_ended.get()) {
            let place = f64::from(n) + (f64::from(n) * GOLDEN_RATIO).fract();
            sleep_until((began + Duration::from_secs_f64(place / f64::from(RATE))).into()).await;
            let called = Instant::now();
            writer.append(factory, &format!("key-{n}")).await?;
            waits.push(called.elapsed());
        }
        anyhow::Ok(waits)
    });
    let (took, waits) = try_join(watching, try_join_all(writing)).await?;
    Ok((took, Latencies::new(waits.concat())))
}
