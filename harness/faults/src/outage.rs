//! Measures a relay during a broker outage with a growing backlog.
//!
//! Invariant: the relay has the settings of users, save that an event would be parked after three
//! attempts of its own; so an outage that used them up would show. Times are judged only where the
//! machine is quiet (`judges_times`).

pub mod resume;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use postrider_app::Outbox;
use postrider_core::{ContentType, EventType, Key, NewEvent, Topic};
use postrider_servers::wait::Wait;
use postrider_store_sqlite::rusqlite::{Connection, OpenFlags, TransactionBehavior};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use tempfile::TempDir;

use crate::broker::Broker;
use crate::destination::Destination;
use crate::figure::Figure;
use crate::fixture::SINK;
use crate::fixture::sqlite::build_source;
use crate::relays::{Relay, Setup};
use crate::schedule::Outage;
use crate::sinks::SinkKind;

const PARTITIONS: u32 = 4;
const KEYS: u64 = 10_000;
const PAYLOAD_BYTES: usize = 200;
/// Of events in one transaction.
const BATCH: u64 = 5_000;
/// The default's `base_delay`, and how long an open circuit waits at most.
const FIRST_STEP: Duration = Duration::from_millis(100);
const LONGEST_STEP: Duration = Duration::from_secs(4);
/// Everything flows again so soon.
const FLOWS_WITHIN_S: f64 = 5.0;
/// How much longer than without an outage the same backlog may take, beside that.
const SLOWER: f64 = 1.5;
/// Peak resident memory: the budget of 32 MiB in flight, once more in a client library, and the
/// program.
const MEMORY_MIB: f64 = 128.0;
/// Longest wait for anything here.
const PATIENCE: Duration = Duration::from_secs(300);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// What is measured.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// The broker.
    pub sink: SinkKind,
    /// How long it is away.
    pub length: Duration,
    /// How many events are appended meanwhile.
    pub events: u64,
    /// Whether times have goals.
    pub judges_times: bool,
}

/// Measures one outage.
///
/// # Errors
/// When the machine refuses, or an event does not arrive at all.
pub fn run(plan: Plan, binary: &Path) -> Result<Vec<Figure>> {
    let broker = plan.sink.start_broker_without_faults()?;
    let folder = tempfile::tempdir().context("make a folder")?;
    let backlog = Backlog::create(&folder, PARTITIONS)?;
    let mut relay = build_setup(binary, &folder, &broker, &backlog).start(1, 0, None)?;
    let calm = drain(&broker, &backlog, plan.events)?.whole;
    let found = measure_outage(plan, &broker, &backlog, &relay)?;
    relay.stop(PATIENCE)?;
    // A stop in order loses no confirmation that a broker gave; it may lose what it was about to.
    let held = broker.count_stored()?;
    ensure!(held >= 2 * plan.events, "{held} events are there of {}", 2 * plan.events);
    Ok(found.to_figures(plan, calm))
}

/// The measurements of one outage.
struct OutageResult {
    dead_letters: u64,
    log_lines: usize,
    memory_mib: f64,
    drained: DrainTimes,
}

struct DrainTimes {
    first: Duration,
    whole: Duration,
}

fn measure_outage(
    plan: Plan,
    broker: &Broker,
    backlog: &Backlog,
    relay: &Relay,
) -> Result<OutageResult> {
    let before = relay.read_log()?.matches('\n').count();
    broker.set_outage(Some(Outage::ServerError))?;
    // A broker that is stopping still takes events.
    broker.wait_for_jobs()?;
    let begun = Instant::now();
    backlog.append(plan.events)?;
    std::thread::sleep(plan.length.saturating_sub(begun.elapsed()));
    let log_lines = relay.read_log()?.matches('\n').count() - before;
    ensure!(backlog.open()? >= plan.events, "events were delivered to a broker that is away");
    broker.set_outage(None)?;
    let drained = drain(broker, backlog, 0)?;
    let dead_letters = backlog.count_dead_letters()?;
    let memory_mib = relay.read_peak_kib()? as f64 / 1_024.0;
    Ok(OutageResult { dead_letters, log_lines, memory_mib, drained })
}

/// Appends so many more, and waits until everything is delivered. The time begins when the broker
/// is there.
fn drain(broker: &Broker, backlog: &Backlog, events: u64) -> Result<DrainTimes> {
    backlog.append(events)?;
    wait_until("the broker is there", || Ok(broker.mark()?.is_some()))?;
    let begun = Instant::now();
    let all = backlog.open()?;
    wait_until("something is delivered", || Ok(backlog.open()? < all.max(1)))?;
    let first = begun.elapsed();
    wait_until("everything is delivered", || Ok(backlog.open()? == 0))?;
    Ok(DrainTimes { first, whole: begun.elapsed() })
}

