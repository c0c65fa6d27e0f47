//! Ordinary work without faults: does every event arrive, under one id, and does no guard trip?
//!
//! What lives here: the flags and the sums. What does not: the configurations (`choices.rs`) and
//! one schedule (`play.rs`).
//! Invariant: a schedule that could not be played counts as failed.

mod choices;
mod deployment;
mod judge;
mod play;
mod readers;
mod writers;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use postrider_conformance::oracle::{RunInfo, Verdict};
use serde_json::{Value, json};

use self::choices::Choices;
use self::judge::Outcome;

/// A halt repeats itself in each partition and each observer.
const MAX_FINDINGS_SHOWN: usize = 8;

/// Which schedules to play.
#[derive(clap::Args)]
pub struct Plan {
    /// How many schedules to run. The default covers all pairs of choices
    #[arg(long, default_value_t = 60)]
    pub schedules: usize,
    /// The run's seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// The number of the first schedule, to continue an interrupted run or to play one again
    #[arg(long, default_value_t = 0)]
    pub from: usize,
    /// How many schedules to run at once
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
    /// The relay binary. Default: the one next to this program
    #[arg(long)]
    pub postrider: Option<PathBuf>,
}

/// Plays the schedules and prints one line of JSON.
///
/// # Errors
/// If the flags select nothing.
pub fn run(plan: &Plan, binary: &Path) -> Result<ExitCode> {
    ensure!(plan.schedules > 0 && plan.jobs > 0, "--schedules, --jobs: give at least 1");
    let (drawn, possible) = choices::draw(plan.seed, plan.from.saturating_add(plan.schedules));
    let next = AtomicUsize::new(plan.from);
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..plan.jobs {
            scope.spawn(|| {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(choices) = drawn.get(index) else { return };
                    let result = run_schedule(plan.seed, index, choices, binary);
                    if let Err(error) = &result {
                        eprintln!("ordinary {index} ({choices}): FAILED: {error:#}");
                    }
                    sender.send((index, result.ok())).expect("the receiver outlives the scope");
                }
            });
        }
    });
    let mut failed = Vec::new();
    let mut outcomes = Vec::new();
    let mut covered = HashSet::new();
    for (index, outcome) in results.try_iter() {
        failed.extend((!outcome.as_ref().is_some_and(Outcome::has_passed)).then_some(index));
        covered.extend(outcome.iter().flat_map(|_| drawn[index].list_pairs()));
        outcomes.extend(outcome);
    }
    failed.sort_unstable();
    let mut line = add_up(plan, &outcomes)?;
    line["pairs_covered"] = json!(covered.len());
    line["pairs_possible"] = json!(possible);
    line["failed"] = json!(failed);
    println!("{line}");
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Keeps the folder with the relays' logs unless the schedule passes.
fn run_schedule(seed: u64, index: usize, choices: &Choices, binary: &Path) -> Result<Outcome> {
    let begun = Instant::now();
    let folder = tempfile::tempdir().context("make a folder")?.keep();
    let logs = format!("logs in {}", folder.display());
    let outcome = play::run(choices, seed, index as u64, binary, &folder).context(logs.clone())?;
    let Outcome { verdict, changed_ids, pruned, halts, findings, .. } = &outcome;
    let result = if outcome.has_passed() {
        std::fs::remove_dir_all(&folder)?;
        format!("passed; {} events, {pruned} pruned, {:.1?}", verdict.appended, begun.elapsed())
    } else {
        let shown = halts.iter().take(MAX_FINDINGS_SHOWN / 2).chain(findings);
        let lines: String =
            shown.take(MAX_FINDINGS_SHOWN).flat_map(|text| ["\n  ", text]).collect();
        format!("FAILED: {verdict:?}, {changed_ids} changed ids; {logs}{lines}")
    };
    eprintln!("ordinary {index} ({choices}): {result}");
    Ok(outcome)
}

fn add_up(plan: &Plan, outcomes: &[Outcome]) -> Result<Value> {
    let sum = |count: fn(&Outcome) -> u64| outcomes.iter().map(count).sum::<u64>();
    let verdict = outcomes.iter().fold(Verdict::default(), |sum, one| sum.merge(one.verdict));
    let run = RunInfo {
        source: "ordinary".into(),
        sink: "jsonl".into(),
        seed: plan.seed,
        schedules: plan.schedules as u64,
        duplicates_allowed: 0,
    };
    let mut line: Value = serde_json::from_str(&verdict.to_json_line(&run))?;
    line["changed_ids"] = json!(sum(|one| one.changed_ids));
    line["halts"] = json!(sum(|one| one.halts.len() as u64));
    line["findings"] = json!(sum(|one| one.findings.len() as u64));
    line["pruned"] = json!(sum(|one| one.pruned));
    Ok(line)
}
