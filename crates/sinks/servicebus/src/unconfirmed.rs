//! Tracks events that the service may or may not have stored. Warns when they stay unconfirmed
//! beyond its duplicate detection window, because a retry can then deliver them twice.
//!
//! Invariant: an event is listed from its first send with an unknown outcome until it is confirmed.
//! The list and each log line have a size limit, and a log line says how many events it leaves out.
//!
//! The list is kept in memory, so it lacks the events that were sent before a restart.
//!
//! # Metrics
//!
//! - `postrider_servicebus_unknown_events{entity}`: events sent to Service Bus without a known
//!   outcome, and not confirmed since
//! - `postrider_servicebus_beyond_window_total{entity}`: events with an unknown outcome that were
//!   confirmed only after the window of duplicate detection: receivers may have them twice

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metrics::{counter, gauge};
use postrider_core::{Clock, EventId, Record};

/// The service's default duplicate detection window.
const SERVICE_DEFAULT: Duration = Duration::from_secs(600);
/// The most unconfirmed events that are tracked. Together they take about half a megabyte.
const MAX_LISTED: usize = 10_000;
/// The most event ids that one warning shows.
const MAX_SHOWN: usize = 20;
/// The shortest time between two warnings that the duplicate detection window of unconfirmed events
/// is about to end.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// When the list of unconfirmed events is full, it forgets events of this age, which is twice the
/// longest duplicate detection window. An event that another relay has delivered is never confirmed
/// here, and would otherwise stay forever.
const FORGET_AFTER: Duration = Duration::from_secs(14 * 86_400);

/// The events that were sent without a known outcome, and when each was first sent.
pub(crate) struct UnconfirmedEvents {
    entity: String,
    /// The `route` label of the metrics, in a process with several routes.
    pub(crate) route: Option<String>,
    /// Whether the sink belongs to a fleet's member. All members add to one series of each metric,
    /// with `entity="*"`.
    pub(crate) is_member: bool,
    window: Duration,
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    listed: HashMap<EventId, UnconfirmedEvent>,
    /// How many unconfirmed events did not fit into `listed` since the last warning about late
    /// confirmations.
    unlisted: u64,
    /// When to check next for events whose duplicate detection window ends soon, as a value of
    /// `Clock::elapsed`.
    check_at: Option<Duration>,
    /// Events that were confirmed only after the duplicate detection window, and are not logged
    /// yet.
    late: IdSample,
    /// The length of `listed` that was last reported to the gauge
    /// `postrider_servicebus_unknown_events`.
    exported: usize,
}

#[derive(Clone, Copy)]
struct UnconfirmedEvent {
    /// When the event was first sent with an unknown outcome, as a value of `Clock::elapsed`.
    since: Duration,
    /// Whether the sink has warned that the event's duplicate detection window is about to end.
    warned: bool,
}

/// The events that one warning is about: their number, and the first `MAX_SHOWN` of their ids.
#[derive(Default)]
struct IdSample {
    shown: Vec<EventId>,
    count: u64,
}

impl IdSample {
    fn push(&mut self, id: EventId) {
        if self.shown.len() < MAX_SHOWN {
            self.shown.push(id);
        }
        self.count += 1;
    }

    fn format_ids(&self) -> String {
        self.shown.iter().map(EventId::to_string).collect::<Vec<_>>().join(", ")
    }

    fn count_omitted(&self, unlisted: u64) -> u64 {
        self.count - self.shown.len() as u64 + unlisted
    }
}

/// Stands for the events of one transfer in flight. If it is dropped before their outcome is known,
/// the events are added to `UnconfirmedEvents`.
pub(crate) struct InFlightGuard<'a> {
    unconfirmed: &'a UnconfirmedEvents,
    records: &'a [&'a Record],
    since: Duration,
    is_outcome_known: bool,
}

impl Drop for UnconfirmedEvents {
    fn drop(&mut self) {
        if self.is_member {
            self.export(&mut self.lock(), 0);
        }
    }
}

impl UnconfirmedEvents {
    /// Creates the tracker for a queue or topic. `window` is its duplicate detection window; `None`
    /// means the service's default.
    pub(crate) fn new(entity: &str, window: Option<Duration>, clock: Arc<dyn Clock>) -> Self {
        let window = window.unwrap_or(SERVICE_DEFAULT);
        Self {
            entity: entity.to_owned(),
            route: None,
            is_member: false,
            window,
            clock,
            state: Mutex::default(),
        }
    }

