//! `cargo xtask bench latency`: a relay with the default settings against a loop that polls every
//! 20 ms. It measures the time from commit to delivery, and what each costs while nothing happens.
//!
//! Invariant: each rate begins after a pause, and its first events count too.

mod databases;

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::try_join_all;
use postrider_core::EventId;
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_servers::{mysql, postgres};
use tokio::time::{MissedTickBehavior, sleep, sleep_until};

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
/// The name, the unit and the greatest ratio of each figure that [`Bench::measure`] returns.
const FIGURES: [(&str, &str, f64); 5] = [
    ("idle processor time", "ms a second", 0.5),
    ("p50 at 2 events/s", "ms", 1.0),
    ("p99 at 2 events/s", "ms", 1.0),
    ("p50 at 1,000 events/s", "ms", 1.0),
    ("p99 at 1,000 events/s", "ms", 1.0),
];

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// PostgreSQL's tick_interval in milliseconds, instead of its default.
    #[arg(long, value_name = "MS")]
    tick_interval: Option<u64>,
}

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize) -> Result<()> {
    if report.begin_if_selected("postgres") {
        let server = BenchServer::launch(postgres::Version::V15, WalLevel::Replica)?;
        let ticks = args.tick_interval.map(Duration::from_millis);
        let database = Box::new(server.create_database()?);
        compare(report, "postgres", Database::Postgres(database, ticks), runs)?;
    }
    if report.begin_if_selected("mysql") {
        let server = crate::mysql::tables::launch(mysql::Version::V9, report.size())?;
        compare(report, "mysql", Database::MySql(server.create_database()?), runs)?;
    }
    if report.begin_if_selected("sqlite") {
        let folder = tempfile::tempdir()?;
        compare(report, "sqlite", Database::Sqlite(folder.path().join("app.db")), runs)?;
    }
    Ok(())
}

fn compare(report: &mut Report, name: &str, database: Database, runs: usize) -> Result<()> {
    let unit = Duration::from_millis(report.size().pick(200, 2_000, 4_000));
    let bench = Bench { database, unit };
    let pairs = build_runtime()?.block_on(async {
        bench.database.install().await?;
        let mut pairs = Vec::new();
        for run in 0..runs {
            sleep(unit).await;
            let at_rest = bench.measure_idle().await;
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
        report.add_ratio(&format!("{name}: {figure}"), &pairs, unit, Goal::AtMost(most));
    }
    Ok(())
}

/// When the poller had each event.
type Polled = RefCell<HashMap<EventId, Instant>>;

#[derive(Clone, Copy)]
enum Side<'a> {
    Relay(&'a RunningRelay),
    Poller(&'a Polled),
}

impl Side<'_> {
    /// Waits until all events are delivered, and returns the times from commit to delivery.
    async fn collect_latencies(self, appended: &[AppendedEvent]) -> Result<Latencies> {
        let polled = match self {
            Self::Relay(relay) => return relay.collect_latencies(appended).await,
            Self::Poller(polled) => polled,
        };
        let is_done = || appended.iter().all(|event| polled.borrow().contains_key(&event.id));
        let wait = Wait::new("the poller has all events", DEADLINE);
        while !is_done() {
            wait.pause_async().await?;
        }
        let polled = polled.borrow();
        let measure = |event: &AppendedEvent| polled[&event.id].saturating_duration_since(event.at);
        Ok(Latencies::new(appended.iter().map(measure).collect()))
    }
}

struct Bench {
    database: Database,
    /// The length of a pause. The measurements take multiples of it.
    unit: Duration,
}

impl Bench {
    async fn measure_relay(&self) -> Result<[f64; 5]> {
        let relay = self.database.start_relay().await?;
        let figures = self.measure(Side::Relay(&relay)).await?;
        relay.end().await?;
        Ok(figures)
    }

    async fn measure_poller(&self) -> Result<[f64; 5]> {
        let polled = Polled::default();
        tokio::select! {
            failed = poll_until_failure(self.database.connect().await?, &polled) => failed,
            figures = self.measure(Side::Poller(&polled)) => figures,
        }
    }

    /// Returns the [`FIGURES`] of a side that is running.
    async fn measure(&self, side: Side<'_>) -> Result<[f64; 5]> {
        let connect = (0..self.database.count_writers()).map(|_| self.database.connect());
        let mut writers = try_join_all(connect).await?;
        // This warms up every connection, and waits until the relay has all its leases.
        write(side, &mut writers, 1_000, Duration::from_millis(200)).await?;
        sleep(self.unit).await;
        let idle = self.measure_idle().await;
        let slow = write(side, &mut writers[..1], 2, 5 * self.unit).await?;
        sleep(self.unit).await;
        let fast = write(side, &mut writers, 1_000, 2 * self.unit).await?;
        let [slow_50, fast_50] = [&slow, &fast].map(|waits| waits.percentile(50));
        Ok([idle, slow_50, slow.percentile(99), fast_50, fast.percentile(99)])
    }

    /// Returns the database's processor time, in milliseconds a second. SQLite has no server, so
    /// there all of this process counts.
    async fn measure_idle(&self) -> f64 {
        let is_embedded = matches!(self.database, Database::Sqlite(_));
        let read = || if is_embedded { read_cpu_time() } else { read_descendants_cpu("self") };
        let window = 2 * self.unit;
        let before = read();
        sleep(window).await;
        read().saturating_sub(before).as_secs_f64() * 1e3 / window.as_secs_f64()
    }
}

/// Runs the poller. It returns only an error.
async fn poll_until_failure<T>(mut connection: Connection, polled: &Polled) -> Result<T> {
    let mut timer = tokio::time::interval(POLL_EVERY);
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        timer.tick().await;
        let (ids, at) = connection.poll().await?;
        polled.borrow_mut().extend(ids.into_iter().map(|id| (id, at)));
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
                Side::Relay(_) => writer.append(factory, &key).await?,
                Side::Poller(_) => writer.insert().await?,
            };
            appended.push(AppendedEvent { id, due, at: Instant::now() });
        }
        anyhow::Ok(appended)
    });
    let appended = Vec::from_iter(try_join_all(writing).await?.into_iter().flatten());
    side.collect_latencies(&appended).await
}
