//! One member's state in the schedule, and the transitions between its phases. The parent module
//! has the diagram.

use std::time::Duration;

use postrider_adapter::ActivityMark;

use super::limits::{Limits, Server};

/// The minimum time that a woken member's relay runs, and the time after which a relay without
/// progress counts as idle or stuck. A relay needs about 1.2 s to move the checkpoints of quiet
/// partitions to the head.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// How long a new member's first check for work waits for the first change token, the value that
/// changes after each write to its database. A token that arrives after the check causes a second
/// check.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_BACKOFF: Duration = Duration::from_millis(500);
/// How much longer than `turn` a relay may keep its connections, for each earlier run that was
/// stopped while stuck at the same checkpoint. Retrying an event until it is parked takes two
/// minutes.
const TURN_EXTENSION: Duration = Duration::from_secs(180);
const MAX_TURN_EXTENSIONS: u32 = 10;
/// A relay that runs beyond its `turn` loses the extra time if it has finished events, and then
/// none for this long. An event's attempts count towards `max_attempts` only while the sink accepts
/// other events, so more time would not help.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// What the schedule gives connections to: one of two sorts of member, or a reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    /// A member that runs only while it has work.
    OnDemand,
    /// A member that cannot sleep. It runs whenever connections are free.
    AlwaysOn,
    /// Connections for reading a server's statistics, or for an operator's request. A reservation
    /// goes to the front of the queue, and is never stopped.
    Reservation,
}

/// A member's state in the schedule. The parent module describes each phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Inactive,
    Checking,
    Queued,
    Running,
    Stopping,
}

/// What a check of a sleeping member's database has found, as far as the schedule needs to know.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WorkSummary {
    pub(crate) has_work: bool,
    /// Whether there is work that can wait and that a relay may be unable to finish, such as
    /// pruning or a paused backlog.
    pub(crate) has_maintenance: bool,
    /// The time until the next scheduled event is due.
    pub(crate) next_due_in: Option<Duration>,
}

/// What a relay is doing, once it has started.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Activity {
    /// The number of events that the relay has confirmed, filtered or parked in this run.
    pub(crate) finished: u64,
    /// Whether the relay has not acquired its leases yet.
    pub(crate) is_joining: bool,
    pub(crate) is_busy: bool,
    pub(crate) has_fault: bool,
    /// Whether an operator's request is using the relay's connections.
    pub(crate) is_visited: bool,
    /// A hash of the checkpoint at which the relay is stalled by work that every run must start
    /// again: retrying an event, or decoding a long log.
    pub(crate) stall: Option<u64>,
}

/// The current run of a member's relay.
#[derive(Debug, Clone, Copy)]
struct Run {
    began_at: Duration,
    /// When the relay last finished an event, or else when the run began.
    progress_at: Duration,
    /// When the relay last had work or a fault.
    busy_at: Duration,
    activity: Activity,
}

/// Why a relay may be stopped to free connections for another member. Relays with an earlier
/// variant are stopped first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Preemption {
    Stuck,
    Idle,
    TurnOver,
}

