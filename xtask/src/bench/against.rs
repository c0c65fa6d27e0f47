//! `cargo xtask bench NAME --against REV`: the work tree against another revision.
//!
//! Invariant: the sides take turns to go first, and a ratio above 1 means the work tree is better.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::ratio::{Ratio, Verdict};
use crate::checkout::check_out;
use crate::release;
use crate::workspace::{Workspace, read_output};

/// The package and the program that hold the benchmarks.
pub(super) const PROGRAM: &str = "postrider-bench";

/// Compares a benchmark of the work tree with the same benchmark of another revision.
#[derive(clap::Parser)]
#[command(name = "cargo xtask bench NAME", no_binary_name = true)]
pub(super) struct Args {
    /// The revision to compare with.
    #[arg(long, value_name = "REV")]
    against: String,
    /// How many pairs to run.
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u32).range(3..))]
    runs: u32,
    /// The ratio that the median of the pairs must reach.
    #[arg(long, default_value_t = 0.95)]
    bound: f64,
    /// Print a JSON line for each figure.
    #[arg(long)]
    json: bool,
    /// Exit with 1 when a figure misses the bound or is undecided.
    #[arg(long)]
    check: bool,
}

/// The values of one figure: first those of the work tree, then those of the other revision.
#[derive(Default)]
struct Figure {
    unit: String,
    is_higher_better: bool,
    sides: [Vec<f64>; 2],
}

impl Figure {
    /// Returns `None` unless both sides reported the figure equally often.
    fn compare(&self) -> Option<Ratio> {
        let [new, old] = &self.sides;
        let (first, second) = if self.is_higher_better { (new, old) } else { (old, new) };
        let pairs: Vec<_> = first.iter().copied().zip(second.iter().copied()).collect();
        (new.len() == old.len()).then(|| Ratio::estimate(&pairs))
    }
}

/// Runs the benchmark that `flags` name.
pub(super) fn run(args: &Args, flags: &[&str]) -> Result<ExitCode> {
    let workspace = Workspace::locate()?;
    let other = check_out(&workspace, &args.against)?;
    let programs = [release::build(&workspace, &[PROGRAM])?, release::build(&other, &[PROGRAM])?]
        .map(|folder| folder.join(PROGRAM));
    let mut figures = BTreeMap::new();
    for pair in 1..=args.runs {
        eprintln!("pair {pair} of {}", args.runs);
        for side in if pair % 2 == 0 { [0, 1] } else { [1, 0] } {
            record(&mut figures, side, &measure(&programs[side], flags)?)?;
        }
    }
    ensure!(!figures.is_empty(), "the benchmark reported no figure; check --figure");
    let mut are_all_met = true;
    for (name, figure) in &figures {
        let Some(ratio) = figure.compare() else {
            eprintln!("{name}: not compared, because one side did not report it in every run");
            continue;
        };
        let verdict = ratio.judge(args.bound);
        are_all_met &= verdict == Verdict::Met;
        print(args, name, figure, ratio, verdict);
    }
    Ok(if are_all_met || !args.check { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure(program: &Path, flags: &[&str]) -> Result<String> {
    let mut command = Command::new(program);
    read_output(command.args(flags).args(["--json", "--runs", "1"]))
}

fn record(figures: &mut BTreeMap<String, Figure>, side: usize, printed: &str) -> Result<()> {
    for line in printed.lines().filter(|line| line.starts_with('{')) {
        let line: Value = serde_json::from_str(line).context("read a benchmark's figure")?;
        let text = |name: &str| line[name].as_str().unwrap_or_default().to_owned();
        let figure = figures.entry(text("figure")).or_default();
        figure.unit = text("unit");
        // A goal says which way is better. Without one, rates are gains and all else is a cost.
        figure.is_higher_better = match line["goal"].as_str() {
            Some(goal) => goal.starts_with('>'),
            None => figure.unit.ends_with("/s"),
        };
        figure.sides[side].extend(line["value"].as_f64());
    }
    Ok(())
}

fn print(args: &Args, name: &str, figure: &Figure, ratio: Ratio, verdict: Verdict) {
    let [new, old] = figure.sides.clone().map(|mut values| {
        values.sort_by(f64::total_cmp);
        values
            .get(values.len() / 2)
            .map_or(f64::NAN, |upper| upper.midpoint(values[(values.len() - 1) / 2]))
    });
    let Ratio { value, low, high } = ratio;
    let unit = &figure.unit;
    if args.json {
        let line = json!({
            "figure": name, "unit": unit, "value": new, "against": args.against, "baseline": old,
            "ratio": value, "interval": [low, high], "pairs": args.runs, "bound": args.bound,
            "met": verdict == Verdict::Met, "verdict": verdict.name(),
        });
        return println!("{line}");
    }
    let verdict =
        if verdict == Verdict::Met { "met".into() } else { verdict.name().to_uppercase() };
    println!(
        "{name:<52} {new:>10.1} against {old:>10.1} {unit:<8} {value:.3} x \
         ({low:.3} … {high:.3})  bound {}: {verdict}",
        args.bound
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn twice_the_rate_is_better_and_twice_the_cost_is_worse() {
        for (unit, goal, expected) in
            [("events/s", None, 2.0), ("ms", None, 0.5), ("/s", Some("<= 3"), 0.5)]
        {
            let line = |value| json!({"figure": "a", "unit": unit, "goal": goal, "value": value});
            let mut figures = BTreeMap::new();
            record(&mut figures, 0, &line(8).to_string()).expect("it is JSON");
            assert_eq!(figures["a"].compare(), None);
            record(&mut figures, 1, &line(4).to_string()).expect("it is JSON");
            assert_eq!(figures["a"].compare().map(|ratio| ratio.value), Some(expected));
        }
    }
}
