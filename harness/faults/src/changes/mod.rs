//! Every change of twelve tables under faults: does a replica of the events equal the source?
//!
//! Invariant: the server compares the rows, after it has turned the replica's JSON back into typed
//! values. No code of the source takes part in that.
//!
//! In the closing line, `appended` counts the writers' changes, `altered` the rows that differ at
//! the end, and `missing` the gaps in a key's versions.

mod deployment;
mod history;
mod plan;
mod replica;
mod stream;
mod writers;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;
use rustix::process::Signal;

use self::deployment::Deployment;
use self::history::Takeover;
pub use self::plan::THEMES;
use self::plan::{PATIENCE, Plan};
use self::writers::Session;
use crate::driver::ScheduleOutcome;
use crate::fixture::create_folder;
use crate::schedule::create_rng;
use crate::verdict::Evaluation;

/// A replica stays different if it is so after this many fences, half a second apart, between which
/// no event arrives. A relay looks for work each second.
const QUIET_FENCES: u32 = 40;
const FENCE_PAUSE: Duration = Duration::from_millis(500);
/// How many different rows are shown.
const MAX_EXAMPLES: usize = 5;

/// Plays schedule `index` with the relay `binary`.
///
/// # Errors
/// When the machine refuses what the schedule needs, or the tables can't be published.
pub fn run_schedule(
    seed: u64,
    index: u64,
    is_large: bool,
    binary: &Path,
) -> Result<ScheduleOutcome> {
    let plan = Plan::derive(seed, index, is_large);
    let folder = create_folder("changes", index)?;
    std::fs::write(folder.path().join("plan.txt"), format!("{plan:#?}\n"))?;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // The schedule runs on this thread, so it may block, and its relays end with the thread.
    runtime.worker_threads(2).enable_all().build().context("start a runtime")?.block_on(async {
        let rng = create_rng(seed, index, "site");
        let mut deployment = Deployment::create(&plan, rng, binary, folder.path()).await?;
        let acted = run_steps(&mut deployment, &plan).await;
        let evaluation = evaluate(&deployment).await?;
        let mut counts = deployment.read(|received| received.history.counts.clone());
        counts
            .append(&mut deployment.progress.counts.lock().unwrap_or_else(PoisonError::into_inner));
        counts.insert("different_rows", usize::try_from(evaluation.verdict.altered)?);
        counts.insert("peak_relay_mib", usize::try_from(deployment.peak_kib.div_ceil(1_024))?);
        std::fs::write(folder.path().join("server.log"), deployment.server.log_tail())?;
        ScheduleOutcome::new(evaluation, plan.steps.len(), counts)
            .conclude(acted, |_| Ok(folder.keep()))
    })
}

/// Takes the steps beside the writers, lets the replica catch up, and stops the relay.
async fn run_steps(deployment: &mut Deployment, plan: &Plan) -> Result<()> {
    let share = plan.size.changes.div_ceil(plan.steps.len() + 1);
    let has_written = |changes| {
        move |deployment: &Deployment| {
            deployment.progress.changes.load(Ordering::Relaxed) >= changes
        }
    };
    deployment.progress.limit.store(share, Ordering::Relaxed);
    deployment.start_writers();
    deployment.start_relay().await?;
    deployment.find_slot().await?;
    for (number, (step, waits_for_flow)) in (1..).zip(&plan.steps) {
        deployment.progress.limit.store(share * (number + 1), Ordering::Relaxed);
        deployment.wait_for("the writers have written", has_written(share * number)).await?;
        if *waits_for_flow {
            deployment.wait_for_flow().await?;
        }
        deployment.apply(*step).await.with_context(|| format!("step {number}, {}", step.name()))?;
    }
    deployment.wait_for("the writers have written", has_written(plan.size.changes)).await?;
    deployment.wait_for_flow().await?;
    deployment.stop_writers().await?;
    settle(deployment).await?;
    deployment.end_relay(Signal::TERM)?;
    let stored = deployment.stream.count().await?;
    let has_all = |deployment: &Deployment| {
        deployment.read(|received| received.events + received.fences >= stored)
    };
    deployment.wait_for("the stream's last message arrives", has_all).await
}

/// Waits until events stop coming and the replica equals the source, or stays different.
async fn settle(deployment: &mut Deployment) -> Result<()> {
    let mut events = 0;
    let mut quiet_fences = 0;
    let wait = Wait::new("events stop coming without any writer", PATIENCE * 5).every(FENCE_PAUSE);
    while quiet_fences < QUIET_FENCES {
        deployment.pass_fence().await?;
        let before = std::mem::replace(&mut events, deployment.read(|received| received.events));
        quiet_fences = if events == before { quiet_fences + 1 } else { 0 };
        if quiet_fences == 1 && list_different_rows(deployment).await?.is_empty() {
            break;
        }
        wait.pause_async().await?;
    }
    Ok(())
}

async fn list_different_rows(deployment: &Deployment) -> Result<Vec<String>> {
    let tables = deployment.read(|received| {
        let tables = received.replica.tables.iter();
        let tables = tables.map(|(name, table)| (name, table.rows.values().collect::<Vec<_>>()));
        serde_json::to_string(&tables.collect::<BTreeMap<_, _>>())
    })?;
    let session = Session::open(&deployment.url()).await?;
    let rows = session.client.query("SELECT fault.compare($1::text::jsonb)", &[&tables]).await;
    rows.context("compare the rows")?.iter().map(|row| Ok(row.try_get(0)?)).collect()
}

async fn evaluate(deployment: &Deployment) -> Result<Evaluation> {
    let sql = "SELECT concat('0x', encode(checkpoint, 'hex'), ' ',
        (extract(epoch FROM at) * 1e6)::bigint) FROM fault.takeover";
    let mut takeovers = Vec::new();
    for line in deployment.run_sql(sql).await? {
        let (position, at) = line.split_once(' ').context("read a take-over")?;
        takeovers.push(Takeover { position: position.to_owned(), at_micros: at.parse()? });
    }
    deployment.progress.count("unreleased_leases", takeovers.len());
    let mut evaluation = deployment.read(|received| received.history.evaluate(&takeovers));
    evaluation.verdict.appended = deployment.progress.changes.load(Ordering::Relaxed) as u64;
    match list_different_rows(deployment).await {
        Ok(rows) => {
            evaluation.verdict.altered = rows.len() as u64;
            evaluation.findings.extend(rows.into_iter().take(MAX_EXAMPLES));
        }
        // The JSON of a value does not fit its type.
        Err(error) => evaluation.findings.push(format!("{error:#}")),
    }
    Ok(evaluation)
}
