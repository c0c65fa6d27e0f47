//! `--source fleet`: three relays serve up to 40 members on two servers, which sleep and wake.
//!
//! Invariant: after the faults nobody touches a member's database until its confirmed events have
//! arrived, so the harness can't make up for a lost wake-up.

mod deployment;
mod judge;
mod list;
mod plan;
mod writer;

use std::collections::HashSet;
use std::time::Instant;

use anyhow::{Context, Result};
use postrider_core::Clock;
use postrider_relay::SystemClock;

use self::deployment::Deployment;
use self::list::Mistake;
use self::plan::{Plan, Step};
pub(crate) use self::plan::{SMALL_THEME, THEMES};
use self::writer::Writer;
use crate::deliveries::Delivery;
use crate::destination::Destination;
use crate::driver::ScheduleOutcome;
use crate::fixture::create_folder;
use crate::play::RunContext;
use crate::schedule::{Schedule, create_rng};

/// Plays a schedule. It fails when the machine refuses, never for what a relay does.
pub(crate) fn run_schedule(
    schedule: &Schedule,
    context: &RunContext<'_>,
) -> Result<ScheduleOutcome> {
    let Schedule { seed, index, .. } = *schedule;
    let plan = Plan::derive(seed, index);
    let folder = create_folder("fleet", index)?;
    let receiver = context.sink.start(schedule, folder.path())?;
    let mut deployment = Deployment::create(&plan, context.binary, folder.path(), &*receiver)?;
    let create_writer = |n| Writer::new(n, deployment.locate(n), create_rng(seed, index, n));
    let mut writers = Vec::from_iter((0..plan.members).map(create_writer));
    let mut history = String::new();
    let acted = write_under_faults(&mut deployment, &plan, &mut writers, &mut history)
        .and_then(|()| correct_after_reports(&mut deployment, &mut writers))
        .and_then(|()| settle(&mut deployment, &*receiver, &mut writers));
    deployment.prepare_verdict()?;
    let (evaluation, counts) = judge::evaluate(&writers, &receiver.read_deliveries()?)?;
    ScheduleOutcome::new(evaluation, plan.faults, counts).conclude(acted, |_| {
        let transactions = writers.iter().flat_map(|writer| &writer.transactions);
        history.extend(transactions.map(|one| format!("{one:?}\n")));
        history.extend(receiver.list_requests().iter().map(|(id, at)| format!("{at:?} {id}\n")));
        std::fs::write(folder.path().join("history.txt"), history)?;
        Ok(folder.keep())
    })
}

fn write_under_faults(
    deployment: &mut Deployment<'_>,
    plan: &Plan,
    writers: &mut [Writer],
    history: &mut String,
) -> Result<()> {
    deployment.start()?;
    std::thread::scope(|scope| {
        for writer in writers {
            scope.spawn(|| writer.write());
        }
        let begun = Instant::now();
        plan.steps.iter().try_for_each(|(at, step)| {
            std::thread::sleep(at.saturating_sub(begun.elapsed()));
            history.push_str(&format!("{:?} {step:?}\n", SystemClock.now()));
            deployment.apply(*step).with_context(|| format!("{step:?}"))
        })
    })
}

/// Gives each wrongly listed member events, and waits for the reports. Then empties the list too.
fn correct_after_reports(deployment: &mut Deployment<'_>, writers: &mut [Writer]) -> Result<()> {
    for member in deployment.list_mistakes().into_iter().flat_map(Mistake::list_stopped) {
        writers[member].write_once()?;
    }
    deployment.wait_for_reports()?;
    deployment.apply(Step::EditWrongly(Mistake::Emptied))?;
    writers[0].write_once()?;
    deployment.wait_for_reports()?;
    deployment.apply(Step::CorrectList)
}

/// Waits until every member has delivered everything and sleeps, wakes some again, and stops.
fn settle(
    deployment: &mut Deployment<'_>,
    receiver: &dyn Destination,
    writers: &mut [Writer],
) -> Result<()> {
    receiver.heal()?;
    deployment.wait_for("the confirmed events arrive", || has_all_confirmed(receiver, writers))?;
    for writer in &mut *writers {
        let mut session = writer.address.connect()?;
        deployment.wait_for(&format!("m{} has finished and sleeps", writer.member), || {
            let state = judge::read_state(writer, &mut session)?;
            Ok(state.published >= state.committed.len() as i64
                && session.query("SELECT fault_is_asleep()::int::bigint")? == [1])
        })?;
        let has_written = writer.transactions.iter().any(|one| one.committed_at.is_some());
        if writer.member.is_multiple_of(7) || !has_written {
            writer.write_once()?;
        }
    }
    deployment.wait_for("the sleepers' events arrive", || has_all_confirmed(receiver, writers))?;
    deployment.stop()
}

fn has_all_confirmed(receiver: &dyn Destination, writers: &[Writer]) -> Result<bool> {
    let arrived = receiver.read_deliveries()?;
    let arrived: HashSet<_> = arrived.deliveries.iter().map(Delivery::id).collect();
    let mut confirmed =
        writers.iter().flat_map(|writer| writer.list_drafts(|one| one.committed_at.is_some()));
    Ok(confirmed.all(|draft| arrived.contains(&draft.message.id)))
}
