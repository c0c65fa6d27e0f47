//! Decides which members are looked at, run and stopped. It does no I/O and reads no clock.
//!
//! Invariant: connections stay within the limits. A member gets all of its connections at once and
//! holds none while it waits, so there is no deadlock. Those that wait are served in order.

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

/// Looks at one server at a time. Those that hang count only towards twice this number.
const MAX_CHECKS: usize = 8;
const CHECK_HANGS_AFTER: Duration = Duration::from_secs(1);
/// A wake costs its server about 0.2 s of processor time. Many at once would let leases expire.
const MAX_WAKING: usize = 4;
/// Writes to other tables cause about twenty looks a second at a server.
const SPACING_PER_MEMBER: Duration = Duration::from_millis(50);
const MIN_SPACING: Duration = Duration::from_millis(500);
/// Below the 10 s by which PostgreSQL's statistics can be late, so it adds nothing to that bound.
const MAX_SPACING: Duration = Duration::from_secs(8);
/// Members without a mark share ten looks a second.
const UNWATCHED_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(100);

/// Names an entry. It is never used again.
pub(crate) type Id = u64;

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

/// What one pass over the entries finds, and what is decided from it.
#[derive(Default)]
struct Round {
    /// Connections that may be open now.
    open: Counts,
    /// Those of relays and guests, and of waiting members that are next.
    held: Counts,
    /// The same without relays that are stopping.
    planned: Counts,
    waking: Counts,
    checks: Counts,
    recent_checks: Counts,
    retry_checks: Counts,
    /// Sleepers whose mark has changed.
    changed: Counts,
    unwatched: usize,
    /// Sleepers that may need a look.
    candidates: Vec<Id>,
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

    fn can_check(&self, Entry { server, failures, .. }: &Entry, limits: &Limits) -> bool {
        let half = |limit| check_share(limit).div_ceil(2);
        self.recent_checks.on(server) < MAX_CHECKS
            && self.checks.on(server) < 2 * MAX_CHECKS
            && self.open.has_room(server, 1, limits, identity)
            && (self.queue.is_empty() || self.checks.has_room(server, 1, limits, check_share))
            && (*failures == 0
                || (self.retry_checks.on(server) < MAX_CHECKS / 2
                    && self.retry_checks.has_room(server, 1, limits, half)))
    }
}

impl Schedule {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, entries: BTreeMap::new(), last_id: 0 }
    }

    /// `need` must be within [`Limits::max_need`].
    pub(crate) fn add(&mut self, server: Server, need: usize, role: Role, now: Duration) -> Id {
        self.last_id += 1;
        // Multiples of the golden ratio lie evenly, however many there are.
        let jitter = f64::from((self.last_id as u16).wrapping_mul(40_503)) / 65_536.0;
        self.entries.insert(self.last_id, Entry::new(server, need, role, jitter, now));
        self.last_id
    }

    /// Forgets an entry whose connections are closed.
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

    /// Returns what to do now, and counts it as begun.
    pub(crate) fn decide(&mut self, now: Duration) -> Vec<(Id, Action)> {
        let mut round = self.survey(now);
        self.serve_queue(&mut round, now);
        self.begin_checks(&mut round, now);
        round.actions
    }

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

    /// Starts those that fit, and stops just enough relays for the others. A full server holds up
    /// only its own members.
    fn serve_queue(&mut self, round: &mut Round, now: Duration) {
        let limits = self.limits;
        let mut full = BTreeSet::new();
        for (.., id) in round.queue.clone() {
            let Entry { need, role, ref server, .. } = self.entries[&id];
            let server = Arc::clone(server);
            // A guest may borrow from the looks, so that it seldom waits for the end of a turn.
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

    /// Returns whether `need` will fit on `server`, or in all, once the stopping relays have ended.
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

    fn begin_checks(&mut self, round: &mut Round, now: Duration) {
        let limits = self.limits;
        let unwatched_interval = multiply(UNWATCHED_INTERVAL_PER_MEMBER, round.unwatched.max(10));
        let mut due = Vec::from_iter(round.candidates.iter().filter_map(|id| {
            let entry = &self.entries[id];
            let changed = entry.changed_at.map(|at| at.max(entry.throttled_until));
            let unwatched = entry.token.is_none().then(|| entry.since + unwatched_interval);
            let early = changed.or(unwatched).filter(|_| entry.failures == 0);
            let at = early.map_or(entry.due_at, |early| early.min(entry.due_at));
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

/// A member that has failed lets others pass for one turn.
fn rank_wait(entry: &Entry, since: Duration, limits: &Limits) -> Duration {
    if entry.failures > 0 { since + limits.turn } else { since }
}

fn multiply(time: Duration, count: usize) -> Duration {
    time * u32::try_from(count).unwrap_or(u32::MAX)
}
