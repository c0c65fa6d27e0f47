//! The states of one member.
//!
//! Invariant: a member sleeps only after a look that began after its relay had ended. A change of
//! its mark is forgotten only when a look begins, so one during a look causes another.

use std::time::Duration;

use postrider_adapter::ActivityMark;

use super::limits::{Limits, Server};

/// A relay needs about 1.2 s to move the checkpoints of quiet partitions to the head.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// The first look waits this long for the first mark, which would cause a second look.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_BACKOFF: Duration = Duration::from_millis(500);
/// What a turn gains for each run that ended at the same obstacle. Parking takes two minutes.
const TURN_EXTENSION: Duration = Duration::from_secs(180);
const MAX_TURN_EXTENSIONS: u32 = 10;
/// Attempts count only while the sink accepts other events, so without those overtime is wasted.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// What asks for connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A member that runs only while it has work.
    OnDemand,
    /// A member that runs whenever there is room.
    AlwaysOn,
    /// A server's watch or an operator's request. It goes first, and is never stopped.
    Reservation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Asleep, or backing off.
    Inactive,
    Checking,
    Queued,
    Running,
    Stopping,
}

/// What a look found.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkSummary {
    pub(crate) has_work: bool,
    /// Work that can wait, and that a relay may be unable to finish.
    pub(crate) has_maintenance: bool,
    pub(crate) next_due_in: Option<Duration>,
}

/// What a relay is doing, once it has started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Activity {
    /// Events that it has confirmed, filtered or parked.
    pub(crate) finished: u64,
    /// It has not acquired its leases yet.
    pub(crate) is_joining: bool,
    pub(crate) is_busy: bool,
    pub(crate) has_fault: bool,
    /// An operator's request uses its connections.
    pub(crate) is_visited: bool,
    /// Stands for a checkpoint behind work that each run begins anew: retries, or decoding a log.
    pub(crate) stall: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Run {
    began_at: Duration,
    progress_at: Duration,
    busy_at: Duration,
    activity: Activity,
}

/// Why a relay may be stopped for another member, best reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Preemption {
    Stuck,
    Idle,
    TurnOver,
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(super) server: Server,
    /// The connections of its relay.
    pub(super) need: usize,
    pub(super) role: Role,
    pub(super) phase: Phase,
    pub(super) since: Duration,
    /// Between 0 and 1; spreads the members' timers.
    jitter: f64,
    /// When its rest ends at the latest.
    pub(super) due_at: Duration,
    pub(super) token: Option<ActivityMark>,
    pub(super) changed_at: Option<Duration>,
    /// A changed mark causes no look before this.
    pub(super) throttled_until: Duration,
    maintenance_at: Duration,
    pub(super) failures: u32,
    /// Runs in a row that finished no event, although there was work.
    empty_runs: u32,
    /// Where its last run ended, and how many in a row did so.
    stall: Option<(u64, u32)>,
    is_asleep: bool,
    run: Option<Run>,
}

