//! Tracks a sink's outage for one pipeline, and decides whether an event or the sink is to blame
//! for a failure.
//!
//! Nothing here does I/O or reads a clock.
//!
//! Invariant: an event is blamed only if the sink has confirmed another event since the failing
//! event was first sent. So no event is moved to the dead letters to make room during an outage,
//! however few keys fail and whatever dead letters exist.

use std::time::Duration;

use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::{Capabilities, RetryPolicy};
use tokio_util::sync::CancellationToken;

use crate::flow::circuit::CircuitBreaker;
use crate::flow::outage::{OUTAGE_ONSET, SharedOutage};
use crate::lanes::{Blame, LaneAttempts};

/// Calls that were in flight when a sink went down may still succeed. More confirmations than this
/// show that the sink is up, however many events its limits allow in flight.
const MAX_ONSET_RECORDS: usize = WINDOW_RECORDS / 16;

#[derive(Debug)]
pub(super) struct OutageState {
    /// The circuit breaker of this partition.
    pub(super) circuit: CircuitBreaker,
    /// The outage state that all partitions of the sink share.
    pub(super) shared: SharedOutage,
    /// A token that exists while the sink is down in all partitions. It is cancelled when the sink
    /// recovers.
    end: Option<CancellationToken>,
    /// When this partition's next probe (a call that tests the sink) is due, if a time is reserved
    /// for it.
    pub(super) probe_at: Option<Duration>,
    /// Whether a probe was due but had to wait for the rate limit.
    is_probe_delayed: bool,
}

impl OutageState {
    pub(super) fn new(shared: SharedOutage) -> Self {
        let circuit = CircuitBreaker::default();
        Self { circuit, shared, end: None, probe_at: None, is_probe_delayed: false }
    }

    /// Updates this partition's view of the shared outage. Returns true once, after any partition
    /// has seen the sink recover.
    pub(super) fn follow(&mut self, now: Duration) -> bool {
        let has_ended = self.end.take_if(|end| end.is_cancelled()).is_some();
        if has_ended {
            // Test the sink at once, because only this partition's own success closes its circuit.
            self.probe_at = Some(now);
        }
        if self.end.is_none() {
            self.end = self.shared.watch_end(now);
        }
        has_ended
    }

    /// Returns whether the sink was down in all partitions at the last [`Self::follow`].
    pub(super) fn is_sink_down(&self) -> bool {
        self.end.is_some()
    }

    /// Returns whether this partition's circuit is open or the sink is down in all partitions.
    pub(super) fn is_failing(&self) -> bool {
        self.circuit.is_open() || self.is_sink_down()
    }

    /// Waits until the sink recovers from a shared outage; never returns if there is none.
    /// Cancel-safe.
    pub(super) async fn wait_for_end(&self) {
        match &self.end {
            Some(end) => end.cancelled().await,
            None => std::future::pending().await,
        }
    }

    /// Returns whether a call that tests the sink is due, and if so, clears its reserved time.
    pub(super) fn take_probe(&mut self, now: Duration) -> bool {
        let was_delayed = std::mem::take(&mut self.is_probe_delayed);
        self.probe_at.take_if(|at| *at <= now).is_some() || was_delayed
    }

    /// Makes the call that tests the sink due again, after the rate limit kept it from being sent.
    pub(super) fn delay_probe(&mut self) {
        self.is_probe_delayed = true;
    }

    /// Reserves a time at which this partition tests the sink next, if the sink is down and no time
    /// is reserved yet.
    pub(super) fn reserve_probe(&mut self, policy: &RetryPolicy, now: Duration) {
        if self.is_sink_down() && self.probe_at.is_none() {
            self.probe_at = self.shared.reserve_probe(policy, now);
        }
    }

    /// Updates the [`Blame`] of an event that has just failed: how certain it is that the event is
    /// the cause, and not an outage.
    pub(super) fn assign_blame(&self, tries: &mut LaneAttempts, now: Duration) {
        if tries.all == 0 {
            tries.first_failed_at = now;
        }
        let onset_end = tries.first_failed_at + OUTAGE_ONSET;
        let is_overtaken = self.circuit.successes() > tries.successes_at_send;
        let blame = if self.shared.confirmed_at() > onset_end {
            Blame::Certain
        } else if is_overtaken && now >= onset_end && !self.circuit.is_open() {
            Blame::Likely
        } else {
            Blame::Unknown
        };
        tries.blame = tries.blame.max(blame);
    }

    /// Returns whether an event in backoff fails because of its own problem, with at least the
    /// certainty `least`. Its next attempt may be far off, so it is also enough that the sink has
    /// confirmed many other events since this event was first sent.
    pub(super) fn is_to_blame(
        &self,
        tries: &LaneAttempts,
        least: Blame,
        limits: &Capabilities,
    ) -> bool {
        let in_flight = limits.max_in_flight.saturating_mul(limits.max_batch_records);
        let confirmed = self.circuit.successes() - tries.successes_at_send;
        let is_overtaken = confirmed > in_flight.min(MAX_ONSET_RECORDS) as u64;
        (tries.blame >= least || is_overtaken) && !tries.is_excused()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(100 + seconds)
    }

    /// Returns two partitions of a sink that failed at second 0, in their state at second 2.
    fn start_outage() -> [OutageState; 2] {
        let shared = SharedOutage::default();
        shared.record_failure(at(0));
        [shared.clone(), shared].map(|shared| {
            let mut state = OutageState::new(shared);
            assert!(!state.follow(at(1)) && !state.is_sink_down());
            assert!(!state.follow(at(2)) && state.is_sink_down());
            state
        })
    }

    /// Returns the blame of an event that fails at 0 and again at 5.
    fn fail_twice(between: impl FnOnce(&mut OutageState)) -> Blame {
        let mut state = OutageState::new(SharedOutage::default());
        let mut tries = LaneAttempts::default();
        state.assign_blame(&mut tries, at(0));
        tries.all = 1;
        between(&mut state);
        state.assign_blame(&mut tries, at(5));
        tries.blame
    }

    #[test]
    fn partitions_take_turns_to_probe_and_hold_one_turn_each() {
        let policy = RetryPolicy::default();
        let [mut first, mut second] = start_outage();
        first.reserve_probe(&policy, at(2));
        first.reserve_probe(&policy, at(2));
        second.reserve_probe(&policy, at(2));
        assert_eq!([first.probe_at, second.probe_at], [Some(at(2)), Some(at(3))]);
        assert!(first.take_probe(at(2)) && !first.take_probe(at(2)));
        assert!(!second.take_probe(at(2)));
    }

    #[test]
    fn a_success_in_one_partition_wakes_the_other_and_lets_it_probe_at_once() {
        let [first, mut second] = start_outage();
        assert!(second.wait_for_end().now_or_never().is_none());
        first.shared.record_success(at(9));
        assert!(second.wait_for_end().now_or_never().is_some());
        assert!(second.follow(at(9)) && !second.is_sink_down());
        assert!(second.take_probe(at(9)));
        assert!(!second.follow(at(9)), "it is reported once");
    }

    #[test]
    fn an_event_is_blamed_only_as_far_as_others_were_confirmed() {
        assert_eq!(fail_twice(|_| {}), Blame::Unknown);
        let in_onset = |state: &mut OutageState| {
            state.circuit.record_success(1, at(0));
            state.shared.record_success(at(0));
        };
        assert_eq!(fail_twice(in_onset), Blame::Likely);
        assert_eq!(fail_twice(|state| state.shared.record_success(at(3))), Blame::Certain);
    }
}
