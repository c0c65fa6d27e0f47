//! Figures: medians, spreads, goals, and how they are printed.
//!
//! Invariant: each figure is one line of output, and `--check` fails when any goal is missed.

use std::fmt;
use std::process::ExitCode;

use serde::{Deserialize, Serialize};

use crate::machine::CpuUsage;

/// A baseline whose quartiles are further apart than this factor was not steady.
const MAX_BASELINE_SPREAD: f64 = 1.25;

/// The flags of every benchmark.
#[derive(clap::Args, Clone, Default)]
pub(crate) struct Options {
    /// Print a JSON line for each figure.
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Exit with 1 when a goal is missed.
    #[arg(long, global = true)]
    check: bool,
    /// Run each benchmark once with little data, only to check that it works.
    #[arg(long, global = true)]
    pub(crate) smoke: bool,
    /// Measure smaller amounts, in 3 runs or pairs.
    #[arg(long, global = true, conflicts_with = "smoke")]
    pub(crate) quick: bool,
    /// How many runs or pairs to take the median of [default: 9].
    #[arg(long, global = true, value_parser = clap::value_parser!(u16).range(1..))]
    runs: Option<u16>,
    /// Measure only the figures whose names contain this text.
    #[arg(long, global = true)]
    pub(crate) figure: Option<String>,
}

impl Options {
    pub(crate) fn size(&self) -> Size {
        match (self.smoke, self.quick) {
            (true, _) => Size::Smoke,
            (_, true) => Size::Quick,
            _ => Size::Full,
        }
    }

    pub(crate) fn runs(&self) -> usize {
        self.runs.map_or(self.size().pick(1, 3, 9), usize::from)
    }

    /// Returns whether a missed goal fails the run.
    pub(crate) fn is_judged(&self) -> bool {
        self.check && !self.smoke
    }
}

/// How much is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Size {
    Smoke,
    Quick,
    Full,
}

impl Size {
    /// Returns the amount for this size.
    pub(crate) fn pick<T>(self, smoke: T, quick: T, full: T) -> T {
        match self {
            Self::Smoke => smoke,
            Self::Quick => quick,
            Self::Full => full,
        }
    }
}

/// What a figure must reach.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    fn is_met(self, value: f64) -> bool {
        match self {
            Self::AtLeast(goal) => value >= goal,
            Self::AtMost(goal) => value <= goal,
        }
    }

    fn describe(self) -> String {
        match self {
            Self::AtLeast(goal) => format!(">= {goal}"),
            Self::AtMost(goal) => format!("<= {goal}"),
        }
    }
}

/// Several measurements of one thing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Samples(pub(crate) Vec<f64>);

impl Samples {
    pub(crate) fn median(&self) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        let middle = sorted.len() / 2;
        match sorted.len() {
            0 => f64::NAN,
            odd if odd % 2 == 1 => sorted[middle],
            _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
        }
    }

    fn spread(&self) -> (f64, f64) {
        let low = self.0.iter().copied().fold(f64::INFINITY, f64::min);
        let high = self.0.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        (low, high)
    }
}

/// One line of a report, and of a results file. A number that is not finite is `None` in JSON.
#[derive(Serialize, Deserialize)]
pub(crate) struct Figure {
    pub(crate) bench: String,
    pub(crate) figure: String,
    pub(crate) value: Option<f64>,
    unit: String,
    baseline: Option<f64>,
    pub(crate) ratio: Option<f64>,
    /// The lowest and the highest run: of the ratio if there is one, and else of the value.
    pub(crate) low: Option<f64>,
    pub(crate) high: Option<f64>,
    runs: usize,
    goal: Option<String>,
    pub(crate) met: bool,
    /// Why the figure may mislead.
    warnings: Vec<String>,
    /// The comparison with the last release.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) change: Option<String>,
}

impl Figure {
    pub(crate) fn new(
        bench: &str,
        figure: &str,
        values: &Samples,
        unit: &str,
        baseline: Option<&Samples>,
        goal: Option<Goal>,
    ) -> Self {
        let ratios = baseline.map(|baseline| {
            Samples(values.0.iter().zip(&baseline.0).map(|(value, base)| value / base).collect())
        });
        let judged = ratios.as_ref().unwrap_or(values);
        let (low, high) = judged.spread();
        Self {
            bench: bench.to_owned(),
            figure: figure.to_owned(),
            value: Some(values.median()),
            unit: unit.to_owned(),
            baseline: baseline.map(Samples::median),
            ratio: ratios.as_ref().map(Samples::median),
            low: Some(low),
            high: Some(high),
            runs: values.0.len(),
            goal: goal.map(Goal::describe),
            met: goal.is_none_or(|goal| goal.is_met(judged.median())),
            warnings: baseline.and_then(describe_unsteadiness).into_iter().collect(),
            change: None,
        }
    }

    /// The goal says which way is better. Without one, a rate is a gain and all else is a cost.
    pub(crate) fn is_higher_better(&self) -> bool {
        self.goal.as_ref().map_or(self.unit.ends_with("/s"), |goal| goal.starts_with('>'))
    }

    pub(crate) fn print(&self, json: bool) {
        if json { println!("{}", serde_json::json!(self)) } else { println!("{self}") }
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [value, low, high] = [self.value, self.low, self.high].map(|n| n.unwrap_or(f64::NAN));
        write!(f, "{:<44} {value:>12.1} {}", self.figure, self.unit)?;
        if let (Some(ratio), Some(baseline)) = (self.ratio, self.baseline) {
            write!(f, " = {ratio:.3} x {baseline:.1}")?;
        }
        write!(f, "  ({low:.3} … {high:.3}, n = {})", self.runs)?;
        if let Some(goal) = &self.goal {
            write!(f, "  goal {goal}: {}", if self.met { "met" } else { "MISSED" })?;
        }
        if let Some(change) = &self.change {
            write!(f, "  {change}")?;
        }
        self.warnings.iter().try_for_each(|warning| write!(f, "  [! {warning}]"))
    }
}

