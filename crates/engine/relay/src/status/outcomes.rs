//! How one sink's attempts have ended lately, in all partitions of this relay.
//!
//! Invariant: the record has a fixed greatest size, and a call's confirmed events take each lock
//! once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{ConsumerName, Error, EventId, Timestamp, lock};

/// Recent attempts are counted in this many steps of [`STEP_SECONDS`], which make a minute.
const STEPS: u64 = 6;
const STEP_SECONDS: u64 = 10;
/// A sink is blocked if it confirms nothing for this long while its events fail or pile up.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);
/// How many deliveries are kept for each sink. Each takes 32 bytes.
const MAX_DELIVERIES: usize = 8_192;

/// From this many events that fail with no confirmation between them, the sink is the likely cause.
/// Two are enough for a sink that has never confirmed an event.
const SEVERAL: usize = 3;
/// How long refusals are only retried, while relays compare their results. That takes about five of
/// their rounds, and this leaves time for twice as many.
const COMPARE_FOR: Duration = Duration::from_secs(40);
/// After this long without a failure, the relays have stopped comparing, and need their time again.
const COMPARISON_TTL: Duration = Duration::from_secs(60);

/// An event that a sink has confirmed to this relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecentDelivery {
    /// The event's id.
    pub event_id: EventId,
    /// When the confirmation came, by the relay's clock.
    pub at: Timestamp,
    /// The attempts that the relay has counted for the event, including the last one.
    pub attempts: u32,
}

/// One sink's latest deliveries, oldest first.
type Deliveries = Arc<Mutex<VecDeque<RecentDelivery>>>;

/// The latest deliveries of each sink. Clones share the record, so it can outlive a relay.
#[derive(Debug, Clone, Default)]
pub struct DeliveryLog(Arc<Mutex<BTreeMap<ConsumerName, Deliveries>>>);

impl DeliveryLog {
    /// Keeps only the newest `keep` deliveries of each sink, and frees the memory of the others.
    pub fn shrink(&self, keep: usize) {
        for deliveries in lock(&self.0).values() {
            let mut deliveries = lock(deliveries);
            let excess = deliveries.len().saturating_sub(keep);
            deliveries.drain(..excess);
            deliveries.shrink_to_fit();
        }
    }
}

/// The attempts of one sink at this relay.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttemptCounts {
    /// Attempts since the relay's start that failed with an error that no retry can cure.
    pub refusals: u64,
    /// Attempts since the relay's start that failed with an error that is worth a retry.
    pub retries: u64,
    /// The attempts of the last minute. If the latest attempt failed, the minute ends with that
    /// attempt, because a sink does not recover by getting no events.
    pub recent: u64,
    /// How many of the recent attempts failed.
    pub recent_failures: u64,
    /// Whether events have failed or piled up behind parked keys, and none was confirmed since.
    pub is_blocked: bool,
    /// Whether so many new events have failed since the last confirmation that the sink, and not
    /// the events, is the likely cause.
    pub is_sink_suspect: bool,
    /// Whether the sink has confirmed an event with its current settings.
    pub is_proven: bool,
}

#[derive(Default)]
struct Step {
    number: u64,
    attempts: u64,
    failures: u64,
}

#[derive(Default)]
struct Outcomes {
    refusals: u64,
    retries: u64,
    /// The steps that had attempts, oldest first.
    steps: VecDeque<Step>,
    has_latest_failed: bool,
    /// Since the last confirmation: when an event first failed or had to wait behind a parked one,
    /// and how often that has happened.
    setbacks: Option<(Duration, u64)>,
    /// When the sink last confirmed an event, here or to another relay.
    confirmed_at: Option<Duration>,
    is_proven: bool,
    /// Up to [`SEVERAL`] events whose first failure came after the last confirmation.
    failing: Vec<Option<EventId>>,
    /// Until when a refusal is only retried.
    doubts_until: Duration,
    failed_at: Duration,
}

impl Outcomes {
    fn begin_doubt(&mut self, now: Duration) {
        let is_single = self.is_proven && self.failing.len() <= 1;
        self.doubts_until = if is_single { now } else { now + COMPARE_FOR };
    }

    fn add_attempts(&mut self, attempts: u64, failures: u64, now: Duration) {
        let number = now.as_secs() / STEP_SECONDS;
        while self.steps.pop_front_if(|first| first.number + STEPS <= number).is_some() {}
        // Partitions read the clock before they take the lock, so `now` may be slightly old.
        let current = self.steps.pop_back_if(|last| last.number >= number);
        let mut step = current.unwrap_or(Step { number, ..Step::default() });
        step.attempts += attempts;
        step.failures += failures;
        self.steps.push_back(step);
        self.has_latest_failed = failures > 0;
    }
}

