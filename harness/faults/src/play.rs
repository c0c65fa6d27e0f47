//! Plays one schedule with real processes.
//!
//! Invariant: one thread does everything in turn, so that it sees each death and take-over; after
//! the faults all is healed, and only then is anything judged.
//!
//! ```text
//! fixture made ▸ relays and writers start ▸ faults ▸ healed ▸ settled ▸ SIGTERM ▸ judged
//! ```

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;

use crate::allowance::Incidents;
use crate::clock::ShiftedClock;
use crate::cluster::Templates;
use crate::control::{Operator, count_effects};
use crate::deliveries::{Deliveries, Mark};
use crate::destination::Destination;
use crate::driver::ScheduleOutcome;
use crate::fixture::{Fixture, ReplacedHistory};
use crate::relays::{STOP_WITHIN, Setup};
use crate::runner::Runner;
use crate::schedule::{LEASE_TTL, Schedule};
use crate::sinks::{SinkKind, jsonl, webhook};
use crate::verdict::{Evaluation, SourceState};

/// Longest that a healed relay may need for everything left over, also on a busy machine.
pub(crate) const SETTLE_WITHIN: Duration = Duration::from_secs(60);
/// How often the stage is looked at: bounds how late a take-over is noticed.
pub(crate) const TICK: Duration = Duration::from_millis(5);
/// How often parked events are asked to be sent again while settling.
pub(crate) const REQUEUE_EVERY: Duration = Duration::from_millis(150);

/// What the schedules of one run share.
pub struct RunContext<'a> {
    /// The relay.
    pub binary: &'a Path,
    /// The first sink.
    pub sink: SinkKind,
    /// Whether an [`Operator`] gives commands meanwhile.
    pub control: bool,
    /// Whether schedules have their full size.
    pub large: bool,
    /// What PostgreSQL servers are copied from.
    pub templates: Templates,
}

/// Plays a schedule on its fixture.
///
/// # Errors
/// When the machine refuses what the schedule needs; never for what the relay does.
pub fn run_schedule(
    schedule: &Schedule,
    context: &RunContext<'_>,
    fixture: Fixture,
) -> Result<ScheduleOutcome> {
    let RunContext { binary, sink, control, .. } = *context;
    let clock = schedule.movable_clock.then(|| ShiftedClock::new(fixture.folder())).transpose()?;
    let destinations = start_destinations(schedule, sink, &fixture)?;
    let setup = build_setup(schedule, binary, &fixture, &destinations, clock);
    let operator = control.then(|| Operator::new(schedule, &setup)).transpose()?;
    let mut runner = Runner::new(schedule, &fixture, destinations, setup);
    let acted = run_faults(&mut runner, schedule, operator);
    let mut evaluation = Evaluation::default();
    let mut evidence = Vec::new();
    let mut counts = BTreeMap::from_iter(runner.destinations()[0].count_own_faults());
    counts.extend(runner.count_mysql_faults()?);
    if let Some(reader) = runner.destinations()[0].as_reader() {
        counts.extend(reader.count().into_iter().chain(runner.count_disturbances()?));
    }
    for (sink, consumer) in fixture.consumers().iter().enumerate() {
        let incidents = runner.collect_incidents(sink, consumer)?;
        let source_state = read_source_state(&fixture, consumer)?;
        let arrived = runner.destinations()[sink].read_deliveries()?;
        let judged = runner.destinations()[sink].evaluate(&source_state, &arrived, &incidents);
        evaluation.add(judged, (sink > 0).then_some(consumer));
        evidence.push(Evidence { incidents, arrived, source_state });
    }
    evaluation.findings.extend(runner.take_findings());
    evaluation.findings.extend(fixture.data().list_slot_findings());
    let faults = runner.faults();
    drop(runner);
    let controls = if control { count_effects(fixture.folder()) } else { BTreeMap::new() };
    ScheduleOutcome { controls, ..ScheduleOutcome::new(evaluation, faults, counts) }
        .conclude(acted, |evaluation| save_evidence(fixture, evaluation, &evidence))
}

/// The data that an evaluation is based on.
struct Evidence {
    incidents: Incidents,
    arrived: Deliveries,
    source_state: SourceState,
}

fn start_destinations(
    schedule: &Schedule,
    first: SinkKind,
    fixture: &Fixture,
) -> Result<Vec<Box<dyn Destination>>> {
    let other = if first == webhook::KIND { jsonl::KIND } else { webhook::KIND };
    let start = |sink: SinkKind| {
        let folder = if sink.profile.is_file() { fixture.lines() } else { fixture.folder() };
        sink.start(schedule, folder)
    };
    [first].into_iter().chain(schedule.beside.then_some(other)).map(start).collect()
}

