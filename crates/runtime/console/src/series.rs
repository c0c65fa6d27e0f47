//! Keeps each sink's figures of the last hour and the last day in two ring buffers.
//!
//! Invariant: a ring buffer has at most [`POINTS`] points, and a period without data has no point.

use std::collections::{BTreeMap, VecDeque};

use postrider_core::Timestamp;
use postrider_host::to_f64;
use postrider_telemetry::metrics;

use crate::schema::views;

/// The number of points in each ring buffer.
const POINTS: u64 = 360;
/// The time that one point covers: 10 s for the hour, 4 min for the day.
const STEPS_MS: [u64; 2] = [10_000, 240_000];

/// The period that a chart covers. It is also the index into [`STEPS_MS`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Span {
    Hour,
    Day,
}

impl Span {
    pub(crate) fn step_ms(self) -> u64 {
        STEPS_MS[self as usize]
    }
}

/// A sink's figures at one moment. `published` and `latency` are cumulative.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sample {
    pub(crate) at: Timestamp,
    pub(crate) published: f64,
    pub(crate) lag_seconds: f64,
    /// The sum and the count of the histogram of delivery times, from append to confirmation.
    pub(crate) latency: (f64, f64),
}

views! {
    /// One sink during one step of time.
    struct Point {
        /// The start of the step, in milliseconds since 1970.
        at_ms: u64,
        /// Events confirmed per second, by all relays.
        rate: f64,
        /// The highest age of the oldest pending event.
        lag_seconds: f64,
        /// The mean time from append to confirmation at this relay; null without deliveries.
        latency_seconds: Option<f64>,
        /// Attempts per second at this relay that failed with an error that no retry can cure.
        /// This and the next figure are null where they are not counted.
        refusal_rate: Option<f64>,
        /// Attempts per second at this relay that failed with an error that is worth a retry.
        retry_rate: Option<f64>,
    }
}

#[derive(Default)]
struct Bucket {
    at_ms: u64,
    seconds: f64,
    events: f64,
    lag_seconds: f64,
    latency: (f64, f64),
    /// The refusals and the retries, if they were recorded.
    failures: Option<(f64, f64)>,
}

/// What is kept of one sink.
#[derive(Default)]
struct Track {
    latest: Sample,
    /// The latest totals of refusals and retries.
    failures: (u64, u64),
    rings: [VecDeque<Bucket>; 2],
}

/// The figures of each sink, by its name.
#[derive(Default)]
pub(crate) struct Series(BTreeMap<String, Track>);

impl Series {
    /// Records the difference to each sink's previous sample. Forgets the sinks that are not in
    /// `readings`.
    pub(crate) fn record(&mut self, readings: BTreeMap<String, Sample>) {
        self.0.retain(|sink, _| readings.contains_key(sink));
        for (sink, new) in readings {
            let Track { latest, rings, .. } =
                self.0.entry(sink).or_insert_with(|| Track { latest: new, ..Track::default() });
            let old = std::mem::replace(latest, new);
            let seconds = new.at.since(old.at).as_secs_f64();
            if seconds <= 0.0 {
                continue;
            }
            for (ring, step) in rings.iter_mut().zip(STEPS_MS) {
                let at_ms = new.at.as_millis() / step * step;
                // If the clock was set back, the newest points lie in the future. Remove them.
                while ring.pop_back_if(|last| last.at_ms > at_ms).is_some() {}
                while ring.pop_front_if(|first| at_ms - first.at_ms >= POINTS * step).is_some() {}
                let current = ring.pop_back_if(|last| last.at_ms == at_ms);
                let mut bucket = current.unwrap_or(Bucket { at_ms, ..Bucket::default() });
                bucket.seconds += seconds;
                bucket.events += (new.published - old.published).max(0.0);
                bucket.lag_seconds = bucket.lag_seconds.max(new.lag_seconds);
                bucket.latency.0 += (new.latency.0 - old.latency.0).max(0.0);
                bucket.latency.1 += (new.latency.1 - old.latency.1).max(0.0);
                ring.push_back(bucket);
            }
        }
    }

