//! From commit to confirmation through the log, at a fixed rate.
//!
//! Invariant: the latency of every event counts, once the relay streams the log.

use std::time::Duration;

use anyhow::Result;
use tokio_util::sync::CancellationToken;

use super::{BenchSettings, child};
use crate::figure::{Goal, Report, Samples};
use crate::postgres::paced::{RunningRelay, Writers, collect_commit_latencies};
use crate::postgres::server::BenchServer;

/// A rate, and what is asked of it.
#[derive(Debug, Clone, Copy)]
pub(super) struct RateGoal {
    pub(super) figure: &'static str,
    /// Events a second.
    rate: u32,
    /// In milliseconds.
    p50: Option<f64>,
    p99: f64,
}

pub(super) const PACES: [RateGoal; 2] = [
    RateGoal { figure: "latency at 1,000/s", rate: 1_000, p50: Some(1.0), p99: 5.0 },
    RateGoal { figure: "latency at 5,000/s", rate: 5_000, p50: None, p99: 20.0 },
];

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
    pace: RateGoal,
) -> Result<()> {
    let how_long = Duration::from_secs(report.size().pick(1, 3, 6));
    let database = measured.create_database()?;
    let wal = child::open_wal(&database.url(), database.name()).await?;
    let writers = Writers::with_rate(pace.rate, &database).await?;
    let relay = RunningRelay::with(|sink| child::build_relay(&wal, sink))?;
    let never = CancellationToken::new();
    let warm = writers.append(Duration::from_secs(1), &never).await?;
    relay.collect_latencies(&warm).await?;
    let mut medians = Vec::new();
    let mut tails = Vec::new();
    let mut commits = Vec::new();
    for _ in 0..setting.runs {
        let appended = writers.append(how_long, &never).await?;
        let waits = relay.collect_latencies(&appended).await?;
        medians.push(waits.percentile(50));
        tails.push(waits.percentile(99));
        commits.push(collect_commit_latencies(&appended).percentile(99));
    }
    relay.end().await?;
    let most = |goal| Some(Goal::AtMost(goal));
    let named = |what| format!("{}, commit to confirm, {what}", pace.figure);
    report.add_absolute(&named("p50"), &Samples(medians), "ms", pace.p50.and_then(most));
    report.add_absolute(&named("p99"), &Samples(tails), "ms", most(pace.p99));
    let writers = format!("{}, due to commit, p99", pace.figure);
    report.add_absolute(&writers, &Samples(commits), "ms", None);
    Ok(())
}
