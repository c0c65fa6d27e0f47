//! `cargo xtask bench latency`: a relay with the default settings against a loop that polls every
//! 20 ms. It measures the time from commit to delivery, and what each costs the database.
//!
//! Invariant: each rate begins after a pause, and its first events count too.

mod binary;
mod databases;
pub(crate) mod retention;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use postrider_core::EventId;
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_servers::{mysql, postgres};
use tokio::time::{MissedTickBehavior, sleep, sleep_until};

use self::binary::BinaryRelay;
use self::databases::{Connection, Database};
use crate::figure::{Goal, Report};
use crate::fixtures::{EventFactory, build_runtime, read_cpu_time};
use crate::machine::read_descendants_cpu;
use crate::postgres::paced::{AppendedEvent, Latencies, RunningRelay};
use crate::postgres::server::{BenchServer, WalLevel};

const POLL_EVERY: Duration = Duration::from_millis(20);
/// Multiples of this number spread evenly between two whole numbers. Events at a fixed distance
/// would always meet the poller at the same point of its pause.
const GOLDEN_RATIO: f64 = 0.618_033_988_75;
/// The name, the unit and the greatest ratio of each figure that [`Bench::measure`] returns. The
/// first event has no goal, because an idle relay gives up speed there to spare the database.
/// The costs for each event include those of the writers.
const FIGURES: [(&str, &str, Option<f64>); 10] = [
    ("idle processor time", "ms a second", Some(0.5)),
    ("first event after an idle minute", "ms", None),
    ("p50 at 2 events/s", "ms", Some(1.0)),
    ("p99 at 2 events/s", "ms", Some(1.0)),
    ("p50 at 50 events/s", "ms", Some(1.0)),
    ("processor time at 50 events/s", "ms an event", None),
    ("statements at 50 events/s", "for an event", None),
    ("p50 at 1,000 events/s", "ms", Some(1.0)),
    ("p99 at 1,000 events/s", "ms", Some(1.0)),
    ("processor time at 1,000 events/s", "ms an event", None),
];

type Figures = [f64; FIGURES.len()];

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// PostgreSQL's tick_interval in milliseconds, instead of its default.
    #[arg(long, value_name = "MS")]
    tick_interval: Option<u64>,
    /// Measure this `postrider` binary instead of the library.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize) -> Result<()> {
    let unit = Duration::from_millis(report.size().pick(200, 2_000, 4_000));
    let on = |database| Bench { database, binary: args.binary.clone(), unit };
    if report.begin_if_selected("postgres") {
        let options = postgres::Options::new(postgres::Version::V15)
            .setting("shared_preload_libraries = 'pg_stat_statements'");
        let server = BenchServer::launch_with(options, WalLevel::Replica)?;
        let ticks = args.tick_interval.map(Duration::from_millis);
        let database = Box::new(server.create_database()?);
        compare(report, "postgres", &on(Database::Postgres(database, ticks)), runs)?;
    }
    if report.begin_if_selected("mysql") {
        let server = crate::mysql::tables::launch(mysql::Version::V9, report.size())?;
        compare(report, "mysql", &on(Database::MySql(server.create_database()?)), runs)?;
    }
    if report.begin_if_selected("sqlite") {
        let folder = tempfile::tempdir()?;
        compare(report, "sqlite", &on(Database::Sqlite(folder.path().join("app.db"))), runs)?;
    }
    Ok(())
}

