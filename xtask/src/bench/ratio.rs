//! The median ratio of paired measurements, its 95 % confidence interval, and the verdict.
//!
//! Invariant: swapping the two sides gives the reciprocal, so neither side is favoured.

/// An interval that holds the bound decides nothing if its ends are further apart than this factor.
const MAX_WIDTH: f64 = 1.1;

/// Whether a ratio reaches its bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Met,
    Missed,
    Undecided,
}

impl Verdict {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::Undecided => "undecided",
        }
    }
}

/// A ratio and the two ends of its interval.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Ratio {
    pub value: f64,
    pub low: f64,
    pub high: f64,
}

impl Ratio {
    /// Estimates the median of `first / second`, with the sign test's interval. Fewer than six
    /// pairs cannot give 95 %, and get their whole range.
    ///
    /// Zero gives no ratio. Counts that include it, such as lost events, are compared by their
    /// sums and get no allowance for noise. The same holds for a single pair.
    pub(super) fn estimate(pairs: &[(f64, f64)]) -> Self {
        let mut ratios: Vec<_> = pairs.iter().map(|pair| pair.0 / pair.1).collect();
        if pairs.len() < 2 || ratios.iter().any(|ratio| !ratio.ln().is_finite()) {
            let first: f64 = pairs.iter().map(|pair| pair.0).sum();
            let second: f64 = pairs.iter().map(|pair| pair.1).sum();
            let value = if first == second { 1.0 } else { first / second };
            return Self { value, low: value, high: value };
        }
        ratios.sort_by(f64::total_cmp);
        let last = ratios.len() - 1;
        let outside = count_outside(ratios.len());
        let value = (ratios[last / 2] * ratios[last.div_ceil(2)]).sqrt();
        Self { value, low: ratios[outside], high: ratios[last - outside] }
    }

    /// Judges the median. Noise can only take a verdict away.
    pub(super) fn judge(self, bound: f64) -> Verdict {
        if self.low < bound && bound <= self.high && self.high > self.low * MAX_WIDTH {
            Verdict::Undecided
        } else if self.value >= bound {
            Verdict::Met
        } else {
            Verdict::Missed
        }
    }
}

/// Returns how many values lie beyond each end of the interval: the most for which so few heads in
/// `count` tosses of a coin have a chance within 2.5 %.
fn count_outside(count: usize) -> usize {
    let mut logarithm = count as f64 * 0.5_f64.ln();
    let mut chance = logarithm.exp();
    let is_unlikely = |heads: &usize| {
        logarithm += ((count + 1 - heads) as f64 / *heads as f64).ln();
        chance += logarithm.exp();
        chance <= 0.025
    };
    (1..count).take_while(is_unlikely).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_follows_the_binomial_distribution() {
        assert_eq!([3, 8, 9, 12, 20, 100].map(count_outside), [0, 0, 1, 2, 5, 39]);
        let pairs = [90.0, 2.0, 3.0, 4.0, 5.0, 6.0, 7.0, 8.0, 1.0].map(|value| (value, 1.0));
        assert_eq!(Ratio::estimate(&pairs), Ratio { value: 5.0, low: 2.0, high: 8.0 });
    }

    #[test]
    fn a_wider_interval_never_passes_more_easily() {
        for (ratios, verdict) in [
            ([0.94, 0.97, 1.0], Verdict::Met),
            ([1.0, 1.5, 3.0], Verdict::Met),
            ([0.92, 0.93, 0.97], Verdict::Missed),
            ([0.2, 0.5, 0.9], Verdict::Missed),
            ([0.6, 0.8, 1.2], Verdict::Undecided),
            ([0.8, 1.0, 1.2], Verdict::Undecided),
        ] {
            let ratio = Ratio::estimate(&ratios.map(|ratio| (ratio, 1.0)));
            assert_eq!(ratio.judge(0.95), verdict, "{ratios:?}");
        }
    }

    #[test]
    fn counts_of_zero_are_compared_by_their_sums() {
        assert_eq!(Ratio::estimate(&[(0.0, 0.0), (0.0, 0.0)]).high, 1.0);
        assert_eq!(Ratio::estimate(&[(0.0, 0.0), (0.0, 1.0)]).high, 0.0);
    }
}
