//! `--routing`: three relays and four webhooks with filters and a rate, under a source's faults.
//!
//! Writers append events for now and for later, and cancel some. When the faults are over, the
//! limited sink drains a backlog, which shows whether it gets its whole rate.
//! Invariant: the database says which transactions were committed, and no relay is asked.

mod judge;
mod rate;
pub(crate) mod session;
mod sinks;
pub(crate) mod transaction;
mod truth;
mod writers;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use postrider_core::{Clock, Timestamp};
use postrider_relay::SystemClock;
use postrider_servers::wait::Wait;

use self::session::Address;
use self::sinks::{LIMITED, RATE, SINKS, UNFILTERED};
use self::truth::Truth;
use crate::deliveries::Delivery;
use crate::driver::ScheduleOutcome;
use crate::fixture::Fixture;
use crate::play::{REQUEUE_EVERY, RunContext, SETTLE_WITHIN, TICK};
use crate::relays::{Relay, RelaySource, STOP_WITHIN, Setup, Target};
use crate::runner::Runner;
use crate::schedule::{Fault, Schedule, create_rng};

const RELAYS: usize = 3;
const WRITERS: i64 = 3;
const WRITING: Duration = Duration::from_secs(5);
/// Longer than in other schedules, because four sinks and the rate compete with the renewals.
const LEASE_TTL: Duration = Duration::from_secs(2);
/// The backlog after the faults lasts for a window of the rate, and a little more.
const BACKLOG: usize = 12 * RATE;
/// A sink may still obey a `Retry-After` of this length when the faults end.
const RECOVERY: Duration = Duration::from_secs(1);

/// Keeps those faults of a source's schedule that lose no commit and move no clock.
pub(crate) fn adapt(mut schedule: Schedule) -> Schedule {
    use Fault::{FillDisk, KillWriter, MoveClock, OpenTransaction, Replace};
    schedule.steps.retain(|step| {
        !matches!(step.fault, FillDisk { .. } | MoveClock { .. } | Replace { .. })
            // These need the source's own writers.
            && !matches!(step.fault, KillWriter { .. } | OpenTransaction { .. })
    });
    let stretch = WRITING.div_duration_f64(schedule.writing);
    for step in &mut schedule.steps {
        step.at = step.at.mul_f64(stretch);
        if let Fault::Pause { length, .. } | Fault::Lock { length } = &mut step.fault {
            *length += LEASE_TTL - crate::schedule::LEASE_TTL;
        }
    }
    if let Some(plan) = &mut schedule.postgres {
        plan.replaced = false;
        plan.small_disk = false;
    }
    Schedule {
        relays: RELAYS,
        beside: false,
        filtered_sinks: SINKS.len() - 1,
        partitions: schedule.partitions.max(4),
        writing: WRITING,
        // `verify` can only balance while no event is deleted.
        retention: None,
        small_disk: None,
        movable_clock: false,
        ..schedule
    }
}

/// Plays an adapted schedule. It fails when the machine refuses, never for what a relay does.
pub(crate) fn run_schedule(
    schedule: &Schedule,
    context: &RunContext<'_>,
    fixture: Fixture,
    judges_times: bool,
) -> Result<ScheduleOutcome> {
    let mut destinations = Vec::new();
    let mut targets = Vec::new();
    for sink in &SINKS {
        let destination = context.sink.start(schedule, fixture.folder())?;
        for (name, mut target) in destination.list_targets(sink.name) {
            if let Target::Sink(settings) = &mut target {
                settings.push_str(sink.settings);
            }
            targets.push((name, target));
        }
        destinations.push(destination);
    }
    let source = RelaySource { from: "from = \"oldest\"\n", ..fixture.data().relay_source() };
    let setup = Setup::new(context.binary, fixture.folder(), source, targets, LEASE_TTL);
    let mut runner = Runner::new(schedule, &fixture, destinations, setup.clone());
    let mut truth = Truth::default();
    let steady = write_under_faults(&mut runner, schedule, &mut truth)
        .and_then(|()| drain_backlog(&mut runner, schedule, &mut truth));
    let since = steady.as_ref().map_or(SystemClock.now(), |since| *since);
    let (mut evaluation, counts) = judge::evaluate(&mut runner, &truth, since, judges_times)?;
    evaluation.findings.extend(runner.take_findings());
    evaluation.findings.extend(fixture.data().list_slot_findings());
    evaluation.findings.extend(judge::find_imbalance(&setup, truth.list_messages().count())?);
    for (sink, destination) in SINKS.iter().zip(runner.destinations()) {
        let requests = destination.list_requests();
        let lines = requests.iter().map(|(id, at)| format!("{id} {}\n", at.as_millis()));
        let file = fixture.folder().join(format!("requests-{}.txt", sink.name));
        std::fs::write(file, String::from_iter(lines))?;
    }
    let faults = runner.faults();
    drop(runner);
    ScheduleOutcome::new(evaluation, faults, counts).conclude(steady, |_| fixture.persist())
}