fn compare(report: &mut Report, name: &str, bench: &Bench, runs: usize) -> Result<()> {
    let pairs = build_runtime()?.block_on(async {
        bench.database.create_tables().await?;
        let mut pairs = Vec::new();
        for run in 0..runs {
            sleep(bench.unit).await;
            let at_rest = bench.measure_idle(None).await;
            let (mut relay, mut poller) = if run.is_multiple_of(2) {
                (bench.measure_relay().await?, bench.measure_poller().await?)
            } else {
                let poller = bench.measure_poller().await?;
                (bench.measure_relay().await?, poller)
            };
            // What the server does by itself is neither side's cost.
            relay[0] -= at_rest;
            poller[0] -= at_rest;
            pairs.push((relay, poller));
        }
        anyhow::Ok(pairs)
    })?;
    for (at, (figure, unit, most)) in FIGURES.into_iter().enumerate() {
        let pairs = Vec::from_iter(pairs.iter().map(|(relay, poller)| (relay[at], poller[at])));
        // SQLite does not count its statements.
        if pairs.iter().all(|(relay, _)| !relay.is_nan()) {
            report.add_pairs(&format!("{name}: {figure}"), &pairs, unit, most.map(Goal::AtMost));
        }
    }
    Ok(())
}

/// When each event arrived from the poller or from a binary.
#[derive(Default)]
struct Arrivals(Mutex<HashMap<EventId, Instant>>);

impl Arrivals {
    fn record(&self, ids: impl IntoIterator<Item = EventId>, at: Instant) {
        let mut times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        times.extend(ids.into_iter().map(|id| (id, at)));
    }

    /// Returns the times from commit to arrival, if all these events have arrived.
    fn measure(&self, appended: &[AppendedEvent]) -> Option<Latencies> {
        let times = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let waits = appended.iter().map(|event| {
            times.get(&event.id).map(|arrived| arrived.saturating_duration_since(event.at))
        });
        waits.collect::<Option<_>>().map(Latencies::new)
    }
}

