//! Spaces a sink's calls out while its receiver refuses calls because they exceed its quota.
//!
//! Invariant: a refusal slows the sink down only if refused events are confirmed later. So events
//! that are always refused do not slow down other events.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Calls are counted in periods of this length, because most quotas are stated per second.
const PERIOD: Duration = Duration::from_secs(1);
/// The sink may call this many times as fast as the receiver has accepted, so that it notices a
/// larger quota.
const HEADROOM: f64 = 1.1;
/// The sink may also make this many calls a second more than the receiver has accepted. This
/// matters for a small quota.
const MIN_HEADROOM: f64 = 2.0;
/// The sink is slowed down only after this many refused events were confirmed on a retry within one
/// `PERIOD`.
const MIN_RECOVERED: u32 = 3;
/// After a `PERIOD` in which the receiver's quota did not limit the sink, its rate grows by this
/// factor.
const SPEED_UP: f64 = 1.5;
/// If the quota has not limited the sink for more than this many periods in a row, the sink is no
/// longer slowed down.
const MAX_QUIET_PERIODS: u32 = 2;
/// A call's turn may lie this far in the past, so that timers that fire late do not lower the rate.
const TIMER_SLACK: Duration = Duration::from_millis(10);

/// The pace of one sink's calls in all partitions of this process. Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Quota(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    period: Period,
    /// The calls a second that the receiver accepts, while the sink is slowed down.
    accepted: Option<f64>,
    next_call_at: Duration,
    quiet_periods: u32,
}

#[derive(Debug, Default)]
struct Period {
    began_at: Duration,
    accepted_calls: u32,
    has_refusal: bool,
    /// How many events were confirmed after the receiver had refused them.
    recovered: u32,
}

impl State {
    /// Sets the rate from what the receiver accepted in the current period, and begins the next
    /// period.
    fn end_period(&mut self, now: Duration) {
        let last =
            std::mem::replace(&mut self.period, Period { began_at: now, ..Period::default() });
        let length = now - last.began_at;
        let rate = f64::from(last.accepted_calls) / length.as_secs_f64();
        let is_limited = last.has_refusal && last.recovered > 0;
        self.quiet_periods = if is_limited { 0 } else { self.quiet_periods.saturating_add(1) };
        self.accepted = match self.accepted {
            _ if length >= PERIOD * 2 || self.quiet_periods > MAX_QUIET_PERIODS => None,
            // Use the mean of the old and the new rate. If the receiver counts in fixed windows,
            // one period can overlap two windows and show too high a rate.
            Some(before) if is_limited => Some(before.midpoint(rate)),
            Some(before) => Some(before * SPEED_UP),
            None => (is_limited && last.recovered >= MIN_RECOVERED).then_some(rate),
        };
        if self.accepted.is_none() {
            self.next_call_at = now;
        }
    }
}

impl Quota {
    /// Locks the state, and ends the current period if it is over at `now`.
    fn lock(&self, now: Duration) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now >= state.period.began_at + PERIOD {
            state.end_period(now);
        }
        state
    }

    pub(crate) fn is_slowed(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).accepted.is_some()
    }

    /// Records a call in which events were confirmed. `recovered` of these events had been refused
    /// before.
    pub(crate) fn record_accepted(&self, recovered: u32, now: Duration) {
        let period = &mut self.lock(now).period;
        period.accepted_calls = period.accepted_calls.saturating_add(1);
        period.recovered = period.recovered.saturating_add(recovered);
    }

    /// Records that the receiver refused a call for its quota, without saying how long to wait.
    /// Returns whether the sink is slowed down already.
    pub(crate) fn record_refusal(&self, now: Duration) -> bool {
        let mut state = self.lock(now);
        state.period.has_refusal = true;
        state.accepted.is_some()
    }

    /// Returns when a partition must ask again, or `None` if it may start a call now. `turn` stores
    /// the time that is reserved for the partition's next call.
    pub(crate) fn wait_for_turn(
        &self,
        turn: &mut Option<Duration>,
        now: Duration,
    ) -> Option<Duration> {
        let mut state = self.lock(now);
        let Some(accepted) = state.accepted else {
            *turn = None;
            return None;
        };
        let at = *turn.get_or_insert_with(|| {
            let at = state.next_call_at.max(now.saturating_sub(TIMER_SLACK));
            state.next_call_at =
                at + Duration::from_secs(1).div_f64(accepted * HEADROOM + MIN_HEADROOM);
            at
        });
        (at > now).then(|| at.min(state.period.began_at + PERIOD))
    }
}
