//! Counts a member's events again while its figures may be changing.
//!
//! A relay counts every 10 s, and a sleeping member with a paused backlog is counted only when it
//! wakes for maintenance. That is too seldom for a front page that should be right within 10 s.
//!
//! Invariant: a member causes no further query while it has no work and no pause, or while it
//! sleeps and nobody writes to its database.

use std::convert::Infallible;
use std::time::Duration;

use postrider_core::Control;
use tokio::time::{Instant, sleep, timeout};

use super::handle::FleetHandle;
use super::summary::MemberState;
use crate::handle::RouteHandle;
use crate::progress::sum_by_consumer;
use crate::running::RunningRelay;

/// The shortest time between two counts. The summary then needs up to 5 s to reach the others.
const RECOUNT_EVERY: Duration = Duration::from_secs(2);
/// A slow count is followed by a pause this many times as long, because counting a long backlog
/// is not free.
const PAUSE_FACTOR: u32 = 9;
/// The time after which a sleeping member's count is given up, so that the others get their turn.
const SLEEPER_TIMEOUT: Duration = Duration::from_secs(2);

/// What a running relay knows without a query.
#[derive(Clone, Copy, Default)]
struct Signs {
    finished: u64,
    /// It changes with each action of an operator, such as a change of dead letters.
    revision: u64,
    /// Whether a sink is paused or has events in hand, so that its backlog can grow unseen.
    is_holding_back: bool,
    /// Whether there are pending events or dead letters, which finished events would change.
    has_figures: bool,
}

impl Signs {
    fn read(running: &RunningRelay) -> Self {
        let sinks = running.status.snapshot().sinks;
        let has_rows = running.progress.borrow().rows.iter().any(|it| it.pending + it.parked > 0);
        // The events of a paused key become dead letters, so they count as finished.
        let controls = running.status.watch_controls().borrow().clone();
        let is_paused = controls.iter().any(|it| matches!(it.control, Control::Pause { .. }));
        Self {
            finished: sinks.iter().map(|it| it.published + it.parked + it.filtered).sum(),
            revision: running.status.revision(),
            is_holding_back: is_paused || sinks.iter().any(|sink| sink.outstanding > 0),
            has_figures: has_rows || sinks.iter().any(|sink| sink.parked > 0),
        }
    }

    /// Returns whether a count may differ from one that was made at `before`.
    fn may_differ_from(self, before: Self) -> bool {
        let has_moved = (self.finished, self.revision) != (before.finished, before.revision);
        self.is_holding_back || (has_moved && self.has_figures)
    }
}

/// Counts for a running relay. Never returns.
pub(super) async fn recount_awake(route: RouteHandle) -> Infallible {
    // A checkpoint is written after its events are finished, so a change needs two counts.
    let mut earlier = [Signs::default(); 2];
    let mut took = Duration::ZERO;
    loop {
        sleep(RECOUNT_EVERY.max(took * PAUSE_FACTOR)).await;
        let Ok(running) = route.started.borrow().clone() else { continue };
        let began = Instant::now();
        let signs = Signs::read(&running);
        if signs.may_differ_from(earlier[0]) {
            // An error is stored in the relay's `progress`, and the regular count reports it.
            let _ = running.read_progress().await;
        }
        earlier = [earlier[1], signs];
        took = began.elapsed();
    }
}

/// Counts the paused backlogs of sleeping members whose databases were written to, one at a time,
/// and checks whether their problems have ended. Waking them instead would write leases, and so
/// cause the next count. Never returns.
pub(super) async fn recount_asleep(fleet: FleetHandle) {
    let mut took = Duration::ZERO;
    loop {
        // One member's count may be cheap, and yet there may be hundreds of members.
        sleep(RECOUNT_EVERY.max(took)).await;
        let began = Instant::now();
        for (name, wakes) in take_due(&fleet) {
            let _ = timeout(SLEEPER_TIMEOUT, Box::pin(count_sleeper(&fleet, &name, wakes))).await;
        }
        took = began.elapsed();
    }
}

/// Returns the members whose count is due, each with the number of its wakes.
fn take_due(fleet: &FleetHandle) -> Vec<(String, u64)> {
    let mut due = Vec::new();
    for (name, row) in &mut fleet.context.board().rows {
        if std::mem::take(&mut row.is_count_due) {
            due.push((name.clone(), row.snapshot.wakes));
        }
    }
    due
}

/// A failure is ignored, because the member's checks report a database that fails.
async fn count_sleeper(fleet: &FleetHandle, name: &str, wakes: u64) {
    let Ok(visit) = fleet.visit(name).await else { return };
    let Ok(running) = visit.route.started.borrow().clone() else { return };
    let progress = running.progress.borrow().clone();
    let Some(at) = progress.at else { return };
    let config = visit.route.config.borrow().clone();
    let totals = sum_by_consumer(&progress.rows);
    let own = || config.sinks.iter().filter_map(|sink| totals.get(&sink.options.name));
    let has_problem = fleet.view_member(name).is_some_and(|member| member.problem.is_some());
    let is_cured =
        has_problem && running.opened.read_problems().await.is_ok_and(|it| it.is_empty());
    let mut board = fleet.context.board();
    // A member that has woken since has newer figures of its own.
    if let Some(row) = board.rows.get_mut(name)
        && row.snapshot.wakes == wakes
        && row.snapshot.state != MemberState::Elsewhere
    {
        row.snapshot.counts.pending = own().map(|total| total.pending).sum();
        row.snapshot.counts.lag = own().map(|total| total.lag(at)).max().unwrap_or_default();
        if is_cured && row.source_problem.take().is_some() {
            fleet.wake(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARKED: Signs =
        Signs { finished: 5, revision: 2, is_holding_back: false, has_figures: true };

    #[test]
    fn work_an_operators_change_and_a_pause_each_cause_a_count() {
        assert!(Signs { finished: 6, ..PARKED }.may_differ_from(PARKED));
        assert!(Signs { revision: 3, ..PARKED }.may_differ_from(PARKED));
        let paused = Signs { is_holding_back: true, ..Signs::default() };
        assert!(paused.may_differ_from(paused));
    }

    #[test]
    fn an_idle_member_and_one_that_keeps_up_cause_no_count() {
        assert!(!PARKED.may_differ_from(PARKED));
        assert!(!Signs { finished: 9, ..Signs::default() }.may_differ_from(Signs::default()));
    }
}