fn write_under_faults(
    runner: &mut Runner<'_>,
    schedule: &Schedule,
    truth: &mut Truth,
) -> Result<()> {
    let address = Address::find(runner.fixture())?;
    address.connect()?.query("CREATE TABLE fault_commit (n bigint PRIMARY KEY)")?;
    runner.open(RELAYS, 0)?;
    let writers = Vec::from_iter((1..=WRITERS).map(|writer| {
        let address = address.clone();
        let rng = create_rng(schedule.seed, schedule.index, writer);
        std::thread::spawn(move || writers::write(&address, writer, WRITING, rng))
    }));
    while runner.has_pending_faults() || !writers.iter().all(|writer| writer.is_finished()) {
        runner.tick()?;
        std::thread::sleep(TICK);
    }
    runner.heal()?;
    runner.disarm()?;
    let committed = address.connect()?.query("SELECT n FROM fault_commit")?;
    let mut text = String::new();
    for writer in writers {
        for transaction in writer.join().map_err(|_| anyhow!("a writer panicked"))? {
            text += &format!("{transaction:?}\n");
            if committed.contains(&transaction.number) {
                truth.add(transaction);
            }
        }
    }
    Ok(std::fs::write(runner.fixture().folder().join("transactions.txt"), text)?)
}

/// Delivers everything and stops the relays. Returns since when only the rate held a sink back.
fn drain_backlog(
    runner: &mut Runner<'_>,
    schedule: &Schedule,
    truth: &mut Truth,
) -> Result<Timestamp> {
    // A relay that has just died still has its leases.
    let healed = Instant::now();
    wait_until(runner, |_| Ok(healed.elapsed() > LEASE_TTL))?;
    wait_until(runner, |runner| Ok(count_missing(runner, truth, UNFILTERED)? == 0))?;
    runner.list_relays().into_iter().try_for_each(Relay::await_start)?;
    let events = BACKLOG.saturating_sub(count_missing(runner, truth, LIMITED)?).max(1);
    // One busy partition must get the whole rate, and many must share it.
    let keys = if schedule.index.is_multiple_of(2) { 64 } else { 1 };
    let mut rng = create_rng(schedule.seed, schedule.index, "backlog");
    let mut backlog = writers::plan_backlog(events, keys, &mut rng);
    Address::find(runner.fixture())?.connect()?.run(&mut backlog)?;
    truth.add(backlog);
    let steady = SystemClock.now().plus(RECOVERY);
    for sink in 0..SINKS.len() {
        wait_until(runner, |runner| Ok(count_missing(runner, truth, sink)? == 0))?;
    }
    runner.close(STOP_WITHIN)?;
    Ok(steady)
}

fn count_missing(runner: &Runner<'_>, truth: &Truth, sink: usize) -> Result<usize> {
    let arrived = runner.destinations()[sink].read_deliveries()?;
    let arrived: HashSet<_> = arrived.deliveries.iter().map(Delivery::id).collect();
    let wanted = truth.list_messages().filter(|message| (SINKS[sink].is_wanted)(message));
    Ok(wanted.filter(|message| !arrived.contains(&message.id)).count())
}

/// Requeues the dead letters meanwhile.
fn wait_until(
    runner: &mut Runner<'_>,
    is_done: impl Fn(&Runner<'_>) -> Result<bool>,
) -> Result<()> {
    let wait = Wait::new("everything is settled", SETTLE_WITHIN).every(REQUEUE_EVERY);
    while !is_done(runner)? {
        runner.tick()?;
        runner.fixture().data().requeue_all()?;
        wait.pause()?;
    }
    Ok(())
}