fn describe_unsteadiness(baseline: &Samples) -> Option<String> {
    let mut sorted = baseline.0.clone();
    sorted.sort_by(f64::total_cmp);
    let outliers = sorted.len() / 4;
    let factor = sorted.iter().nth_back(outliers)? / sorted.get(outliers)?;
    (factor > MAX_BASELINE_SPREAD)
        .then(|| format!("the baseline varied by a factor of {factor:.2}"))
}

/// Judges and prints the figures of one benchmark.
pub(crate) struct Report {
    bench: &'static str,
    options: Options,
    missed: u32,
    /// The machine's counters when the present measurement began.
    usage: Option<CpuUsage>,
    /// For the next figure.
    warnings: Vec<String>,
}

impl Report {
    pub(crate) fn new(bench: &'static str, options: Options) -> Self {
        Self { bench, options, missed: 0, usage: None, warnings: Vec::new() }
    }

    pub(crate) fn size(&self) -> Size {
        self.options.size()
    }

    /// Returns whether `--figure` selects this one.
    pub(crate) fn is_selected(&self, figure: &str) -> bool {
        self.options.figure.as_ref().is_none_or(|part| figure.contains(part.as_str()))
    }

    /// Returns the same. If it is selected, its measurement begins now, and the machine is watched.
    pub(crate) fn begin_if_selected(&mut self, figure: &str) -> bool {
        let wanted = self.is_selected(figure);
        if wanted {
            eprintln!("measuring {figure} …");
            self.usage = CpuUsage::read();
        }
        wanted
    }

    /// Marks the next figure with a reason why it may mislead.
    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Prints text for a person. Beside JSON it goes to standard error.
    pub(crate) fn print_text(&self, text: &str) {
        if self.options.json { eprintln!("\n{text}\n") } else { println!("\n{text}\n") }
    }

    /// Adds an absolute figure.
    pub(crate) fn add_absolute(
        &mut self,
        figure: &str,
        samples: &Samples,
        unit: &str,
        goal: Option<Goal>,
    ) {
        self.add(Figure::new(self.bench, figure, samples, unit, None, goal));
    }

    /// Adds a figure whose goal is its ratio to a baseline, from alternating pairs.
    pub(crate) fn add_ratio(&mut self, figure: &str, pairs: &[(f64, f64)], unit: &str, goal: Goal) {
        self.add_pairs(figure, pairs, unit, Some(goal));
    }

    /// Adds a ratio that has no goal.
    pub(crate) fn add_ratio_without_goal(
        &mut self,
        figure: &str,
        pairs: &[(f64, f64)],
        unit: &str,
    ) {
        self.add_pairs(figure, pairs, unit, None);
    }

    /// Adds a ratio that may have a goal.
    pub(crate) fn add_pairs(
        &mut self,
        figure: &str,
        pairs: &[(f64, f64)],
        unit: &str,
        goal: Option<Goal>,
    ) {
        let (values, baseline) = pairs.iter().copied().unzip();
        let values = Samples(values);
        let baseline = Samples(baseline);
        self.add(Figure::new(self.bench, figure, &values, unit, Some(&baseline), goal));
    }

    fn add(&mut self, mut figure: Figure) {
        self.missed += u32::from(!figure.met);
        figure.warnings.append(&mut self.warnings);
        if let (Some(before), Some(now)) = (self.usage, CpuUsage::read()) {
            figure.warnings.extend(now.list_disturbances(before));
        }
        figure.print(self.options.json);
    }

    pub(crate) fn end(self) -> ExitCode {
        if self.missed > 0 {
            eprintln!("{} goal(s) missed", self.missed);
        }
        if self.options.is_judged() && self.missed > 0 {
            ExitCode::FAILURE
        } else {
            ExitCode::SUCCESS
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_and_goals() {
        assert!((Samples(vec![3.0, 1.0, 2.0]).median() - 2.0).abs() < 1e-9);
        assert!((Samples(vec![4.0, 1.0, 2.0, 3.0]).median() - 2.5).abs() < 1e-9);
        assert!(Goal::AtLeast(1.0).is_met(1.0) && !Goal::AtLeast(1.0).is_met(0.9));
        assert!(Goal::AtMost(1.0).is_met(1.0) && !Goal::AtMost(1.0).is_met(1.1));
    }

    #[test]
    fn a_missed_goal_fails_the_check() {
        let mut report = Report::new("t", Options { check: true, ..Options::default() });
        report.add_absolute("slow", &Samples(vec![1.0]), "x", Some(Goal::AtLeast(2.0)));
        assert_eq!(report.missed, 1);
        assert_eq!(report.end(), ExitCode::FAILURE);
    }

    #[test]
    fn an_unsteady_baseline_marks_its_figure_and_one_outlier_among_five_does_not() {
        let format = |baseline: &[f64]| {
            let samples = Samples(baseline.to_vec());
            Figure::new("t", "f", &samples, "ms", Some(&samples), None).to_string()
        };
        assert!(format(&[10.0, 15.0, 11.0]).ends_with("varied by a factor of 1.50]"));
        assert!(format(&[10.0, 15.0, 11.0, 10.0, 12.0]).ends_with("n = 5)"));
    }
}
