//! What all fault runners share: playing schedules side by side, their folders, and their ends.
//!
//! Invariant: a schedule that broke off or could not be played has failed, and the folder of a
//! failed schedule is kept.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_conformance::oracle::{RunInfo, Verdict};
use serde_json::{Value, json};

use crate::verdict::Evaluation;

/// Returns success if `has_passed`.
pub fn to_exit_code(has_passed: bool) -> ExitCode {
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Works on the items in their order, `jobs` at a time. The results are in any order.
pub(crate) fn run_jobs<T, R: Send>(
    jobs: usize,
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let waiting = Mutex::new(items);
    let take = || waiting.lock().unwrap_or_else(PoisonError::into_inner).next();
    let run_job = || Vec::from_iter(std::iter::from_fn(take).map(&work));
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..jobs).map(|_| scope.spawn(run_job)));
        threads.into_iter().flat_map(|job| job.join().expect("a job does not panic")).collect()
    })
}

/// The outcome of a schedule that `--source` has chosen.
#[derive(Default)]
pub struct ScheduleOutcome {
    /// The counts.
    pub evaluation: Evaluation,
    /// How many faults were really made.
    pub faults: usize,
    /// How often relays obeyed each kind of control.
    pub controls: BTreeMap<&'static str, usize>,
    /// What happened how often, for the feed over HTTP and for the changes of tables. Of a count
    /// named `peak_…`, a campaign keeps the highest.
    pub counts: BTreeMap<&'static str, usize>,
    /// Where everything about it was left, if it failed.
    pub kept: Option<PathBuf>,
}

impl ScheduleOutcome {
    pub(crate) fn new(
        evaluation: Evaluation,
        faults: usize,
        counts: BTreeMap<&'static str, usize>,
    ) -> Self {
        Self { evaluation, faults, counts, ..Self::default() }
    }

    /// Counts an error of the schedule's course as a finding. After any failure, `keep` saves the
    /// evidence and returns its folder.
    pub(crate) fn conclude<T>(
        mut self,
        course: Result<T>,
        keep: impl FnOnce(&Evaluation) -> Result<PathBuf>,
    ) -> Result<Self> {
        self.evaluation.findings.extend(course.err().map(|error| format!("{error:#}")));
        if !self.evaluation.has_passed() {
            self.kept = Some(keep(&self.evaluation)?);
        }
        Ok(self)
    }
}

/// The outcome of a schedule whose runner has a subcommand and rules of its own.
pub(crate) trait Judgement: Send {
    fn verdict(&self) -> Verdict;

    fn has_passed(&self) -> bool;

    /// Returns the schedule's line after its name. `logs` says where a failure's logs are.
    fn describe(&self, logs: &str, took: Duration) -> String;
}

/// The schedules of a subcommand, after they were played.
pub(crate) struct Campaign<O> {
    /// By number, without those that could not be played.
    pub outcomes: BTreeMap<u64, O>,
    indices: Range<u64>,
}

impl<O: Judgement> Campaign<O> {
    /// Plays each schedule in a folder of its own, and prints a line for it under its `name`.
    pub(crate) fn run(
        jobs: usize,
        indices: Range<u64>,
        name: impl Fn(u64) -> String + Sync,
        play: impl Fn(u64, &Path) -> Result<O> + Sync,
    ) -> Self {
        let play_in_folder = |index| {
            let begun = Instant::now();
            let folder = tempfile::tempdir().context("make a folder")?.keep();
            let logs = format!("logs in {}", folder.display());
            let outcome = play(index, &folder).context(logs.clone())?;
            if outcome.has_passed() {
                std::fs::remove_dir_all(&folder)?;
            }
            eprintln!("{}: {}", name(index), outcome.describe(&logs, begun.elapsed()));
            anyhow::Ok((index, outcome))
        };
        let results = run_jobs(jobs, indices.clone(), |index| {
            let result = play_in_folder(index);
            result.map_err(|error| eprintln!("{}: FAILED: {error:#}", name(index))).ok()
        });
        Self { outcomes: results.into_iter().flatten().collect(), indices }
    }

    /// Returns the sum of one count over all outcomes.
    pub(crate) fn sum(&self, count: fn(&O) -> u64) -> u64 {
        self.outcomes.values().map(count).sum()
    }

    /// Prints the closing line of JSON, with the members of `more` added.
    pub(crate) fn close(&self, run: RunInfo, more: Value) -> Result<ExitCode> {
        let run = RunInfo { schedules: self.indices.end - self.indices.start, ..run };
        let verdict =
            self.outcomes.values().map(O::verdict).fold(Verdict::default(), Verdict::merge);
        let has_failed = |index: &u64| !self.outcomes.get(index).is_some_and(O::has_passed);
        let failed = Vec::from_iter(self.indices.clone().filter(has_failed));
        let mut line: Value = serde_json::from_str(&verdict.to_json_line(&run))?;
        for (name, value) in more.as_object().into_iter().flatten() {
            line[name] = value.clone();
        }
        line["failed"] = json!(failed);
        println!("{line}");
        Ok(to_exit_code(failed.is_empty()))
    }
}
