//! Limits the log lines about events that keep failing.
//!
//! Invariant: however many events fail, at most one line is logged in each interval. The intervals
//! double, as a backoff does.

use std::time::Duration;

/// The first interval between two log lines.
const FIRST_STEP: Duration = Duration::from_secs(1);
/// The longest interval between two log lines. It equals the longest default backoff.
const LONGEST_STEP: Duration = Duration::from_secs(30);
/// If no failure occurs for this long after the next log line was allowed, the intervals between
/// log lines start again at `FIRST_STEP`.
const OVER_AFTER: Duration = Duration::from_secs(60);

/// Allows log lines at growing intervals, for failures that many events share. It holds when the
/// next line is allowed, and the current interval.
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