fn build_setup(
    schedule: &Schedule,
    binary: &Path,
    fixture: &Fixture,
    destinations: &[Box<dyn Destination>],
    clock: Option<ShiftedClock>,
) -> Setup {
    let named = fixture.consumers().iter().zip(destinations);
    let targets = named.flat_map(|(name, destination)| destination.list_targets(name)).collect();
    let source = fixture.data().relay_source();
    let setup = Setup::new(binary, fixture.folder(), source, targets, LEASE_TTL);
    Setup { retention: schedule.retention, clock, ..setup }
}

/// From the first process to the last.
fn run_faults(
    runner: &mut Runner<'_>,
    schedule: &Schedule,
    mut operator: Option<Operator>,
) -> Result<()> {
    runner.open(schedule.relays, schedule.writers)?;
    if schedule.busy_keys {
        runner.run_faults_amid_chains(TICK)?;
    }
    while runner.has_pending_faults() || runner.has_running_writers()? {
        runner.tick()?;
        if (schedule.sink.is_feed() || runner.has_blocked_writers()) && !runner.has_pending_faults()
        {
            // Their locks keep the writers from their last events. The database may still be down.
            let _ = runner.fixture().data().roll_back_orphans();
        }
        if let Some(operator) = &mut operator {
            operator.tick(&runner.list_relays())?;
        }
        std::thread::sleep(TICK);
    }
    runner.heal()?;
    operator.map(Operator::heal).transpose()?;
    if schedule.busy_keys {
        runner.settle_with_late_requests(settle)?;
    } else {
        settle(runner)?;
    }
    runner.close(STOP_WITHIN)?;
    runner.check_volume()
}

/// Waits until nothing is pending and nothing is among the dead letters.
fn settle(runner: &mut Runner<'_>) -> Result<()> {
    let mut requeued: Option<Instant> = None;
    Wait::new("everything is settled", SETTLE_WITHIN).every(TICK).until(|| {
        runner.tick()?;
        let is_done = match runner.destinations()[0].as_reader() {
            Some(reader) => reader.is_settled(&|| runner.fixture().data().read_committed())?,
            None => runner.fixture().data().may_be_settled()? && is_settled(runner.fixture())?,
        };
        if !is_done && requeued.is_none_or(|at| at.elapsed() >= REQUEUE_EVERY) {
            // Its locks hold up writers that ended long ago, and they a slot that is made again.
            runner.fixture().data().roll_back_orphans()?;
            runner.fixture().data().requeue_all()?;
            requeued = Some(Instant::now());
        }
        Ok(is_done)
    })
}

fn is_settled(fixture: &Fixture) -> Result<bool> {
    for consumer in fixture.consumers() {
        if fixture.data().count_unsettled(consumer)? != 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// What the database says now of a sink.
///
/// # Errors
/// The database's.
pub fn read_source_state(fixture: &Fixture, consumer: &str) -> Result<SourceState> {
    let (events_alone, rows_alone) = fixture.data().count_torn_transactions()?;
    Ok(SourceState {
        committed: fixture.data().read_committed()?,
        events_alone,
        rows_alone,
        published: fixture.data().count_published(consumer)?,
        unsettled: fixture.data().count_unsettled(consumer)?,
    })
}

/// Keeps the folder of a failed schedule, with what it takes to understand it.
fn save_evidence(
    fixture: Fixture,
    evaluation: &Evaluation,
    evidence: &[Evidence],
) -> Result<PathBuf> {
    let mut text = format!("{evaluation:#?}\n");
    for (consumer, evidence) in fixture.consumers().iter().zip(evidence) {
        text.push_str(&format!("\n{consumer}\n"));
        write_evidence(&mut text, evidence);
    }
    let folder = fixture.persist()?;
    std::fs::write(folder.join("judgement.txt"), text).context("keep the judgement")?;
    Ok(folder)
}

fn write_evidence(text: &mut String, Evidence { incidents, arrived, source_state }: &Evidence) {
    use std::fmt::Write as _;
    let written = "writing to memory does not fail";
    for (takeover, mark) in &incidents.takeovers {
        let shown = if let Mark::Count(count) = mark { *count } else { 0 };
        writeln!(text, "{takeover:?} at {shown}").expect(written);
    }
    if let Some(replaced) = &incidents.replaced {
        for (takeover, mark) in replaced.past.takeovers.iter().zip(&replaced.marks) {
            writeln!(text, "replaced: {takeover:?} at {mark:?}").expect(written);
        }
        let ReplacedHistory { shared, shared_takeover, .. } = &replaced.past;
        let shared = shared.len();
        writeln!(text, "replaced at {:?}: {shared} events, {shared_takeover}", replaced.at)
            .expect(written);
    }
    writeln!(text, "{:?}\nwithheld {:?}", incidents.pauses, arrived.withheld).expect(written);
    let places: std::collections::HashMap<_, _> = source_state
        .committed
        .iter()
        .map(|event| (event.message.id, (event.place, event.partition.as_str())))
        .collect();
    for delivery in &arrived.deliveries {
        let id = delivery.id();
        let key = &delivery.message.key;
        let place = places.get(&id);
        writeln!(text, "{id} {key:?} {place:?} {:?}", delivery.place).expect(written);
    }
}