#[derive(Clone, Copy)]
enum Side<'a> {
    Relay(&'a RunningRelay),
    Binary(&'a BinaryRelay),
    Poller(&'a Arrivals),
}

impl Side<'_> {
    /// Waits until all events are delivered, and returns the times from commit to delivery.
    async fn collect_latencies(self, appended: &[AppendedEvent]) -> Result<Latencies> {
        let arrivals = match self {
            Self::Relay(relay) => return relay.collect_latencies(appended).await,
            Self::Binary(relay) => &relay.arrivals,
            Self::Poller(polled) => polled,
        };
        let wait = Wait::new("all events have arrived", DEADLINE);
        loop {
            if let Some(latencies) = arrivals.measure(appended) {
                return Ok(latencies);
            }
            wait.pause_async().await?;
        }
    }
}

struct Bench {
    database: Database,
    binary: Option<PathBuf>,
    /// The length of a pause. The measurements take multiples of it.
    unit: Duration,
}

impl Bench {
    async fn measure_relay(&self) -> Result<Figures> {
        if let Some(binary) = &self.binary {
            let relay = BinaryRelay::start(binary, &self.database.format_source(), "")?;
            let figures = self.measure(Side::Binary(&relay)).await?;
            relay.stop()?;
            return Ok(figures);
        }
        let relay = self.database.start_relay().await?;
        let figures = self.measure(Side::Relay(&relay)).await?;
        relay.end().await?;
        Ok(figures)
    }

    async fn measure_poller(&self) -> Result<Figures> {
        let polled = Arrivals::default();
        tokio::select! {
            failed = poll_until_failure(self.database.connect().await?, &polled) => failed,
            figures = self.measure(Side::Poller(&polled)) => figures,
        }
    }

    /// Returns the [`FIGURES`] of a side that is running.
    async fn measure(&self, side: Side<'_>) -> Result<Figures> {
        let connect = (0..self.database.count_writers()).map(|_| self.database.connect());
        let mut writers = try_join_all(connect).await?;
        // This warms up every connection, and waits until the relay has all its leases.
        write(side, &mut writers, 1_000, Duration::from_millis(200)).await?;
        // A relay slows its checks over ten seconds of silence, while the poller's pace is fixed.
        sleep(if matches!(side, Side::Poller(_)) { self.unit } else { 13 * self.unit }).await;
        let binary = if let Side::Binary(relay) = side { Some(relay) } else { None };
        let idle = self.measure_idle(binary).await;
        let first = write(side, &mut writers[..1], 1, Duration::from_millis(1)).await?;
        let slow = write(side, &mut writers[..1], 2, 5 * self.unit).await?;
        let usual = self.measure_load(side, binary, &mut writers[..1], 50, 4 * self.unit).await?;
        sleep(self.unit).await;
        let fast = self.measure_load(side, binary, &mut writers, 1_000, 2 * self.unit).await?;
        Ok([
            idle,
            first.percentile(50),
            slow.percentile(50),
            slow.percentile(99),
            usual.latencies.percentile(50),
            usual.processor_ms,
            usual.statements,
            fast.latencies.percentile(50),
            fast.latencies.percentile(99),
            fast.processor_ms,
        ])
    }

    async fn measure_load(
        &self,
        side: Side<'_>,
        binary: Option<&BinaryRelay>,
        writers: &mut [Connection],
        rate: u32,
        length: Duration,
    ) -> Result<Load> {
        let events = f64::from(rate) * length.as_secs_f64();
        let statements_before = self.database.count_statements()?;
        let before = self.read_cpu(binary);
        let latencies = write(side, writers, rate, length).await?;
        let processor_ms = self.read_cpu(binary).saturating_sub(before).as_secs_f64() * 1e3;
        let statements = self.database.count_statements()? - statements_before;
        Ok(Load { latencies, processor_ms: processor_ms / events, statements: statements / events })
    }

    /// Returns the database's processor time, in milliseconds a second.
    async fn measure_idle(&self, binary: Option<&BinaryRelay>) -> f64 {
        let window = 2 * self.unit;
        let before = self.read_cpu(binary);
        sleep(window).await;
        self.read_cpu(binary).saturating_sub(before).as_secs_f64() * 1e3 / window.as_secs_f64()
    }

    /// Returns the database's processor time so far. SQLite has no server, so there all of this
    /// process and of the binary counts.
    fn read_cpu(&self, binary: Option<&BinaryRelay>) -> Duration {
        let of_binary = binary.map(BinaryRelay::read_cpu).unwrap_or_default();
        if matches!(self.database, Database::Sqlite(_)) {
            read_cpu_time() + of_binary
        } else {
            read_descendants_cpu("self").saturating_sub(of_binary)
        }
    }
}

/// What was measured at one rate. The costs are the database's, for each event.
struct Load {
    latencies: Latencies,
    processor_ms: f64,
    statements: f64,
}

/// Runs the poller. It returns only an error.
async fn poll_until_failure<T>(mut connection: Connection, polled: &Arrivals) -> Result<T> {
    let mut timer = tokio::time::interval(POLL_EVERY);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        timer.tick().await;
        let (ids, at) = connection.poll().await?;
        polled.record(ids, at);
    }
}

/// Commits `rate` events a second for `length`, and returns their latencies.
async fn write(
    side: Side<'_>,
    writers: &mut [Connection],
    rate: u32,
    length: Duration,
) -> Result<Latencies> {
    let factory = &EventFactory::new()?;
    let step = writers.len();
    let began = Instant::now();
    let writing = writers.iter_mut().zip(0_u32..).map(|(writer, first)| async move {
        let mut appended = Vec::new();
        for n in (first..).step_by(step) {
            let place = f64::from(n) + (f64::from(n) * GOLDEN_RATIO).fract();
            let due = began + Duration::from_secs_f64(place / f64::from(rate));
            if due >= began + length {
                break;
            }
            sleep_until(due.into()).await;
            let key = format!("key-{}", n % 10_000);
            let id = match side {
                Side::Relay(_) | Side::Binary(_) => writer.append(factory, &key).await?,
                Side::Poller(_) => writer.insert().await?,
            };
            appended.push(AppendedEvent { id, due, at: Instant::now() });
        }
        anyhow::Ok(appended)
    });
    let appended = Vec::from_iter(try_join_all(writing).await?.into_iter().flatten());
    side.collect_latencies(&appended).await
}
