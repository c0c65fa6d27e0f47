//! Detects events that the store counts as pending and that never reach the relay.
//!
//! Invariant: a stall is measured only from one count of pending events to a later count. So a
//! count that is late or missing raises no alarm.

use std::time::Duration;

/// A series of counts of one sink's pending events in one partition, during which the relay made no
/// progress.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Backlog {
    /// The number of pending events at the last count.
    pending: u64,
    /// How many events the relay had confirmed, parked or filtered at the last count.
    finished: u64,
    first_at: Duration,
    last_at: Duration,
}

impl Backlog {
    /// Adds a count of pending events. Any progress starts a new series.
    pub(crate) fn record(&mut self, pending: u64, finished: u64, now: Duration) {
        let is_stuck = (1..=pending).contains(&self.pending) && finished == self.finished;
        let first_at = if is_stuck { self.first_at } else { now };
        *self = Self { pending, finished, first_at, last_at: now };
    }

    /// Returns how long events have been pending without progress, or zero if the relay has
    /// confirmed, parked or filtered events after the last count. The time is rounded up to
    /// seconds, so that jitter between counts does not delay an alarm until the next count.
    pub(crate) fn measure_stall(&self, finished: u64) -> Duration {
        if finished != self.finished {
            return Duration::ZERO;
        }
        let length = self.last_at.saturating_sub(self.first_at);
        Duration::from_secs(length.as_secs() + u64::from(length.subsec_nanos() > 0))
    }
}
