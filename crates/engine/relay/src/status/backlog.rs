//! Detects events that the store counts as pending and that never reach the relay.
//!
//! What lives here: comparing one count with the ones before it. What does not: asking the store.
//! Invariant: only counts prove a stall, so a count that is late or missing raises no alarm.

use std::time::Duration;

/// A series of counts of one sink and partition, during which nothing moved.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Backlog {
    /// The last count.
    pending: u64,
    /// The events that the relay had confirmed or parked at that count.
    finished: u64,
    first_at: Duration,
    last_at: Duration,
}

impl Backlog {
    /// Adds a count. Any progress starts a new series.
    pub(crate) fn record(&mut self, pending: u64, finished: u64, now: Duration) {
        let is_stuck = (1..=pending).contains(&self.pending) && finished == self.finished;
        let first_at = if is_stuck { self.first_at } else { now };
        *self = Self { pending, finished, first_at, last_at: now };
    }

    /// Returns the length of the series, or zero if events were finished since. It is rounded up to
    /// seconds, so that jitter between counts does not delay an alarm by a whole count.
    pub(crate) fn measure_stall(&self, finished: u64) -> Duration {
        if finished != self.finished {
            return Duration::ZERO;
        }
        let length = self.last_at.saturating_sub(self.first_at);
        Duration::from_secs(length.as_secs() + u64::from(length.subsec_nanos() > 0))
    }
}