/// The scheduling state of one member, or of one reservation of connections. All times are
/// durations since the fleet's start.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(super) server: Server,
    /// The number of connections that the member or reservation takes while it runs.
    pub(super) need: usize,
    pub(super) role: Role,
    pub(super) phase: Phase,
    /// When the current `phase` began.
    pub(super) since: Duration,
    /// A fixed number between 0 and 1 that spreads the timers of different members.
    jitter: f64,
    /// When the phase `Inactive` ends at the latest.
    pub(super) due_at: Duration,
    /// The latest change token: a value that changes after each write to the member's database.
    /// `None` if the server provides none.
    pub(super) token: Option<ActivityMark>,
    /// When a write to the database was first noticed, or a wake was requested, since the last
    /// check for work began.
    pub(super) changed_at: Option<Duration>,
    /// A write to the member's database causes no check for work before this time.
    throttled_until: Duration,
    /// Work that can wait, such as pruning, does not wake the member before this time.
    maintenance_at: Duration,
    /// The number of checks and runs in a row that have failed.
    pub(super) failures: u32,
    /// The number of runs in a row that had work but finished no event.
    empty_runs: u32,
    /// The hash of the checkpoint at which the last run was stuck when it ended, and the number of
    /// runs in a row that ended there.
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

    /// Returns whether the member's last check found nothing to do.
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

    /// Records the change token of the member's database. `None` means that the server provides no
    /// token.
    /// Returns whether the token has changed.
    pub(crate) fn record_token(&mut self, token: Option<ActivityMark>, now: Duration) -> bool {
        if token == self.token {
            return false;
        }
        if self.token.is_none() {
            // The server answers again, and its outage may have caused the failures. End the
            // backoff.
            self.failures = 0;
        }
        self.token = token;
        self.changed_at.get_or_insert(now);
        true
    }

    /// Makes a check for work due now, even if the member was checked a moment ago or backs off
    /// after a failure.
    pub(crate) fn wake(&mut self, now: Duration) {
        self.due_at = now;
        self.throttled_until = now;
        self.changed_at.get_or_insert(now);
    }

    /// Returns when an inactive member's next check is due. A new change token, which shows a write
    /// to the database, brings the check for work forward. Without a token, the member is polled
    /// every `unwatched_interval`. Neither applies while the member backs off.
    pub(super) fn find_check_time(&self, unwatched_interval: Duration) -> Duration {
        match (self.changed_at, self.token) {
            _ if self.failures > 0 => self.due_at,
            (Some(changed_at), _) => self.due_at.min(changed_at.max(self.throttled_until)),
            (None, None) => self.due_at.min(self.since + unwatched_interval),
            (None, Some(_)) => self.due_at,
        }
    }

    /// Begins a check for work. Checks that writes to the database cause are throttled to a burst
    /// of three, and then one for each `spacing`.
    pub(super) fn begin_check(&mut self, spacing: Duration, now: Duration) {
        if self.changed_at.take().is_some() {
            let from = self.throttled_until.clamp(now.saturating_sub(spacing * 2), now);
            self.throttled_until = from + spacing;
        }
        self.enter(Phase::Checking, now);
    }

    /// Ends a check for work: queues the member if it has work, and else lets it sleep until its
    /// next poll.
    pub(crate) fn end_check(&mut self, found: WorkSummary, limits: &Limits, now: Duration) {
        if !found.has_work {
            self.failures = 0;
            self.empty_runs = 0;
        }
        self.is_asleep = !(found.has_work || (found.has_maintenance && now >= self.maintenance_at));
        if !self.is_asleep {
            return self.enter(Phase::Queued, now);
        }
        // Each member polls at its own moment within `poll_every`, so that polls do not come in
        // waves.
        let passed = (self.since.div_duration_f64(limits.poll_every) + self.jitter).fract();
        let poll_at = self.since + limits.poll_every.mul_f64(1.0 - passed);
        self.due_at = found.next_due_in.map_or(poll_at, |due| poll_at.min(now.saturating_add(due)));
        self.enter(Phase::Inactive, now);
    }

    /// Records what the relay is doing. Returns whether the relay has proved to be healthy, which
    /// also resets the backoff.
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
        // Being idle proves health only for an always-on member. An on-demand member was woken
        // because it has work.
        let is_idle = self.role == Role::AlwaysOn && now >= run.busy_at + SETTLE_TIME;
        let is_healthy = !activity.has_fault
            && now >= run.began_at + SETTLE_TIME
            && (is_idle || (activity.finished > 0 && now < run.progress_at + SETTLE_TIME * 2));
        if is_healthy {
            self.failures = 0;
        }
        is_healthy
    }

    /// Returns the current run if it may be stopped: it has finished an event, or has had its
    /// minimum time. That time doubles after each run that had work but finished no event.
    /// Otherwise a slow first read, or a dead relay's lease, could outlast every run.
    fn find_stoppable(&self, now: Duration) -> Option<Run> {
        let run =
            self.run.filter(|run| self.phase == Phase::Running && !run.activity.is_visited)?;
        let doublings = self.empty_runs.min(if run.activity.has_fault { 2 } else { 6 });
        let has_had_time = now >= run.began_at + SETTLE_TIME * (1 << doublings);
        (run.activity.finished > 0 || has_had_time).then_some(run)
    }

    /// Returns whether an on-demand member is still starting. A start that hangs counts only for
    /// [`SETTLE_TIME`], so that it does not block other starts.
    pub(super) fn is_waking(&self, now: Duration) -> bool {
        let is_joining = self.run.is_none_or(|run| run.activity.is_joining);
        self.role == Role::OnDemand && is_joining && now < self.since + SETTLE_TIME
    }

    /// Returns whether an on-demand member's relay has been idle for long enough to be stopped.
    pub(super) fn can_sleep(&self, limits: &Limits, now: Duration) -> bool {
        self.find_stoppable(now).is_some_and(|Run { busy_at, activity, .. }| {
            // Wait the whole `sleep_after` only if this run had an event, which suggests that more
            // will come.
            let sleep_after = if activity.finished > 0 { limits.sleep_after } else { None };
            let quiet = sleep_after.unwrap_or(SETTLE_TIME / 2);
            let is_idle = !activity.is_busy && !activity.has_fault && now >= busy_at + quiet;
            is_idle && self.role == Role::OnDemand
        })
    }

    /// Returns how many runs in a row have ended while stuck at the checkpoint whose hash is
    /// `stall`.
    fn count_stalled_runs(&self, stall: Option<u64>) -> u32 {
        self.stall.filter(|(at, _)| Some(*at) == stall).map_or(0, |(_, runs)| runs)
    }

    /// Returns whether the relay may keep its connections for longer than `turn`, because earlier
    /// runs were too short to get past the checkpoint at which it is stuck.
    fn has_extended_turn(&self, run: &Run, limits: &Limits, now: Duration) -> bool {
        let runs = self.count_stalled_runs(run.activity.stall).min(MAX_TURN_EXTENSIONS);
        runs > 0
            && now < run.began_at + limits.turn + TURN_EXTENSION * runs
            && (run.activity.finished == 0 || now < run.progress_at + PROGRESS_TIMEOUT)
    }

    /// Returns why the relay may be stopped for another member, or `None` if it must keep running.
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

    /// Notes that the relay was asked to stop. The member keeps its connections until the relay has
    /// ended.
    pub(crate) fn begin_stop(&mut self, now: Duration) {
        self.enter(Phase::Stopping, now);
    }

    /// Notes that the relay has ended without an error. A check for work is due at once, unless the
    /// relay had a fault.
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

    /// Ends a check for work, or a run of the relay, that has failed, and delays the next attempt
    /// exponentially.
    pub(crate) fn back_off(&mut self, limits: &Limits, now: Duration) {
        let wait = limits.max_backoff.min(FIRST_BACKOFF * (1 << self.failures.min(20)));
        self.due_at = now + wait.mul_f64(1.0 - self.jitter / 4.0);
        self.failures = self.failures.saturating_add(1);
        self.is_asleep = false;
        self.run = None;
        self.enter(Phase::Inactive, now);
    }
}