    /// Adds to a sink's newest points how much its totals of refusals and retries have grown. Call
    /// it after [`record`](Self::record).
    pub(crate) fn record_failures(&mut self, sink: &str, refusals: u64, retries: u64) {
        let Some(track) = self.0.get_mut(sink) else { return };
        let old = std::mem::replace(&mut track.failures, (refusals, retries));
        // A total that has shrunk has begun again, as it does whenever a member wakes.
        let measure_growth = |new: u64, old: u64| to_f64(new.checked_sub(old).unwrap_or(new));
        for bucket in track.rings.iter_mut().filter_map(VecDeque::back_mut) {
            let sums = bucket.failures.get_or_insert_default();
            sums.0 += measure_growth(refusals, old.0);
            sums.1 += measure_growth(retries, old.1);
        }
    }

    /// Returns a sink's points, oldest first.
    pub(crate) fn list_points(&self, sink: &str, span: Span) -> Vec<Point> {
        let ring = self.0.get(sink).into_iter().flat_map(|track| &track.rings[span as usize]);
        let to_point = |one: &Bucket| Point {
            at_ms: one.at_ms,
            rate: one.events / one.seconds,
            lag_seconds: one.lag_seconds,
            latency_seconds: (one.latency.1 > 0.0).then(|| one.latency.0 / one.latency.1),
            refusal_rate: one.failures.map(|(refusals, _)| refusals / one.seconds),
            retry_rate: one.failures.map(|(_, retries)| retries / one.seconds),
        };
        ring.map(to_point).collect()
    }
}

/// Returns the sum and the count of a sink's histogram `postrider_delivery_seconds`.
pub(crate) fn find_latency(all: &[metrics::Series], route: Option<&str>, sink: &str) -> (f64, f64) {
    let own = all.iter().filter(|one| one.name == "postrider_delivery_seconds").find(|one| {
        let label = |name| one.labels.iter().find(|(key, _)| key == name).map(|(_, text)| &**text);
        label("sink") == Some(sink) && label("route") == route
    });
    match own.map(|one| &one.value) {
        Some(metrics::Value::Histogram(times)) => (times.sum, to_f64(times.count)),
        _ => (0.0, 0.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_and_retries_become_rates_also_after_their_totals_begin_again() {
        let mut series = Series::default();
        for (second, refusals, retries) in [(0, 7, 7), (10, 27, 17), (20, 10, 0)] {
            let sample = Sample { at: Timestamp::from_millis(second * 1_000), ..Sample::default() };
            series.record([("a".to_owned(), sample)].into());
            series.record_failures("a", refusals, retries);
        }
        let points = series.list_points("a", Span::Hour);
        let rates = Vec::from_iter(points.iter().map(|one| (one.refusal_rate, one.retry_rate)));
        assert_eq!(rates, [(Some(2.0), Some(1.0)), (Some(1.0), Some(0.0))]);
    }

    #[test]
    fn two_days_fill_both_rings_and_no_more() {
        let mut series = Series::default();
        for step in 0..2 * 8_640_u32 {
            let at = Timestamp::from_millis(u64::from(step) * 10_000);
            let count = f64::from(step);
            let latency = (count * 0.5, count * 2.0);
            let reading = Sample { at, published: count * 50.0, lag_seconds: 3.0, latency };
            series.record([("a".to_owned(), reading)].into());
        }
        for span in [Span::Hour, Span::Day] {
            let points = series.list_points("a", span);
            assert_eq!(points.len() as u64, POINTS);
            let values = |one: &Point| (one.rate, one.lag_seconds, one.latency_seconds);
            assert!(points.iter().all(|one| values(one) == (5.0, 3.0, Some(0.25))));
        }
        series.record(BTreeMap::new());
        assert!(series.list_points("a", Span::Hour).is_empty());
    }
}
