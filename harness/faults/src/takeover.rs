//! How fast another relay serves everything: after kill -9, and after SIGTERM.
//!
//! Invariant: a relay "serves all partitions" when an event of every partition that was committed
//! after the signal has arrived at the sink; writers never pause, so that a hand-over happens under
//! load.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_core::limits::LEASE_TTL_MS;
use postrider_core::{Key, key_hash};
use postrider_servers::wait::Wait;
use postrider_store_sqlite::rusqlite::Connection;
use rustix::process::Signal;

use crate::allowance::Incidents;
use crate::driver::to_exit_code;
use crate::figure::Figure;
use crate::fixture::sqlite::{SqliteData, connect};
use crate::fixture::{Fixture, SINK};
use crate::play::read_source_state;
use crate::relays::{Relay, Setup};
use crate::schedule::{Schedule, create_rng};
use crate::sinks::jsonl;
use crate::verdict::evaluate;
use crate::writer::sqlite::commit_event;

const PARTITIONS: u32 = 8;
const LEASE_TTL: Duration = Duration::from_millis(LEASE_TTL_MS);
/// A killed relay's partitions are served again within its lease and this.
const AFTER_LEASE: Duration = Duration::from_secs(1);
/// A planned hand-over takes no longer.
const HAND_OVER: Duration = Duration::from_millis(200);
/// Longest wait for anything here.
const PATIENCE: Duration = Duration::from_secs(30);
/// Pause between two events of the background load.
const LOAD_EVERY: Duration = Duration::from_millis(4);

/// How the relay exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExitMode {
    Killed,
    HandedOver,
}

impl ExitMode {
    fn goal(self) -> Duration {
        match self {
            Self::Killed => LEASE_TTL + AFTER_LEASE,
            Self::HandedOver => HAND_OVER,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Killed => "kill-9",
            Self::HandedOver => "sigterm",
        }
    }
}

/// Measures both, `rounds` times each.
///
/// # Errors
/// When the machine refuses, or a relay never gets where it should.
pub fn run(binary: &Path, rounds: usize, as_json: bool) -> Result<ExitCode> {
    let killed = measure(ExitMode::Killed, binary, rounds)?;
    let handed = measure(ExitMode::HandedOver, binary, rounds)?;
    let mut met = true;
    for measured in [killed, handed] {
        met &= measured.is_goal_met();
        measured.print(as_json);
    }
    Ok(to_exit_code(met))
}

struct Measurement {
    exit_mode: ExitMode,
    times: Vec<Duration>,
    duplicates: u64,
    findings: Vec<String>,
}

impl Measurement {
    fn worst(&self) -> Duration {
        self.times.last().copied().unwrap_or(Duration::MAX)
    }

    fn median(&self) -> Duration {
        self.times[self.times.len() / 2]
    }

    /// What decides: a lease bounds every take-over; a hand-over is judged by its median, because a
    /// busy machine may delay any single one.
    fn deciding_time(&self) -> Duration {
        match self.exit_mode {
            ExitMode::Killed => self.worst(),
            ExitMode::HandedOver => self.median(),
        }
    }

    fn is_goal_met(&self) -> bool {
        let none_twice = self.exit_mode == ExitMode::Killed || self.duplicates == 0;
        self.deciding_time() <= self.exit_mode.goal() && none_twice && self.findings.is_empty()
    }

    fn print(&self, as_json: bool) {
        let goal = self.exit_mode.goal();
        let median = self.median();
        for finding in &self.findings {
            eprintln!("{}: {finding}", self.exit_mode.name());
        }
        if !as_json {
            let times: Vec<String> =
                self.times.iter().map(|time| format!("{:.0}", to_ms(*time))).collect();
            println!(
                "{}: all partitions served again after {:.0} ms (median), goal {:.0} ms, {} \
                 duplicates; each round: {} ms",
                self.exit_mode.name(),
                to_ms(median),
                to_ms(goal),
                self.duplicates,
                times.join(", ")
            );
            return;
        }
        let line = |figure: &str, value: f64, unit: &'static str, goal: f64| {
            println!("{}", Figure::at_most("takeover", figure, value, unit, Some(goal)).to_json());
        };
        let name = self.exit_mode.name();
        let which = if self.exit_mode == ExitMode::Killed { "worst" } else { "median" };
        line(&format!("{name} {which}"), to_ms(self.deciding_time()), "ms", to_ms(goal));
        if self.exit_mode == ExitMode::HandedOver {
            line(&format!("{name} duplicates"), self.duplicates as f64, "events", 0.0);
        }
    }
}

fn to_ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

/// A key of every partition.
fn find_partition_keys() -> Result<Vec<Key>> {
    (0..PARTITIONS)
        .map(|partition| {
            let mut candidates = (0u32..).map(|number| Key::new(format!("probe {number}")));
            let found = candidates
                .find(|key| key.as_ref().is_ok_and(|key| key_hash(key) % PARTITIONS == partition));
            Ok(found.context("some key falls into every partition")??)
        })
        .collect()
}

