//! The ratio of paired measurements, with its 95 % confidence interval.
//!
//! What lives here: the statistics. What does not: measuring and printing.
//! Invariant: swapping the two sides gives the reciprocal, so neither side is favoured.

/// The 97.5th percentile of Student's t for 1 to 20 degrees of freedom (NIST/SEMATECH e-Handbook,
/// 1.3.6.7.2). More pairs use the last value, which makes the interval at most 7 % too wide.
const STUDENT_T: [f64; 20] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160,
    2.145, 2.131, 2.120, 2.110, 2.101, 2.093, 2.086,
];

/// A ratio and the two ends of its interval.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Ratio {
    pub value: f64,
    pub low: f64,
    pub high: f64,
}

impl Ratio {
    /// Estimates the geometric mean of `first / second`, with a t interval over the logarithms.
    ///
    /// Zero has no logarithm. Counts that include it, such as lost events, are compared by their
    /// sums and get no allowance for noise. The same holds for a single pair.
    pub(super) fn estimate(pairs: &[(f64, f64)]) -> Self {
        let logarithms: Vec<_> = pairs.iter().map(|pair| (pair.0 / pair.1).ln()).collect();
        if pairs.len() < 2 || logarithms.iter().any(|value| !value.is_finite()) {
            let first: f64 = pairs.iter().map(|pair| pair.0).sum();
            let second: f64 = pairs.iter().map(|pair| pair.1).sum();
            let value = if first == second { 1.0 } else { first / second };
            return Self { value, low: value, high: value };
        }
        let count = pairs.len() as f64;
        let mean = logarithms.iter().sum::<f64>() / count;
        let squares: f64 = logarithms.iter().map(|value| (value - mean).powi(2)).sum();
        let t = STUDENT_T[(pairs.len() - 2).min(STUDENT_T.len() - 1)];
        let margin = t * (squares / (count - 1.0) / count).sqrt();
        Self { value: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_agrees_with_a_calculation_by_hand() {
        // The logarithms to base 2 are 0, 1 and 2: mean 1, margin 4.303 / sqrt(3) = 2.4843.
        let ratio = Ratio::estimate(&[(5.0, 5.0), (6.0, 3.0), (4.0, 1.0)]);
        for (found, expected) in [(ratio.value, 1.0), (ratio.low, -1.4843), (ratio.high, 3.4843)] {
            assert!((found.log2() - expected).abs() < 1e-4, "{ratio:?}");
        }
    }

    #[test]
    fn counts_of_zero_are_compared_by_their_sums() {
        assert_eq!(Ratio::estimate(&[(0.0, 0.0), (0.0, 0.0)]).high, 1.0);
        assert_eq!(Ratio::estimate(&[(0.0, 0.0), (0.0, 1.0)]).high, 0.0);
    }
}