    /// Returns a guard that lists the events as unconfirmed unless it is given their outcome. Call
    /// it before they are sent.
    pub(crate) fn track<'a>(&'a self, records: &'a [&'a Record]) -> InFlightGuard<'a> {
        let since = self.clock.elapsed();
        InFlightGuard { unconfirmed: self, records, since, is_outcome_known: false }
    }

    fn list_labels(&self) -> Vec<(&'static str, String)> {
        let route = self.route.clone().map(|route| ("route", route));
        let entity = if self.is_member { "*" } else { &self.entity };
        [("entity", entity.to_owned())].into_iter().chain(route).collect()
    }

    fn export(&self, state: &mut State, count: usize) {
        let before = std::mem::replace(&mut state.exported, count);
        if count != before {
            let gauge = gauge!("postrider_servicebus_unknown_events", &self.list_labels());
            if self.is_member {
                gauge.increment(count as f64 - before as f64);
            } else {
                gauge.set(count as f64);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the age at which an event is close to the end of the duplicate detection window.
    fn warning_age(&self) -> Duration {
        self.window / 5 * 4
    }

    fn list(&self, records: &[&Record], since: Duration) {
        let mut state = self.lock();
        if state.listed.len() + records.len() > MAX_LISTED {
            state.listed.retain(|_, entry| since.saturating_sub(entry.since) < FORGET_AFTER);
        }
        for record in records {
            let id = record.event.id();
            if state.listed.len() < MAX_LISTED || state.listed.contains_key(&id) {
                state.listed.entry(id).or_insert(UnconfirmedEvent { since, warned: false });
            } else {
                state.unlisted += 1;
            }
        }
        let check_at = since + self.warning_age();
        state.check_at = Some(state.check_at.map_or(check_at, |at| at.min(check_at)));
    }

    fn confirm(&self, records: &[&Record]) {
        let mut state = self.lock();
        if state.listed.is_empty() {
            return;
        }
        let now = self.clock.elapsed();
        for record in records {
            let id = record.event.id();
            let Some(entry) = state.listed.remove(&id) else { continue };
            if now.saturating_sub(entry.since) >= self.window {
                state.late.push(id);
            }
        }
    }

    /// Updates the metrics, and warns of events that are near or past the end of their duplicate
    /// detection window. Call it after each `publish`.
    pub(crate) fn report(&self) {
        let now = self.clock.elapsed();
        let mut state = self.lock();
        let count = state.listed.len();
        self.export(&mut state, count);
        if state.listed.is_empty() {
            state.check_at = None;
        }
        if state.check_at.is_some_and(|at| at <= now) {
            self.report_expiring(&mut state, now);
        }
        if state.late.count > 0 {
            self.report_expired(&mut state);
        }
    }

    /// Warns of unconfirmed events whose duplicate detection window ends soon or has ended.
    fn report_expiring(&self, state: &mut State, now: Duration) {
        let mut near = IdSample::default();
        let mut next = None;
        let soon = self.warning_age();
        let mut oldest = now;
        for (id, entry) in &mut state.listed {
            if entry.warned {
                continue;
            }
            if entry.since + soon > now {
                next = Some(next.map_or(entry.since, |at: Duration| at.min(entry.since)));
                continue;
            }
            entry.warned = true;
            oldest = oldest.min(entry.since);
            near.push(*id);
        }
        state.check_at = next.map(|since: Duration| (since + soon).max(now + WARN_INTERVAL));
        if near.count == 0 {
            return;
        }
        tracing::warn!(
            event = "servicebus_window_ending",
            entity = self.entity, events = near.count, sent_ago = ?now.saturating_sub(oldest),
            window = ?self.window, ids = near.format_ids(),
            more = near.count_omitted(state.unlisted),
            "events were sent but not confirmed; receivers may get them twice if they are sent \
             again after the duplicate detection window"
        );
    }

    fn report_expired(&self, state: &mut State) {
        let late = std::mem::take(&mut state.late);
        let unlisted = std::mem::take(&mut state.unlisted);
        counter!("postrider_servicebus_beyond_window_total", &self.list_labels())
            .increment(late.count);
        tracing::warn!(
            event = "servicebus_window_exceeded",
            entity = self.entity, events = late.count, window = ?self.window,
            ids = late.format_ids(), more = late.count_omitted(unlisted),
            "events were sent again after the duplicate detection window; receivers may have \
             received them twice"
        );
    }
}

impl InFlightGuard<'_> {
    /// Records that the service accepted the events.
    pub(crate) fn mark_confirmed(mut self) {
        self.is_outcome_known = true;
        self.unconfirmed.confirm(self.records);
    }

    /// Records that the service did not accept the events in this attempt.
    pub(crate) fn mark_refused(mut self) {
        self.is_outcome_known = true;
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        if !self.is_outcome_known {
            self.unconfirmed.list(self.records, self.since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::tests::record;
    use postrider_core::Timestamp;

    struct ManualClock(Mutex<Duration>);

    #[async_trait::async_trait]
    impl Clock for ManualClock {
        fn now(&self) -> Timestamp {
            Timestamp::default()
        }
        fn elapsed(&self) -> Duration {
            *self.0.lock().expect("not poisoned")
        }
        async fn sleep(&self, _: Duration) {}
    }

    fn minutes(minutes: u64) -> Duration {
        Duration::from_secs(60 * minutes)
    }

    fn new_tracker(window: Option<Duration>) -> (UnconfirmedEvents, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock(Mutex::default()));
        (UnconfirmedEvents::new("orders", window, clock.clone()), clock)
    }

    fn counts(unconfirmed: &UnconfirmedEvents) -> (usize, u64) {
        let state = unconfirmed.lock();
        (state.listed.len(), state.unlisted)
    }

    fn set_time(clock: &ManualClock, now: Duration) {
        *clock.0.lock().expect("not poisoned") = now;
    }

    #[test]
    fn without_a_window_it_is_the_services_own() {
        assert_eq!(new_tracker(None).0.window, minutes(10));
        assert_eq!(new_tracker(Some(minutes(1))).0.window, minutes(1));
    }

    #[test]
    fn the_first_time_counts_until_it_is_confirmed() {
        let (unconfirmed, clock) = new_tracker(None);
        let one = record(1, "k", Vec::new());
        drop(unconfirmed.track(&[&one]));
        set_time(&clock, minutes(6));
        drop(unconfirmed.track(&[&one]));
        unconfirmed.track(&[&one]).mark_refused();
        set_time(&clock, minutes(10));
        unconfirmed.track(&[&one]).mark_confirmed();
        assert_eq!(unconfirmed.lock().late.count, 1);
        unconfirmed.report();
        assert_eq!(unconfirmed.lock().late.count, 0);
        // Neither counts as late: an event that is confirmed within the window, or one that was
        // never listed.
        drop(unconfirmed.track(&[&one]));
        set_time(&clock, minutes(20) - Duration::from_millis(1));
        unconfirmed.track(&[&one]).mark_confirmed();
        set_time(&clock, minutes(40));
        unconfirmed.track(&[&one]).mark_confirmed();
        let state = unconfirmed.lock();
        assert_eq!((state.late.count, state.listed.len()), (0, 0));
    }

    #[test]
    fn the_list_is_bounded_and_counts_the_rest() {
        let (unconfirmed, clock) = new_tracker(None);
        let many: Vec<Record> = (0..10_050).map(|n| record(n, "k", Vec::new())).collect();
        let many: Vec<&Record> = many.iter().collect();
        drop(unconfirmed.track(&many));
        assert_eq!(counts(&unconfirmed), (10_000, 50));
        set_time(&clock, minutes(11));
        unconfirmed.track(&many).mark_confirmed();
        let state = unconfirmed.lock();
        assert_eq!((state.late.count, state.late.shown.len()), (10_000, MAX_SHOWN));
        assert_eq!(state.late.count_omitted(state.unlisted), 10_030);
    }

    #[test]
    fn what_nobody_confirms_here_is_forgotten_once_there_is_no_room() {
        let (unconfirmed, clock) = new_tracker(None);
        let old: Vec<Record> = (0..10_000).map(|n| record(n, "k", Vec::new())).collect();
        drop(unconfirmed.track(&old.iter().collect::<Vec<_>>()));
        set_time(&clock, FORGET_AFTER);
        drop(unconfirmed.track(&[&record(20_000, "k", Vec::new())]));
        assert_eq!(counts(&unconfirmed), (1, 0));
    }

    #[test]
    fn the_end_of_a_window_is_reported_once_for_each_event() {
        let (unconfirmed, clock) = new_tracker(None);
        let warned = |unconfirmed: &UnconfirmedEvents| {
            unconfirmed.report();
            unconfirmed.lock().listed.values().filter(|entry| entry.warned).count()
        };
        drop(unconfirmed.track(&[&record(1, "k", Vec::new())]));
        set_time(&clock, minutes(8) - Duration::from_millis(1));
        assert_eq!(warned(&unconfirmed), 0);
        drop(unconfirmed.track(&[&record(2, "k", Vec::new())]));
        set_time(&clock, minutes(8));
        assert_eq!(warned(&unconfirmed), 1);
        let later = minutes(16) - Duration::from_millis(1);
        assert_eq!(unconfirmed.lock().check_at, Some(later));
        set_time(&clock, later);
        assert_eq!(warned(&unconfirmed), 2);
        assert_eq!(unconfirmed.lock().check_at, None);
    }

    #[test]
    fn only_a_named_route_is_a_label() {
        let (mut unconfirmed, _) = new_tracker(None);
        assert_eq!(unconfirmed.list_labels(), [("entity", "orders".into())]);
        unconfirmed.route = Some("eu".into());
        assert_eq!(unconfirmed.list_labels()[1..], [("route", "eu".into())]);
    }
}
