//! Whether a sink's requests keep to its rate in every window of ten seconds.

use std::time::Duration;

use postrider_core::Timestamp;

use super::sinks::RATE;

const WINDOW: Duration = Duration::from_secs(10);
const NOMINAL: usize = RATE * 10;
const TOLERANCE: usize = NOMINAL / 10;

/// The fullest and the emptiest window.
pub(super) struct Extremes {
    most: usize,
    /// None if the backlog did not last for a window.
    fewest: Option<usize>,
}

impl Extremes {
    /// Takes sorted times. Faults may slow a sink down, so the emptiest window is sought from
    /// `steady` on, when there is a backlog and no fault.
    pub(super) fn find(times: &[Timestamp], steady: Timestamp) -> Self {
        let count_before = |end: Timestamp| times.partition_point(|time| *time < end);
        let count = |start: Timestamp| count_before(start.plus(WINDOW)) - count_before(start);
        // The fullest window begins with a request, and the emptiest just after one.
        let most = times.iter().copied().map(count).max().unwrap_or_default();
        let starts = times.iter().map(|time| time.plus(Duration::from_millis(1))).chain([steady]);
        let is_inside = |start: &Timestamp| {
            *start >= steady && times.last().is_some_and(|last| start.plus(WINDOW) <= *last)
        };
        Self { most, fewest: starts.filter(is_inside).map(count).min() }
    }

    pub(super) fn count(&self) -> [(&'static str, usize); 2] {
        let percent = |events: usize| (events * 100).div_ceil(NOMINAL);
        let shortfall = NOMINAL.saturating_sub(self.fewest.unwrap_or(NOMINAL));
        [
            ("peak_percent_above_rate", percent(self.most.saturating_sub(NOMINAL))),
            ("peak_percent_below_rate", percent(shortfall)),
        ]
    }

    /// A busy machine can make a sink too slow, so that counts only with `judges_times`.
    pub(super) fn find_violation(&self, judges_times: bool) -> Option<String> {
        let count = match self.fewest {
            _ if self.most > NOMINAL + TOLERANCE => self.most,
            Some(fewest) if judges_times && fewest < NOMINAL - TOLERANCE => fewest,
            None if judges_times => return Some(format!("the backlog did not last {WINDOW:?}")),
            _ => return None,
        };
        Some(format!("{count} requests came within {WINDOW:?}; the rate gives {NOMINAL}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_kept(times: impl Iterator<Item = u64>, steady_ms: u64) -> bool {
        let mut times = Vec::from_iter(times.map(Timestamp::from_millis));
        times.sort();
        Extremes::find(&times, Timestamp::from_millis(steady_ms)).find_violation(true).is_none()
    }

    #[test]
    fn a_burst_a_gap_and_a_wrong_pace_are_found() {
        let every = |ms| (0..30_000).step_by(ms);
        assert!(is_kept(every(20), 0));
        assert!(!is_kept(every(18), 0) && !is_kept(every(23), 0));
        assert!(is_kept(every(20).chain([7_000; 50]), 15_000));
        assert!(!is_kept(every(20).chain([7_000; 51]), 15_000));
        let with_gap = || every(20).filter(|ms| !(12_000..13_100).contains(ms));
        assert!(!is_kept(with_gap(), 0) && is_kept(with_gap(), 15_000));
        assert!(!is_kept(every(20), 25_000), "too short a backlog proves nothing");
    }
}
