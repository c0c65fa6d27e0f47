//! Decides when each member is checked for work, started and stopped. The schedule does no I/O and
//! reads no clock.
//!
//! ```text
//!            token changed, or timer             work found
//!  Inactive ─────────────────────────▶ Checking ────────────▶ Queued
//!   ▲    ▲                                │                     │ connections
//!   │    └────── no work, or error ───────┘                     ▼ are free
//!   └──────────────── Stopping ◀──────────────────────────── Running
//!    relay has ended             idle, preempted or changed
//! ```
//!
//! | phase | the member | connections |
//! |---|---|---|
//! | `Inactive` | sleeps, or backs off after a failure | none |
//! | `Checking` | is checked for work by a read-only query | one |
//! | `Queued` | waits for free connections | none |
//! | `Running`, `Stopping` | has a relay | all that the relay needs |
//!
//! A change token is a value that changes after each write to a member's database. A member that
//! cannot sleep is never checked, and goes from `Inactive` straight to `Queued`. A relay that fails
//! goes from `Running` straight to `Inactive`.
//!
//! Invariant: no commit is missed. A member sleeps only after a check that began after its relay
//! had ended, and a changed token is forgotten only when a check begins. So either that check sees
//! the commit, or the commit's token causes another check.
//!
//! Invariant: connections stay within the limits. A member gets all its connections at once and
//! holds none while it waits, so members cannot deadlock. Waiting members are served in order.

mod entry;
mod limits;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use entry::{Activity, Entry, Phase, Role, WorkSummary};
use limits::{Counts, check_share, relay_share};
pub(crate) use limits::{Limits, Server};

/// The maximum number of concurrent checks for work on one server. Checks that hang do not count
/// towards it, but a server never has more than twice this number in all.
const MAX_CHECKS: usize = 8;
/// A check for work that has lasted this long counts as hanging, and leaves its place in
/// `MAX_CHECKS` to another check.
const CHECK_HANGS_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of members that start at once on one server. A start costs the server about
/// 0.2 s of CPU time, so many starts at once would let leases expire.
const MAX_WAKING: usize = 4;
/// The time between a member's checks for work grows by this much for each member of its server
/// whose database was written to. So writes to tables other than the outbox cause only about twenty
/// checks a second on a server.
const SPACING_PER_MEMBER: Duration = Duration::from_millis(50);
const MIN_SPACING: Duration = Duration::from_millis(500);
/// The longest time between checks for work while a member's database keeps being written to.
/// PostgreSQL's statistics can be 10 s late, and staying below that adds nothing to the worst-case
/// delay.
const MAX_SPACING: Duration = Duration::from_secs(8);
/// Members whose server does not report writes are polled for work instead. The interval grows by
/// this much for each such member, so that together they cause at most ten checks a second.
const UNWATCHED_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(100);

/// Identifies a member, or a reservation of connections, in the schedule. An id is never reused.
pub(crate) type Id = u64;

/// What the supervisor must do with a member: check it for work, or start or stop its relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Check,
    Start,
    Stop,
}

pub(crate) struct Schedule {
    limits: Limits,
    entries: BTreeMap<Id, Entry>,
    last_id: Id,
}

/// The counts that one call of [`Schedule::decide`] works with, and the actions that it has chosen.
#[derive(Default)]
struct Round {
    /// The connections that may be open now: of checks, relays and reservations.
    open: Counts,
    /// The connections of relays and reservations, plus the connections promised to queued members
    /// and reservations.
    held: Counts,
    /// Like `held`, but without the relays that are stopping.
    planned: Counts,
    /// The on-demand members that are starting.
    waking: Counts,
    /// The checks in progress.
    checks: Counts,
    /// The checks in progress that do not hang.
    recent_checks: Counts,
    /// The checks in progress of members that have failed.
    retry_checks: Counts,
    /// The inactive on-demand members whose database was written to since their last check.
    changed: Counts,
    /// The number of inactive on-demand members whose server does not report writes.
    unwatched: usize,
    /// The inactive on-demand members that may be due for a check.
    candidates: Vec<Id>,
    /// The members and reservations that wait for connections, as `(is_member, rank, id)`.
    /// Reservations come first, and then those that have waited longest (see `rank_wait`).
    queue: Vec<(bool, Duration, Id)>,
    running: Vec<Id>,
    actions: Vec<(Id, Action)>,
}