/// One sink's recent outcomes. Clones share the record. Each `now` is from `Clock::elapsed`.
#[derive(Clone)]
pub(crate) struct RecentOutcomes(Arc<Mutex<Outcomes>>, Deliveries);

impl RecentOutcomes {
    pub(super) fn new(log: &DeliveryLog, sink: &ConsumerName) -> Self {
        Self(Arc::default(), Arc::clone(lock(&log.0).entry(sink.clone()).or_default()))
    }

    /// Records the events that one call has confirmed.
    pub(crate) fn record_confirmed(&self, events: &[RecentDelivery], now: Duration) {
        let mut outcomes = lock(&self.0);
        outcomes.add_attempts(events.len() as u64, 0, now);
        outcomes.setbacks = None;
        outcomes.confirmed_at = Some(now);
        outcomes.is_proven = true;
        outcomes.failing.clear();
        let mut deliveries = lock(&self.1);
        let newest = &events[events.len().saturating_sub(MAX_DELIVERIES)..];
        let excess = (deliveries.len() + newest.len()).saturating_sub(MAX_DELIVERIES);
        deliveries.drain(..excess);
        deliveries.extend(newest);
    }

    /// Returns the latest delivery of an event. There is no index, because only people ask.
    pub(super) fn find_delivery(&self, id: EventId) -> Option<RecentDelivery> {
        lock(&self.1).iter().rfind(|one| one.event_id == id).copied()
    }

    /// Records that an event has failed, or has to wait behind a parked one.
    pub(crate) fn record_setback(&self, now: Duration) {
        lock(&self.0).setbacks.get_or_insert((now, 0)).1 += 1;
    }

    /// Records that the sink has confirmed an event to another relay.
    pub(super) fn record_confirmed_elsewhere(&self, now: Duration) {
        lock(&self.0).confirmed_at = Some(now);
    }

    /// Returns whether the sink has confirmed an event after `time`, here or to another relay.
    pub(crate) fn has_confirmed_after(&self, time: Duration) -> bool {
        lock(&self.0).confirmed_at > Some(time)
    }

    /// Forgets what the sink has shown, because it gets new settings.
    pub(super) fn forget_proof(&self) {
        let mut outcomes = lock(&self.0);
        outcomes.is_proven = false;
        outcomes.failing.clear();
    }

    /// Records that the sink has not taken an event which had not failed before.
    pub(crate) fn record_new_failure(&self, id: Option<EventId>, now: Duration) {
        let mut outcomes = lock(&self.0);
        let is_added = outcomes.failing.len() < SEVERAL && !outcomes.failing.contains(&id);
        if is_added {
            outcomes.failing.push(id);
        }
        if is_added || now >= outcomes.failed_at + COMPARISON_TTL {
            outcomes.begin_doubt(now);
        }
    }

    pub(super) fn has_several_failing(&self) -> bool {
        lock(&self.0).failing.len() > 1
    }

    /// Returns whether a refusal may be this relay's fault, and the relays need more time to tell.
    pub(crate) fn is_refusal_doubtful(&self, now: Duration) -> bool {
        now < lock(&self.0).doubts_until
    }

    pub(crate) fn record_failure(&self, error: &Error, now: Duration) {
        self.record_setback(now);
        let mut outcomes = lock(&self.0);
        outcomes.failed_at = now;
        outcomes.retries += u64::from(error.is_retryable());
        outcomes.refusals += u64::from(!error.is_retryable());
        outcomes.add_attempts(1, 1, now);
    }

    pub(super) fn count(&self, now: Duration) -> AttemptCounts {
        let outcomes = lock(&self.0);
        let number = now.as_secs() / STEP_SECONDS;
        let is_recent = |step: &&Step| outcomes.has_latest_failed || step.number + STEPS > number;
        let recent = || outcomes.steps.iter().filter(is_recent);
        AttemptCounts {
            refusals: outcomes.refusals,
            retries: outcomes.retries,
            recent: recent().map(|step| step.attempts).sum(),
            recent_failures: recent().map(|step| step.failures).sum(),
            is_blocked: matches!(outcomes.setbacks, Some((at, 2..)) if now >= at + BLOCKED_AFTER),
            is_sink_suspect: outcomes.failing.len() + usize::from(!outcomes.is_proven) >= SEVERAL,
            is_proven: outcomes.is_proven,
        }
    }
}
