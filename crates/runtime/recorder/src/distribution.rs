//! The values of one histogram, in both kinds of Prometheus buckets: classic ones with fixed
//! bounds, and native ones that grow exponentially.
//!
//! Invariant: each value is in one bucket of each kind, and there are at most 416 native buckets.

use std::collections::BTreeMap;

/// Classic buckets for every duration in seconds: 1 ms to 1 hour.
const SECONDS: &[f64] =
    &[0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0, 300.0, 3_600.0];
/// Classic buckets for the other histograms, which count the events in one call.
const EVENTS: &[f64] = &[1.0, 4.0, 16.0, 64.0, 256.0, 1_024.0, 4_096.0];

/// Each power of two has 2^3 native buckets, so a bucket is 9 % wide.
pub const SCHEMA: i32 = 3;
/// Values up to 2^-20, about a microsecond, count as zero.
pub const ZERO_THRESHOLD: f64 = 1.0 / 1_048_576.0;
/// Values above 2^32 share the last native bucket.
const LARGEST: f64 = 4_294_967_296.0;

/// What a histogram has recorded since the start.
#[derive(Clone)]
pub struct Distribution {
    /// The number of recorded values.
    pub count: u64,
    /// The sum of the recorded values.
    pub sum: f64,
    /// The upper bounds of the classic buckets.
    pub bounds: &'static [f64],
    /// The number of values in each classic bucket. The last bucket counts the values above all
    /// bounds.
    pub classic: Vec<u64>,
    /// The number of values in each native bucket. Bucket `i` ends at 2^(i/8).
    pub native: BTreeMap<i32, u64>,
    /// The number of values at or below [`ZERO_THRESHOLD`].
    pub zeros: u64,
}

impl Distribution {
    /// Chooses the classic buckets by the unit at the end of `name`.
    pub fn new(name: &str) -> Self {
        let bounds = if name.ends_with("_seconds") { SECONDS } else { EVENTS };
        let classic = vec![0; bounds.len() + 1];
        Self { count: 0, sum: 0.0, bounds, classic, native: BTreeMap::new(), zeros: 0 }
    }

    /// Adds a value.
    pub fn record(&mut self, value: f64) {
        self.count += 1;
        self.sum += value;
        self.classic[self.bounds.partition_point(|bound| *bound < value)] += 1;
        if value > ZERO_THRESHOLD {
            #[expect(clippy::cast_possible_truncation, reason = "it is between -160 and 256")]
            let index = (value.min(LARGEST).log2() * f64::from(1 << SCHEMA)).ceil() as i32;
            *self.native.entry(index).or_default() += 1;
        } else {
            self.zeros += 1;
        }
    }

    /// Returns each classic bound, with the number of values up to it.
    pub fn list_cumulative(&self) -> impl Iterator<Item = (f64, u64)> {
        self.bounds.iter().zip(&self.classic).scan(0, |total, (bound, count)| {
            *total += count;
            Some((*bound, *total))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_native_bucket_includes_its_upper_bound_and_extremes_add_no_buckets() {
        let mut values = Distribution::new("x_seconds");
        for value in [0.0, 1e-9, 0.5, 1.0, 1.05, 1.1, 1e10, 1e300] {
            values.record(value);
        }
        assert_eq!(values.zeros, 2);
        assert_eq!(Vec::from_iter(values.native), [(-8, 1), (0, 1), (1, 1), (2, 1), (256, 2)]);
    }
}