impl Entry {
    pub(super) fn new(server: Server, need: usize, role: Role, jitter: f64, now: Duration) -> Self {
        Self {
            server,
            need,
            role,
            phase: if role == Role::OnDemand { Phase::Inactive } else { Phase::Queued },
            since: now,
            jitter,
            due_at: now + FIRST_TOKEN_TIMEOUT,
            token: None,
            changed_at: None,
            throttled_until: now,
            maintenance_at: now,
            failures: 0,
            empty_runs: 0,
            stall: None,
            is_asleep: false,
            run: None,
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns whether its last look found nothing to do.
    pub(crate) fn is_asleep(&self) -> bool {
        self.is_asleep
    }

    pub(crate) fn count_connections(&self) -> usize {
        match self.phase {
            Phase::Inactive | Phase::Queued => 0,
            Phase::Checking => 1,
            Phase::Running | Phase::Stopping => self.need,
        }
    }

    pub(super) fn enter(&mut self, phase: Phase, now: Duration) {
        self.phase = phase;
        self.since = now;
    }

    /// Takes its database's mark, which is `None` if the server gives none.
    pub(crate) fn record_token(&mut self, token: Option<ActivityMark>, now: Duration) {
        if token == self.token {
            return;
        }
        if self.token.is_none() {
            // The server is back, which may be what the member has waited for.
            self.failures = 0;
        }
        self.token = token;
        self.changed_at.get_or_insert(now);
    }

    /// Ends its rest or its back-off.
    pub(crate) fn wake(&mut self, now: Duration) {
        self.due_at = now;
        self.throttled_until = now;
        self.changed_at.get_or_insert(now);
    }

    /// Changes of the mark cause three looks at once, and then one for each `spacing`.
    pub(super) fn begin_check(&mut self, spacing: Duration, now: Duration) {
        if self.changed_at.take().is_some() {
            let from = self.throttled_until.clamp(now.saturating_sub(spacing * 2), now);
            self.throttled_until = from + spacing;
        }
        self.enter(Phase::Checking, now);
    }

    pub(crate) fn end_check(&mut self, found: WorkSummary, limits: &Limits, now: Duration) {
        if !found.has_work {
            self.failures = 0;
            self.empty_runs = 0;
        }
        self.is_asleep = !(found.has_work || (found.has_maintenance && now >= self.maintenance_at));
        if !self.is_asleep {
            return self.enter(Phase::Queued, now);
        }
        // Each member has its own moment in the period, so that polls do not come in waves.
        let passed = (self.since.div_duration_f64(limits.poll_every) + self.jitter).fract();
        let poll_at = self.since + limits.poll_every.mul_f64(1.0 - passed);
        self.due_at = found.next_due_in.map_or(poll_at, |due| poll_at.min(now.saturating_add(due)));
        self.enter(Phase::Inactive, now);
    }

    /// Returns whether the relay has shown that it works.
    pub(crate) fn record_activity(&mut self, activity: Activity, now: Duration) -> bool {
        let first = Run { began_at: now, progress_at: now, busy_at: now, activity };
        let run = self.run.get_or_insert(first);
        let has_progress = activity.finished != run.activity.finished;
        if has_progress {
            run.progress_at = now;
        }
        if has_progress || activity.is_busy || activity.has_fault {
            run.busy_at = now;
        }
        run.activity = activity;
        // A sleeper woke for work, so doing nothing proves nothing.
        let is_at_rest = self.role == Role::AlwaysOn && now >= run.busy_at + SETTLE_TIME;
        let works = !activity.has_fault
            && now >= run.began_at + SETTLE_TIME
            && (is_at_rest || (activity.finished > 0 && now < run.progress_at + SETTLE_TIME * 2));
        if works {
            self.failures = 0;
        }
        works
    }

    /// Returns the run if it may be stopped. One that has finished nothing gets twice as long each
    /// time; otherwise a slow first read or a dead relay's lease would outlast every run.
    fn find_stoppable(&self, now: Duration) -> Option<Run> {
        let run =
            self.run.filter(|run| self.phase == Phase::Running && !run.activity.is_visited)?;
        let doublings = self.empty_runs.min(if run.activity.has_fault { 2 } else { 6 });
        let has_had_time = now >= run.began_at + SETTLE_TIME * (1 << doublings);
        (run.activity.finished > 0 || has_had_time).then_some(run)
    }

    /// One that hangs counts only for a short time.
    pub(super) fn is_waking(&self, now: Duration) -> bool {
        let is_joining = self.run.is_none_or(|run| run.activity.is_joining);
        self.role == Role::OnDemand && is_joining && now < self.since + SETTLE_TIME
    }

    pub(super) fn can_sleep(&self, limits: &Limits, now: Duration) -> bool {
        self.find_stoppable(now).is_some_and(|Run { busy_at, activity, .. }| {
            // Only an event suggests that more will come.
            let quiet =
                limits.sleep_after.filter(|_| activity.finished > 0).unwrap_or(SETTLE_TIME / 2);
            let is_idle = !activity.is_busy && !activity.has_fault && now >= busy_at + quiet;
            is_idle && self.role == Role::OnDemand
        })
    }

    /// Returns how many runs in a row have ended at this obstacle.
    fn count_stalled_runs(&self, stall: Option<u64>) -> u32 {
        self.stall.filter(|(at, _)| Some(*at) == stall).map_or(0, |(_, runs)| runs)
    }

    fn has_extended_turn(&self, run: &Run, limits: &Limits, now: Duration) -> bool {
        let runs = self.count_stalled_runs(run.activity.stall).min(MAX_TURN_EXTENSIONS);
        runs > 0
            && now < run.began_at + limits.turn + TURN_EXTENSION * runs
            && (run.activity.finished == 0 || now < run.progress_at + PROGRESS_TIMEOUT)
    }

    pub(super) fn find_preemption(&self, limits: &Limits, now: Duration) -> Option<Preemption> {
        let run =
            self.find_stoppable(now).filter(|run| !self.has_extended_turn(run, limits, now))?;
        if run.activity.has_fault && now >= run.progress_at + SETTLE_TIME {
            Some(Preemption::Stuck)
        } else if self.role == Role::OnDemand && now >= run.busy_at + SETTLE_TIME {
            Some(Preemption::Idle)
        } else {
            (now >= run.began_at + limits.turn).then_some(Preemption::TurnOver)
        }
    }

    /// Notes that its relay was asked to stop. It keeps its connections until it has.
    pub(crate) fn begin_stop(&mut self, now: Duration) {
        self.enter(Phase::Stopping, now);
    }

    pub(crate) fn end_run(&mut self, limits: &Limits, now: Duration) {
        let activity = self.run.take().map(|run| run.activity).unwrap_or_default();
        let had_work = self.role == Role::OnDemand || activity.is_busy;
        let is_empty = had_work && activity.finished == 0;
        self.empty_runs = if is_empty { self.empty_runs.saturating_add(1) } else { 0 };
        let runs = self.count_stalled_runs(activity.stall).saturating_add(1);
        self.stall = activity.stall.map(|at| (at, runs));
        self.maintenance_at = now + limits.maintenance_every;
        self.due_at = now;
        self.enter(Phase::Inactive, now);
        if activity.has_fault {
            self.back_off(limits, now);
        }
    }

    /// Ends a look or a run that has failed.
    pub(crate) fn back_off(&mut self, limits: &Limits, now: Duration) {
        let wait = limits.max_backoff.min(FIRST_BACKOFF * (1 << self.failures.min(20)));
        self.due_at = now + wait.mul_f64(1.0 - self.jitter / 4.0);
        self.failures = self.failures.saturating_add(1);
        self.is_asleep = false;
        self.run = None;
        self.enter(Phase::Inactive, now);
    }
}
