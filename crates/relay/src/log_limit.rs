//! Limits the log lines about events that keep failing.
//!
//! What lives here: when the next line is due. What does not: the line (`pipeline/settle.rs`).
//! Invariant: however many events fail, there is at most one line for each step of their backoff.

use std::time::Duration;

/// The first step between two lines of a trouble that many share, and the longest, which is that of
/// the back-off between two attempts.
const FIRST_STEP: Duration = Duration::from_secs(1);
const LONGEST_STEP: Duration = Duration::from_secs(30);
/// Without a line for this long beyond the last step the next trouble is another one.
const OVER_AFTER: Duration = Duration::from_secs(60);

/// When a trouble that many share, each with its own text, is told again: ever rarer.
#[derive(Debug, Default)]
pub(crate) struct LogLimit(Option<(Duration, Duration)>);

impl LogLimit {
    /// Whether a line may be told at `now`; from then on it counts as told.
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
    fn a_trouble_of_many_is_told_ever_rarer() {
        let mut limit = LogLimit::default();
        let told = |limit: &mut LogLimit, from: u64, to: u64| {
            (from..to).filter(|at| limit.is_due(Duration::from_millis(*at))).collect::<Vec<_>>()
        };
        let first = told(&mut limit, 0, 20_000);
        assert_eq!(first, [0, 1_000, 3_000, 7_000, 15_000]);
        assert_eq!(told(&mut limit, 20_000, 620_000).len(), 20, "one in thirty seconds");
        assert_eq!(told(&mut limit, 800_000, 801_000), [800_000], "another trouble");
        assert_eq!(told(&mut limit, 801_000, 801_001), [801_000]);
    }
}