fn wait_until(what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::new(what, PATIENCE).every(LOOK_EVERY).until(is_done)
}

impl OutageResult {
    fn to_figures(&self, plan: Plan, calm: Duration) -> Vec<Figure> {
        let sink = plan.sink;
        let figure = |what: &str, value: f64, unit: &'static str, goal: Option<f64>| {
            Figure::at_most("outage", format!("{sink}, {what}"), value, unit, goal)
        };
        let timed = |goal: f64| plan.judges_times.then_some(goal);
        let calm = calm.as_secs_f64();
        let whole = self.drained.whole.as_secs_f64();
        let lines = count_backoff_steps(plan.length) * f64::from(PARTITIONS);
        vec![
            figure("dead letters", self.dead_letters as f64, "events", Some(0.0)),
            figure("log lines meanwhile", self.log_lines as f64, "lines", Some(lines)),
            figure("peak memory", self.memory_mib, "MiB", Some(MEMORY_MIB)),
            figure(
                "first event after its return",
                self.drained.first.as_secs_f64(),
                "s",
                timed(FLOWS_WITHIN_S),
            ),
            figure("the same backlog without an outage", calm, "s", None),
            figure(
                "the backlog after its return",
                whole,
                "s",
                timed(FLOWS_WITHIN_S + SLOWER * calm),
            ),
        ]
    }
}

/// Back-off steps of one circuit within a time, at their longest.
fn count_backoff_steps(length: Duration) -> f64 {
    let mut passed = Duration::ZERO;
    let mut step = FIRST_STEP;
    let mut steps = 0.0;
    while passed < length {
        passed += step;
        step = (2 * step).min(LONGEST_STEP);
        steps += 1.0;
    }
    steps
}

fn build_setup(
    binary: &Path,
    folder: &TempDir,
    destination: &dyn Destination,
    backlog: &Backlog,
) -> Setup {
    let source = build_source(&backlog.path);
    let targets = destination.list_targets(SINK);
    let setup = Setup::new(binary, folder.path(), source, targets, Duration::from_secs(5));
    Setup { retries: "max_attempts = 3\n", ..setup }
}

/// An outbox in SQLite.
struct Backlog {
    path: PathBuf,
}

impl Backlog {
    fn create(folder: &TempDir, partitions: u32) -> Result<Self> {
        let path = folder.path().join("app.db");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.context("start a runtime")?;
        let options = SqliteConfig::new(&path).partitions(partitions);
        drop(runtime.block_on(SqliteStore::open(options)).context("open the store")?);
        Ok(Self { path })
    }

    fn append(&self, events: u64) -> Result<()> {
        let mut connection = Connection::open(&self.path).context("open the database")?;
        connection.busy_timeout(PATIENCE).context("open the database")?;
        let topic = Topic::new("orders")?;
        let kind = EventType::new("OrderPlaced")?;
        let json = ContentType::new("application/json")?;
        let payload = Bytes::from(vec![b' '; PAYLOAD_BYTES]);
        let mut at = 0;
        while at < events {
            let to = (at + BATCH).min(events);
            let batch: Vec<NewEvent> = (at..to)
                .map(|n| {
                    let key = Key::new(format!("key-{}", n % KEYS))?;
                    let new = NewEvent::builder(key, topic.clone(), kind.clone());
                    Ok(new.payload(json.clone(), payload.clone()).build()?)
                })
                .collect::<Result<_>>()?;
            let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
            Outbox::new().append_blocking(&tx, &batch).context("append a backlog")?;
            tx.commit().context("append a backlog")?;
            at = to;
        }
        Ok(())
    }

    fn query_number(&self, sql: &str) -> Result<u64> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
        let connection = Connection::open_with_flags(&self.path, flags)?;
        connection.busy_timeout(PATIENCE)?;
        let number: i64 = connection.query_row(sql, [], |row| row.get(0)).context("ask")?;
        u64::try_from(number).context("a count is not negative")
    }

    /// Events that no checkpoint counts as published.
    fn open(&self) -> Result<u64> {
        self.query_number(
            "SELECT (SELECT count(*) FROM postrider_outbox)
                - (SELECT coalesce(sum(published), 0) FROM postrider_checkpoint)",
        )
    }

    fn count_dead_letters(&self) -> Result<u64> {
        self.query_number("SELECT count(*) FROM postrider_dead_letter")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_minute_has_twenty_steps_at_their_longest() {
        // 0.1, 0.2, 0.4, 0.8, 1.6, 3.2, then 4 each.
        assert_eq!(count_backoff_steps(Duration::from_millis(100)), 1.0);
        assert_eq!(count_backoff_steps(Duration::from_millis(6_300)), 6.0);
        assert_eq!(count_backoff_steps(Duration::from_secs(60)), 20.0);
    }
}
