//! `cargo xtask bench all`: every benchmark, compared with the results of the last release.
//!
//! Invariant: each benchmark has a process of its own, so one that fails costs only its figures.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::figure::{Figure, Options, Size};

const BENCHMARKS: [&str; 12] = [
    "end-to-end",
    "sinks",
    "servicebus",
    "postgres-wal",
    "postgres-changes",
    "postgres-feed",
    "mysql",
    "routing",
    "latency",
    "retention",
    "cosmos",
    "fleet",
];
const RESULTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/results");
/// The same bound as that of `--against`.
const REGRESSION_BELOW: f64 = 0.95;

/// What can be set.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only these benchmarks.
    #[arg(long, value_delimiter = ',', value_parser = BENCHMARKS)]
    only: Vec<String>,
    /// The rivals of `end-to-end` and `postgres-changes`, such as debezium,mq-bridge.
    #[arg(long)]
    peer: Option<String>,
    /// Measure this `postrider` binary instead of the library, where a benchmark can.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Write harness/bench/results/VERSION.json. With --only or --figure, the other figures are
    /// kept.
    #[arg(long, conflicts_with = "smoke")]
    save: bool,
    /// Compare with this file instead of the newest one in harness/bench/results.
    #[arg(long, value_name = "FILE")]
    compare: Option<PathBuf>,
}

/// The contents of a results file.
#[derive(Serialize, Deserialize)]
struct Results {
    machine: String,
    size: Size,
    figures: Vec<Figure>,
}

impl Results {
    fn read(file: &Path) -> Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(file)?)?);
        read().with_context(|| format!("read {}", file.display()))
    }

    fn write(&self, file: &Path) -> Result<()> {
        std::fs::create_dir_all(RESULTS)?;
        let text = serde_json::to_string_pretty(self)? + "\n";
        std::fs::write(file, text).with_context(|| format!("write {}", file.display()))
    }

    fn find(&self, figure: &Figure) -> Option<usize> {
        self.figures.iter().position(|old| old.bench == figure.bench && old.figure == figure.figure)
    }

    fn insert(&mut self, figure: Figure) {
        match self.find(&figure) {
            Some(at) => self.figures[at] = figure,
            None => self.figures.push(figure),
        }
    }
}

/// Runs the benchmarks. Fails if one did; with `--check` also for a missed goal or a worse median.
pub(crate) fn run(options: &Options, args: &Args) -> Result<ExitCode> {
    let last = read_last_release(options, args)?;
    let file = Path::new(RESULTS).join(concat!(env!("CARGO_PKG_VERSION"), ".json"));
    let mut results =
        Results { machine: describe_machine(), size: options.size(), figures: vec![] };
    if args.save && file.exists() && (!args.only.is_empty() || options.figure.is_some()) {
        results = Results::read(&file)?;
        let remedy = "add or remove --quick, or measure everything";
        ensure!(results.size == options.size(), "{} has other amounts; {remedy}", file.display());
    }
    let mut failed = Vec::new();
    let mut missed = Vec::new();
    let mut regressions = Vec::new();
    let is_wanted = |name: &&str| args.only.is_empty() || args.only.iter().any(|one| one == name);
    for name in BENCHMARKS.into_iter().filter(is_wanted) {
        eprintln!("\n== {name}");
        let began = Instant::now();
        let ran = measure(name, options, args, |mut figure| {
            let before = last.as_ref().and_then(|last| Some(&last.figures[last.find(&figure)?]));
            let change = before.and_then(|before| compare(&figure, before));
            let title = format!("{name}: {}", figure.figure);
            missed.extend((!figure.met).then(|| title.clone()));
            if let Some((factor, is_regression)) = change {
                let is_worse = factor < REGRESSION_BELOW;
                let verdict = match (is_regression, is_worse) {
                    (true, _) => ": REGRESSION",
                    (false, true) => ": UNDECIDED",
                    (false, false) => "",
                };
                figure.change = Some(format!("{factor:.2} x the last release{verdict}"));
                regressions.extend(is_worse.then(|| format!("{title} ({factor:.2} x){verdict}")));
            }
            figure.print(options.json);
            figure.change = None;
            results.insert(figure);
        });
        eprintln!("== {name} took {} s", began.elapsed().as_secs());
        failed.extend(ran.err().map(|error| format!("{name}: {error:#}")));
        if args.save {
            results.write(&file)?;
        }
    }
    for (heading, lines) in [("missed", &missed), ("worse", &regressions), ("failed", &failed)] {
        lines.iter().for_each(|line| eprintln!("{heading}: {line}"));
    }
    let is_judged_bad = options.is_judged() && !(missed.is_empty() && regressions.is_empty());
    Ok(if failed.is_empty() && !is_judged_bad { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs one benchmark, and hands over each figure as it comes.
fn measure(name: &str, options: &Options, args: &Args, mut take: impl FnMut(Figure)) -> Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([name, "--json", "--runs", &options.runs().to_string()]);
    command.args(options.smoke.then_some("--smoke")).args(options.quick.then_some("--quick"));
    command.args(options.figure.iter().map(|part| format!("--figure={part}")));
    if let Some(binary) = &args.binary
        && ["end-to-end", "postgres-changes", "latency", "retention"].contains(&name)
    {
        command.arg("--binary").arg(binary);
    }
    if name == "end-to-end" {
        command.args(args.peer.iter().map(|peers| format!("--peer={peers}")));
    }
    if name == "postgres-changes" && args.peer.iter().any(|peers| peers.contains("debezium")) {
        command.arg("--peer=debezium");
    }
    let mut child = command.stdout(Stdio::piped()).spawn().context("start the benchmark")?;
    let output = child.stdout.take().context("read the benchmark's output")?;
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        serde_json::from_str(&line).map_or_else(|_| eprintln!("{line}"), &mut take);
    }
    let status = child.wait()?;
    ensure!(status.success(), "{status}");
    Ok(())
}

fn read_last_release(options: &Options, args: &Args) -> Result<Option<Results>> {
    let files = std::fs::read_dir(RESULTS).into_iter().flatten().flatten();
    let versions = files.filter_map(|file| Some((parse_version(&file.path())?, file.path())));
    let Some(file) = args.compare.clone().or(versions.max().map(|(_, file)| file)) else {
        eprintln!("nothing is compared: harness/bench/results has no file yet; --save writes one");
        return Ok(None);
    };
    let last = Results::read(&file)?;
    if last.size != options.size() {
        eprintln!("nothing is compared: {} has other amounts (--quick)", file.display());
        return Ok(None);
    }
    eprintln!("comparing with {}, from {}", file.display(), last.machine);
    eprintln!("this machine has {}", describe_machine());
    Ok(Some(last))
}

fn parse_version(file: &Path) -> Option<Vec<u64>> {
    let version = file.file_name()?.to_str()?.strip_suffix(".json")?;
    version.split('.').map(|number| number.parse().ok()).collect()
}

fn describe_machine() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{cores} cores of {}", model.map_or(std::env::consts::ARCH, |(_, model)| model))
}