impl Round {
    fn count_check(&mut self, entry: &Entry, now: Duration) {
        self.open.add(&entry.server, 1);
        self.checks.add(&entry.server, 1);
        self.recent_checks.add(&entry.server, usize::from(now < entry.since + CHECK_HANGS_AFTER));
        self.retry_checks.add(&entry.server, usize::from(entry.failures > 0));
    }

    /// Returns whether the limits allow one more check of this member.
    fn can_check(&self, Entry { server, failures, .. }: &Entry, limits: &Limits) -> bool {
        let is_server_free = self.recent_checks.on(server) < MAX_CHECKS
            && self.checks.on(server) < 2 * MAX_CHECKS
            && self.open.has_room(server, 1, limits, identity);
        // While members or reservations are queued, checks must not take the connections that
        // relays wait for.
        let is_within_share =
            self.queue.is_empty() || self.checks.has_room(server, 1, limits, check_share);
        // Members that have failed get only half of the checks, so that they cannot block others.
        let can_retry = self.retry_checks.on(server) < MAX_CHECKS / 2
            && self.retry_checks.has_room(server, 1, limits, |all| check_share(all).div_ceil(2));
        is_server_free && is_within_share && (*failures == 0 || can_retry)
    }
}

impl Schedule {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, entries: BTreeMap::new(), last_id: 0 }
    }

    /// Adds a member or reservation that takes `need` connections while it runs. `need` must not
    /// exceed [`Limits::max_need`].
    pub(crate) fn add(&mut self, server: Server, need: usize, role: Role, now: Duration) -> Id {
        self.last_id += 1;
        // 40,503 / 65,536 is the golden ratio's fraction. Its multiples spread evenly between 0 and
        // 1, for any number of entries.
        let jitter = f64::from((self.last_id as u16).wrapping_mul(40_503)) / 65_536.0;
        self.entries.insert(self.last_id, Entry::new(server, need, role, jitter, now));
        self.last_id
    }

    /// Forgets a member or reservation whose connections are closed.
    pub(crate) fn remove(&mut self, id: Id) {
        self.entries.remove(&id);
    }

    pub(crate) fn entry(&mut self, id: Id) -> &mut Entry {
        self.entries.get_mut(&id).expect("an entry outlives its member's tasks")
    }

    pub(crate) fn count_connections(&self) -> usize {
        self.entries.values().map(Entry::count_connections).sum()
    }

    pub(crate) fn measure_longest_wait(&self, now: Duration) -> Duration {
        let queued = self.entries.values().filter(|entry| entry.phase == Phase::Queued);
        queued.map(|entry| now.saturating_sub(entry.since)).max().unwrap_or_default()
    }

    /// Returns the actions to take now. The members change their phases at once, so the caller must
    /// carry out every action.
    pub(crate) fn decide(&mut self, now: Duration) -> Vec<(Id, Action)> {
        let mut round = self.survey(now);
        self.serve_queue(&mut round, now);
        self.begin_checks(&mut round, now);
        round.actions
    }

    /// Stops idle relays, queues the always-on members whose backoff is over, and counts the
    /// connections and checks in use.
    fn survey(&mut self, now: Duration) -> Round {
        let mut round = Round::default();
        for (&id, entry) in &mut self.entries {
            if entry.phase == Phase::Running && entry.can_sleep(&self.limits, now) {
                entry.begin_stop(now);
                round.actions.push((id, Action::Stop));
            }
            match entry.phase {
                Phase::Inactive if entry.role == Role::OnDemand => {
                    round.unwatched += usize::from(entry.token.is_none());
                    if entry.changed_at.is_some() {
                        round.changed.add(&entry.server, 1);
                    }
                    if entry.changed_at.is_some() || entry.token.is_none() || now >= entry.due_at {
                        round.candidates.push(id);
                    }
                }
                Phase::Inactive if now >= entry.due_at => entry.enter(Phase::Queued, now),
                Phase::Inactive | Phase::Queued => {}
                Phase::Checking => round.count_check(entry, now),
                Phase::Running | Phase::Stopping => {
                    round.open.add(&entry.server, entry.need);
                    round.held.add(&entry.server, entry.need);
                }
            }
            if entry.phase == Phase::Running {
                round.planned.add(&entry.server, entry.need);
                round.waking.add(&entry.server, usize::from(entry.is_waking(now)));
                round.running.push(id);
            } else if entry.phase == Phase::Queued {
                let rank = rank_wait(entry, entry.since, &self.limits);
                round.queue.push((entry.role != Role::Reservation, rank, id));
            }
        }
        round.queue.sort_unstable();
        round
    }

    /// Starts the queued members and reservations that fit the connection limits, in order, and
    /// stops just enough relays to make room for the rest. A full server delays only its own
    /// members.
    fn serve_queue(&mut self, round: &mut Round, now: Duration) {
        let limits = self.limits;
        let mut full = BTreeSet::new();
        for (.., id) in round.queue.clone() {
            let Entry { need, role, ref server, .. } = self.entries[&id];
            let server = Arc::clone(server);
            // A reservation may use all but one of the connections that are kept free for checks,
            // so that it seldom waits until a relay's `turn` is over.
            let can_borrow = role == Role::Reservation
                && round.held.has_room(&server, need + 1, &limits, identity)
                && round.open.has_room(&server, need, &limits, identity);
            if !can_borrow {
                if full.contains(&server) || !self.make_room(round, Some(&server), need, now) {
                    full.insert(server);
                    continue;
                }
                if !self.make_room(round, None, need, now) {
                    return;
                }
            }
            let wakes = usize::from(role == Role::OnDemand);
            let fits = round.waking.on(&server) + wakes <= MAX_WAKING
                && round.held.has_room(&server, need, &limits, relay_share)
                && round.open.has_room(&server, need, &limits, identity);
            // The connections are promised even if the member cannot start yet, so that later
            // members cannot overtake it.
            round.held.add(&server, need);
            round.planned.add(&server, need);
            if fits || can_borrow {
                round.waking.add(&server, wakes);
                round.open.add(&server, need);
                self.entry(id).enter(Phase::Running, now);
                round.actions.push((id, Action::Start));
            }
        }
    }

    /// Stops relays until `need` connections will be free on `server`, or with `None` within the
    /// total limit. Returns `false` if no more relays may be stopped.
    fn make_room(
        &mut self,
        round: &mut Round,
        server: Option<&Server>,
        need: usize,
        now: Duration,
    ) -> bool {
        let limit = server.map_or(self.limits.connections, |_| self.limits.server_connections);
        let count = |planned: &Counts| server.map_or(planned.total, |server| planned.on(server));
        while count(&round.planned) + need > relay_share(limit) {
            let ranks = round.running.iter().filter_map(|id| {
                let entry = &self.entries[id];
                let reason = entry.find_preemption(&self.limits, now)?;
                server.is_none_or(|own| *own == entry.server).then_some((reason, entry.since, *id))
            });
            let Some((.., id)) = ranks.min() else { return false };
            let entry = self.entry(id);
            entry.begin_stop(now);
            round.planned.subtract(&entry.server, entry.need);
            round.actions.push((id, Action::Stop));
        }
        true
    }

    /// Begins the checks that are due, longest overdue first, as far as the limits allow.
    fn begin_checks(&mut self, round: &mut Round, now: Duration) {
        let limits = self.limits;
        let unwatched_interval = multiply(UNWATCHED_INTERVAL_PER_MEMBER, round.unwatched.max(10));
        let mut due = Vec::from_iter(round.candidates.iter().filter_map(|id| {
            let entry = &self.entries[id];
            let at = entry.find_check_time(unwatched_interval);
            (at <= now).then(|| (rank_wait(entry, at, &limits), *id))
        }));
        due.sort_unstable();
        for (_, id) in due {
            let entry = self.entry(id);
            if round.can_check(entry, &limits) {
                let spacing = multiply(SPACING_PER_MEMBER, round.changed.on(&entry.server));
                entry.begin_check(spacing.clamp(MIN_SPACING, MAX_SPACING), now);
                round.count_check(entry, now);
                round.actions.push((id, Action::Check));
            }
        }
    }
}

/// Returns the time by which waiting members are ordered. A member that has failed ranks as if it
/// had begun to wait one `turn` later, so that healthy members go first.
fn rank_wait(entry: &Entry, since: Duration, limits: &Limits) -> Duration {
    if entry.failures > 0 { since + limits.turn } else { since }
}

fn multiply(time: Duration, count: usize) -> Duration {
    time * u32::try_from(count).unwrap_or(u32::MAX)
}