fn measure(exit_mode: ExitMode, binary: &Path, rounds: usize) -> Result<Measurement> {
    let schedule = schedule_without_faults();
    let fixture = Fixture::create(&schedule, |folder| SqliteData::create(folder, PARTITIONS))?;
    let targets = vec![(SINK, jsonl::build_target(fixture.lines(), None))];
    let setup =
        Setup::new(binary, fixture.folder(), fixture.data().relay_source(), targets, LEASE_TTL);
    let stop = AtomicBool::new(false);
    let mut relays = Vec::new();
    let database = fixture.database()?.to_owned();
    let times = std::thread::scope(|scope| {
        let database = database.as_path();
        let stop = &stop;
        let load = scope.spawn(move || load(database, stop));
        let times = measure_rounds(exit_mode, &fixture, &setup, rounds, &mut relays);
        stop.store(true, Ordering::SeqCst);
        let loaded = load.join().map_err(|_| anyhow::anyhow!("the load panicked"))?;
        loaded.and(times)
    })?;
    wait_until("everything is delivered", || Ok(fixture.data().count_unsettled(SINK)? == 0))?;
    for relay in &mut relays {
        relay.stop(PATIENCE)?;
    }
    let evaluation = evaluate(
        &read_source_state(&fixture, SINK)?,
        &jsonl::read(fixture.lines())?,
        &Incidents::default(),
    );
    // Duplicates are judged here by the kind of departure; the rest by the oracle.
    let about_duplicates = |finding: &String| finding.contains("duplicates");
    let findings =
        evaluation.findings.into_iter().filter(|finding| !about_duplicates(finding)).collect();
    Ok(Measurement { exit_mode, times, duplicates: evaluation.verdict.duplicates, findings })
}

/// A schedule in which nothing goes wrong by itself.
fn schedule_without_faults() -> Schedule {
    let mut schedule = Schedule::derive_sqlite(1, 0, jsonl::KIND.profile);
    schedule.partitions = PARTITIONS;
    schedule.small_disk = None;
    schedule.movable_clock = false;
    schedule.steps.clear();
    schedule
}

/// Events of all partitions, without a pause, until it is stopped.
fn load(database: &Path, stop: &AtomicBool) -> Result<()> {
    let mut connection = connect(database)?;
    let mut rng = create_rng(1, 0, "load");
    let keys = find_partition_keys()?;
    for key in keys.iter().cycle() {
        if stop.load(Ordering::SeqCst) {
            return Ok(());
        }
        commit_event(&mut connection, key.as_str(), &mut rng)?;
        std::thread::sleep(LOAD_EVERY);
    }
    Ok(())
}

fn measure_rounds(
    exit_mode: ExitMode,
    fixture: &Fixture,
    setup: &Setup,
    rounds: usize,
    relays: &mut Vec<Relay>,
) -> Result<Vec<Duration>> {
    let mut connection = connect(fixture.database()?)?;
    relays.push(setup.start(1, 0, None)?);
    let mut times = Vec::new();
    for round in 0..rounds {
        // The one that is there longest leaves; the other takes over.
        relays.push(setup.start(2 + round, 0, None)?);
        wait_for_balance(&connection, relays)?;
        let mut leaving = relays.remove(0);
        times.push(measure_round(exit_mode, fixture, &mut connection, &mut leaving)?);
    }
    times.sort();
    Ok(times)
}

/// From the signal until an event of every partition, committed after it, has arrived.
fn measure_round(
    exit_mode: ExitMode,
    fixture: &Fixture,
    connection: &mut Connection,
    leaving: &mut Relay,
) -> Result<Duration> {
    let mut rng = create_rng(1, 0, "probe");
    let keys = find_partition_keys()?;
    let begun = Instant::now();
    match exit_mode {
        ExitMode::Killed => leaving.kill()?,
        ExitMode::HandedOver => leaving.send_signal(Signal::TERM)?,
    }
    let gone = leaving.process_id();
    wait_until("its leases are taken over", || Ok(count_held_partitions(connection, gone)? == 0))?;
    let mut file = File::open(fixture.lines().join(jsonl::FILE)).context("read the sink's file")?;
    let end = file.metadata().context("read the sink's file")?.len();
    let mut probes = Vec::new();
    for key in &keys {
        probes.push(commit_event(connection, key.as_str(), &mut rng)?);
    }
    wait_until("all partitions are served", || {
        let mut text = Vec::new();
        file.seek(SeekFrom::Start(end)).context("read the sink's file")?;
        file.read_to_end(&mut text).context("read the sink's file")?;
        let text = String::from_utf8_lossy(&text);
        Ok(probes.iter().all(|id| text.contains(&id.to_string())))
    })?;
    let took = begun.elapsed();
    if exit_mode == ExitMode::HandedOver {
        leaving.finish(PATIENCE)?;
    }
    Ok(took)
}

/// How many partitions the last word says are held by a process, or by nobody any more.
fn count_held_partitions(connection: &Connection, process_id: u32) -> Result<usize> {
    let sql = "SELECT count(*) FROM postrider_lease WHERE released = 1 OR holder LIKE ?1";
    let held: i64 = connection
        .prepare_cached(sql)?
        .query_row([format!("%-{process_id}-%")], |row| row.get(0))?;
    usize::try_from(held).context("a count is not negative")
}

fn wait_for_balance(connection: &Connection, relays: &[Relay]) -> Result<()> {
    let sql = "SELECT count(*) FROM postrider_lease WHERE released = 0 AND holder LIKE ?1";
    wait_until("both relays hold their share", || {
        let mut balanced = true;
        for relay in relays {
            let held: i64 = connection
                .prepare_cached(sql)?
                .query_row([format!("%-{}-%", relay.process_id())], |row| row.get(0))?;
            balanced &= held == i64::from(PARTITIONS / 2) && relay.can_handle_signals()?;
        }
        Ok(balanced)
    })
}

fn wait_until(what: &str, is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    Wait::new(what, PATIENCE).every(Duration::from_millis(1)).until(is_done)
}
