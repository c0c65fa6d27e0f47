//! Ordinary work without faults: does every event arrive, under one id, and does no guard trip?
//!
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

use anyhow::{Result, ensure};
use postrider_conformance::oracle::RunInfo;
use serde_json::json;

use crate::driver::Campaign;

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
    let name = |index| format!("ordinary {index} ({})", drawn[index as usize]);
    let indices = plan.from as u64..drawn.len() as u64;
    let campaign = Campaign::run(plan.jobs, indices, name, |index, folder| {
        play::run(&drawn[index as usize], plan.seed, index, binary, folder)
    });
    let pairs = campaign.outcomes.keys().flat_map(|index| drawn[*index as usize].list_pairs());
    let more = json!({
        "changed_ids": campaign.sum(|one| one.changed_ids),
        "halts": campaign.sum(|one| one.halts.len() as u64),
        "findings": campaign.sum(|one| one.findings.len() as u64),
        "pruned": campaign.sum(|one| one.pruned),
        "pairs_covered": pairs.collect::<HashSet<_>>().len(),
        "pairs_possible": possible,
    });
    let run = RunInfo {
        source: "ordinary".into(),
        sink: "jsonl".into(),
        seed: plan.seed,
        ..RunInfo::default()
    };
    campaign.close(run, more)
}
