//! Operators' mistakes under a running relay: is `/readyz` true, and does delivery come back?
//!
//! Invariant: a schedule that could not be played counts as failed.

mod causes;
mod copies;
mod deployment;
mod play;
mod rows;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use postrider_conformance::oracle::{RunInfo, Verdict};
use serde_json::json;

use self::causes::{CAUSES, COPIES, Cause};
use self::deployment::Deployment;
use self::play::{Outcome, run_timeline};
use crate::driver::{Campaign, Judgement};
use crate::schedule::create_rng;
use crate::sources::{COSMOS, POSTGRES_FEED, POSTGRES_WAL, SQLITE, SourceKind};

/// How long a relay may say that it is ready while nothing flows, for each fault.
const MAX_READY_LIES: Duration = Duration::from_secs(30);

/// Which schedules to play.
#[derive(clap::Args)]
pub struct Plan {
    /// Where the events come from
    #[arg(long, value_enum, default_value_t = SQLITE)]
    source: SourceKind,
    /// Run only this cause. Default: each cause in turn
    #[arg(long)]
    cause: Option<String>,
    /// Run only the copies of a PostgreSQL database: dumps, clones, moves and truncation
    #[arg(long)]
    copies: bool,
    /// How many schedules to run. Default: one for each cause
    #[arg(long)]
    schedules: Option<u64>,
    /// The run's seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of the first schedule, to continue an interrupted run
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The minimum length of each fault, in seconds. Below 30, a wrong /readyz can go unnoticed
    #[arg(long, default_value_t = 33)]
    seconds: u64,
    /// How many events each schedule appends
    #[arg(long, default_value_t = 256)]
    events: usize,
    /// How many schedules to run at once
    #[arg(long, default_value_t = 4)]
    jobs: usize,
    /// The relay binary. Default: the one next to this program
    #[arg(long)]
    pub postrider: Option<PathBuf>,
}

/// Plays the schedules and prints one line of JSON. Recovery times are reported but not judged.
///
/// # Errors
/// If the flags select nothing.
pub fn run(plan: &Plan, binary: &Path) -> Result<ExitCode> {
    let all = CAUSES.iter().filter(|_| !plan.copies).chain(COPIES);
    let mut causes: Vec<&Cause> =
        all.filter(|cause| cause.sources.contains(&plan.source)).collect();
    let names: Vec<&str> = causes.iter().map(|cause| cause.name).collect();
    causes.retain(|cause| plan.cause.as_deref().is_none_or(|name| name == cause.name));
    ensure!(!causes.is_empty(), "no such cause; {} has {names:?}", plan.source);
    let count = plan.schedules.unwrap_or(causes.len() as u64);
    ensure!(
        count > 0 && plan.jobs > 0 && plan.events > 0,
        "--schedules, --jobs, --events: give at least 1"
    );
    let find_cause = |index: u64| causes[index as usize % causes.len()];
    let name = |index| format!("{} {index} {}", plan.source, find_cause(index).name);
    let indices = plan.from..plan.from.saturating_add(count);
    let campaign = Campaign::run(plan.jobs, indices, name, |index, folder| {
        let cause = find_cause(index);
        let mut rng = create_rng(plan.seed, index, "field");
        let deployment = Deployment::start(plan.source, cause, binary, folder, &mut rng)?;
        run_timeline(deployment, cause, Duration::from_secs(plan.seconds), plan.events, &mut rng)
    });
    print_sums(plan, &campaign, |index| find_cause(index).name)
}

/// Plays one short schedule of each source.
///
/// # Errors
/// If a cause is unknown.
pub fn run_smoke(binary: &Path) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for (source, cause) in [
        (SQLITE, "full-disk"),
        (POSTGRES_FEED, "password"),
        (POSTGRES_WAL, "waiting-slot"),
        (COSMOS, "key"),
    ] {
        let cause = Some(cause.to_owned());
        let schedules = None;
        let postrider = None;
        let plan = Plan {
            source,
            cause,
            copies: false,
            schedules,
            seed: 1,
            from: 0,
            seconds: 0,
            events: 64,
            jobs: 1,
            postrider,
        };
        if run(&plan, binary)? != ExitCode::SUCCESS {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

impl Judgement for Outcome {
    fn verdict(&self) -> Verdict {
        self.verdict
    }

    fn has_passed(&self) -> bool {
        let run = RunInfo { duplicates_allowed: self.duplicates_allowed, ..RunInfo::default() };
        self.verdict.is_passing(&run) && self.ready_lies <= MAX_READY_LIES
    }

    fn describe(&self, logs: &str, _: Duration) -> String {
        let Self { verdict, ready_lies, recovery, inits, .. } = self;
        let result =
            if self.has_passed() { "passed" } else { &format!("FAILED: {verdict:?}; {logs}") };
        format!(
            "{result}; wrongly ready for {ready_lies:.1?}, back after {recovery:.1?}, \
             {inits} runs of init"
        )
    }
}

fn print_sums(
    plan: &Plan,
    campaign: &Campaign<Outcome>,
    name_cause: impl Fn(u64) -> &'static str,
) -> Result<ExitCode> {
    let run = RunInfo {
        source: plan.source.to_string(),
        sink: "webhook".into(),
        seed: plan.seed,
        duplicates_allowed: campaign.sum(|one| one.duplicates_allowed),
        ..RunInfo::default()
    };
    let mut ready_lies = Duration::ZERO;
    let mut recoveries: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for (index, outcome) in &campaign.outcomes {
        ready_lies = ready_lies.max(outcome.ready_lies);
        recoveries.entry(name_cause(*index)).or_default().push(outcome.recovery);
    }
    let to_seconds = |time: Duration| time.as_millis() as f64 / 1_000.0;
    let inits = campaign.sum(|one| one.inits as u64);
    let mut line = json!({ "inits": inits, "ready_lies_s": to_seconds(ready_lies) });
    for (cause, mut times) in recoveries {
        times.sort();
        let count = times.len();
        let median = to_seconds(times[count / 2]);
        let worst = to_seconds(times[count - 1]);
        line["recovery_s"][cause] = json!({ "count": count, "median": median, "worst": worst });
    }
    campaign.close(run, line)
}
