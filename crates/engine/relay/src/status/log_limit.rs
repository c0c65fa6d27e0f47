//! Limits the log lines about events that keep failing.
//!
//! What lives here: when the next line is due. What does not: the line (`pipeline/settle.rs`).
//! Invariant: however many events fail, there is at most one line for each step of their backoff.

use std::time::Duration;

/// The first and the longest interval between two lines. The longest equals the longest default
/// backoff.
const FIRST_STEP: Duration = Duration::from_secs(1);
const LONGEST_STEP: Duration = Duration::from_secs(30);
/// If no line was needed for this long after it was allowed, the interval starts again.
const OVER_AFTER: Duration = Duration::from_secs(60);

/// Allows log lines at growing intervals, for failures that many events share.
#[derive(Debug, Default)]
pub(crate) struct LogLimit(Option<(Duration, Duration)>);

impl LogLimit {
    /// Returns whether a line may be logged at `now`, and if so, counts it as logged.
    pub(crate) fn is_due(&mut self, now: Duration) -> bool {
        let step = match self.0 {
            Some((next, _)) if now < next => return false,
            Some((next, step)) if now < next + OVER_AFTER => (step * 2).min(LONGEST_STEP),
            _ => FIRST_STEP,
        };
        self.0 = Some((now + step, step));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_logged_at_growing_intervals() {
        let mut limit = LogLimit::default();
        let logged = |limit: &mut LogLimit, from: u64, to: u64| {
            (from..to).filter(|at| limit.is_due(Duration::from_millis(*at))).collect::<Vec<_>>()
        };
        let first = logged(&mut limit, 0, 20_000);
        assert_eq!(first, [0, 1_000, 3_000, 7_000, 15_000]);
        assert_eq!(logged(&mut limit, 20_000, 620_000).len(), 20, "one in thirty seconds");
        assert_eq!(logged(&mut limit, 800_000, 801_000), [800_000], "another trouble");
        assert_eq!(logged(&mut limit, 801_000, 801_001), [801_000]);
    }
}
