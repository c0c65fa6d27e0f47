//! Spaces checkpoints out while their writes grow slow.
//!
//! During a long transaction, PostgreSQL keeps every version of a checkpoint's row, and each write
//! has to pass all these versions. So frequent writes make the next writes slower.
//!
//! Invariant: only a lasting slowdown lengthens the interval. A distant database or a few slow
//! writes do not.

use std::time::Duration;

/// This many writes must all be slow before the interval between checkpoints grows.
const SAMPLE_WRITES: u32 = 64;
/// The interval between checkpoints is this many times the slowdown of a write: 200 ms if each
/// write takes 2 ms longer than the fastest. So the slowdown costs 1 % of the time.
const TIME_SHARE: u32 = 100;
/// The interval between checkpoints grows by at most this factor, because the events of one
/// interval are delivered again after a crash.
const MAX_FACTOR: u32 = 10;
/// The interval between checkpoints never grows beyond this.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// The speed of one sink's checkpoint writes.
#[derive(Debug)]
pub(crate) struct CheckpointPace {
    fastest: Duration,
    fastest_of_sample: Duration,
    sampled: u32,
    /// By how much every recent write was slower than the fastest write so far.
    slowdown: Duration,
}

impl Default for CheckpointPace {
    fn default() -> Self {
        let fastest = Duration::MAX;
        Self { fastest, fastest_of_sample: fastest, sampled: 0, slowdown: Duration::ZERO }
    }
}

impl CheckpointPace {
    /// Records how long a write took. One fast write ends a slowdown.
    pub(crate) fn record(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        self.fastest_of_sample = self.fastest_of_sample.min(took);
        self.slowdown = self.slowdown.min(took - self.fastest);
        self.sampled += 1;
        if self.sampled == SAMPLE_WRITES {
            self.slowdown = self.fastest_of_sample - self.fastest;
            (self.fastest_of_sample, self.sampled) = (Duration::MAX, 0);
        }
    }

    /// Returns the time until the next checkpoint, which is never shorter than `configured`.
    pub(crate) fn next_interval(&self, configured: Duration) -> Duration {
        let longest = configured.saturating_mul(MAX_FACTOR).min(MAX_INTERVAL);
        self.slowdown.saturating_mul(TIME_SHARE).min(longest).max(configured)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY: Duration = Duration::from_millis(100);

    fn record_all(millis: impl IntoIterator<Item = u64>) -> CheckpointPace {
        let mut pace = CheckpointPace::default();
        millis.into_iter().for_each(|took| pace.record(Duration::from_millis(took)));
        pace
    }

    #[test]
    fn a_distant_or_unsteady_database_keeps_the_interval() {
        assert_eq!(record_all([40; 1_000]).next_interval(EVERY), EVERY);
        let unsteady = (0..1_000).map(|n| if n % 60 == 0 { 1 } else { 500 });
        assert_eq!(record_all(unsteady).next_interval(EVERY), EVERY);
    }

    #[test]
    fn the_interval_stays_within_its_bounds() {
        let pace = record_all([1].into_iter().chain([5_000; 200]));
        for (configured, stretched) in [(1, 10), (100, 1_000), (500, 1_000), (3_000, 3_000)] {
            assert_eq!(
                pace.next_interval(Duration::from_millis(configured)).as_millis(),
                stretched
            );
        }
    }

    /// A write was measured at 0.08 ms, and at 1.25 ms with 50,000 old row versions.
    #[test]
    fn a_transaction_of_a_day_costs_a_hundredth_of_the_time() {
        let cost = |versions| Duration::from_micros(80) + Duration::from_nanos(23) * versions;
        let mut pace = CheckpointPace::default();
        let mut now = Duration::ZERO;
        let mut versions = 0;
        while now < Duration::from_secs(86_400) {
            pace.record(cost(versions));
            now += pace.next_interval(EVERY);
            versions += 1;
        }
        assert!(versions < 300_000, "{versions} versions; 864,000 at a fixed interval");
        assert!(cost(versions) < pace.next_interval(EVERY) / 95);
    }
}
