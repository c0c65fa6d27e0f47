//! The samples of a soak, and the judgement whether they keep rising.

use crate::figure::Figure;

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Mebibytes,
    Rows,
    Descriptors,
    Milliseconds,
}

impl Unit {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Mebibytes => "MiB",
            Self::Rows => "rows",
            Self::Descriptors => "files",
            Self::Milliseconds => "ms",
        }
    }

    /// Returns the highest level that is still no rise from `before`. Steady growth from zero
    /// raises the level by two thirds, so each factor is below that. The sums excuse small series.
    fn allow(self, before: f64) -> f64 {
        match self {
            Self::Mebibytes => before * 1.2 + 1.0,
            Self::Rows => before * 1.2 + 100.0,
            Self::Descriptors => before * 1.2 + 4.0,
            Self::Milliseconds => before * 1.5 + 100.0,
        }
    }
}

pub(super) struct Series {
    pub(super) name: String,
    pub(super) unit: Unit,
    pub(super) values: Vec<f64>,
}

#[derive(Default)]
pub(super) struct Samples {
    pub(super) series: Vec<Series>,
}

impl Samples {
    pub(super) fn add(&mut self, name: &str, unit: Unit, value: f64) {
        match self.series.iter_mut().find(|series| series.name == name) {
            Some(series) => series.values.push(value),
            None => self.series.push(Series { name: name.to_owned(), unit, values: vec![value] }),
        }
    }
}

fn find_median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

impl Series {
    /// Compares the last third's median with the middle third's. The first third is the warm-up.
    pub(super) fn judge(&self, has_goal: bool) -> Figure {
        let third = self.values.len() / 3;
        let before = find_median(&self.values[third..2 * third]);
        // Nobody removes the poison events' dead letters, which are kept by design.
        let has_goal = has_goal && !self.name.contains("dead_letter");
        let goal = has_goal.then(|| self.unit.allow(before).ceil());
        let last = find_median(&self.values[2 * third..]);
        Figure::at_most("soak", &self.name, last, self.unit.name(), goal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_flat(rows_at: impl Fn(u32) -> u32) -> bool {
        let values = (0..120).map(|sample| f64::from(rows_at(sample))).collect();
        Series { name: "outbox".to_owned(), unit: Unit::Rows, values }.judge(true).met
    }

    #[test]
    fn growth_fails_but_a_warm_up_and_the_rhythm_of_retention_do_not() {
        let saw = |sample| 6_000 + sample % 13 * 1_500;
        assert!(is_flat(saw));
        assert!(is_flat(|sample| sample.min(35) * 1_000));
        assert!(!is_flat(|sample| sample * 100));
        assert!(!is_flat(|sample| saw(sample) + sample * 500));
    }
}