/// Returns how many times better the figure is now, and whether it is a regression.
///
/// A regression is more than 5 % worse, and its best run is worse than the worst earlier run.
fn compare(now: &Figure, before: &Figure) -> Option<(f64, bool)> {
    if now.ratio.is_some() != before.ratio.is_some() {
        return None;
    }
    let new = now.ratio.or(now.value)?;
    let old = before.ratio.or(before.value)?;
    let (factor, is_apart) = if now.is_higher_better() {
        (new / old, now.high? < before.low?)
    } else {
        (old / new, now.low? > before.high?)
    };
    // Zero against zero is no change.
    let factor = if factor.is_nan() { 1.0 } else { factor };
    Some((factor, factor < REGRESSION_BELOW && is_apart))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure::Samples;

    fn compare_runs(unit: &str, now: &[f64], before: &[f64]) -> Option<(f64, bool)> {
        let [now, before] = [now, before].map(|runs| {
            let figure = Figure::new("bench", "figure", &Samples(runs.to_vec()), unit, None, None);
            // As it comes from a file.
            let text = serde_json::to_string(&figure).expect("a figure is JSON");
            serde_json::from_str::<Figure>(&text).expect("a figure is read back")
        });
        compare(&now, &before)
    }

    #[test]
    fn a_regression_is_worse_than_every_earlier_run() {
        assert_eq!(compare_runs("events/s", &[4.0, 5.0, 6.0], &[10.0]), Some((0.5, true)));
        assert_eq!(compare_runs("events/s", &[4.0, 5.0, 11.0], &[10.0]), Some((0.5, false)));
        assert_eq!(compare_runs("events/s", &[96.0], &[100.0]), Some((0.96, false)));
        assert_eq!(compare_runs("ms", &[5.0], &[10.0]), Some((2.0, false)));
        assert_eq!(compare_runs("ms", &[10.0], &[5.0]), Some((0.5, true)));
    }

    #[test]
    fn a_count_that_was_zero_may_not_rise() {
        assert_eq!(compare_runs("events", &[0.0], &[0.0]), Some((1.0, false)));
        assert_eq!(compare_runs("events", &[1.0], &[0.0]), Some((0.0, true)));
        assert_eq!(compare_runs("ms", &[], &[1.0]), None);
    }

    #[test]
    fn versions_are_ordered_by_their_numbers() {
        let version = |name| parse_version(Path::new(name));
        assert!(version("0.10.0.json") > version("0.9.1.json"));
        assert_eq!(version("notes.json"), None);
    }
}
