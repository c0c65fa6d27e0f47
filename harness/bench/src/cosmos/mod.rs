//! Azure Cosmos DB as a source, against Microsoft's emulator.
//!
//! Invariant: both sides of a pair read the same documents of the same container through the same
//! client, in pages of the same size; the relay is the real one, with its leases and checkpoints in
//! the account, and only its sink does nothing but count.

mod account;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use postrider_core::{FeedSource, PollInterval};
use postrider_relay::Relay;
use postrider_sink_memory::MemorySink;
use postrider_store_cosmos::CosmosStore;
use tokio_util::sync::CancellationToken;

use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{build_relay_from, build_runtime, clock, drain, per_second, wait_published};
use account::{Account, RequestCounts};

/// Ranges of the container: partitions of the relay.
const RANGES: u32 = 4;
/// As `kind = "cosmos"` has it by default.
const POLL: PollInterval =
    PollInterval { busy: Duration::from_millis(50), idle: Duration::from_secs(1) };
/// The largest `max_items`.
const LARGE_PAGE: u32 = 1_000;
const DRAIN: &str = "drain against the SDK's change feed";
const DRAIN_LARGE: &str = "drain against the same in pages of 1,000";
const IDLE: &str = "an idle minute, reads per range";
const APPEND: &str = "a document with its event, request units";

/// Measures all figures.
///
/// # Errors
/// When the emulator can't be started, or an event does not arrive.
pub(crate) fn run(report: &mut Report, runs: usize, smoke: bool) -> Result<()> {
    let (events, runs) = if smoke { (900, 1) } else { (9_000, runs) };
    let runtime = build_runtime()?;
    if report.begin_if_selected(DRAIN) {
        runtime.block_on(measure_drain(report, events, runs))?;
    }
    if report.begin_if_selected(IDLE) {
        runtime.block_on(measure_idle(report, smoke))?;
    }
    if report.begin_if_selected(APPEND) {
        runtime.block_on(append(report, runs))?;
    }
    Ok(())
}

/// Scales a count to a thousand events.
#[expect(clippy::cast_precision_loss, reason = "counts here are far below 2^53")]
fn scale_per_thousand(count: f64, events: u64) -> f64 {
    count * 1_000.0 / events as f64
}

/// One side's turn: how fast, and what it asked for.
struct RunResult {
    rate: f64,
    asked: RequestCounts,
}

async fn measure_drain(report: &mut Report, events: u64, runs: usize) -> Result<()> {
    let account = Account::start(RANGES).await?;
    account.fill(events).await?;
    let mut same = Vec::new();
    let mut large = Vec::new();
    let mut charges = Vec::new();
    let mut requests = Vec::new();
    // The first round finds everything cold.
    for round in 0..=runs {
        let (ours, bare) = time_pair(&account, events, account.page(), round).await?;
        let (ours_large, bare_large) = time_pair(&account, events, LARGE_PAGE, round).await?;
        if round > 0 || runs == 1 {
            same.push((ours.rate, bare.rate));
            large.push((ours_large.rate, bare_large.rate));
            let charge = |turn: &RunResult| scale_per_thousand(turn.asked.charge, events);
            charges.push((charge(&ours), charge(&bare)));
            requests.push(scale_per_thousand(ours.asked.requests, events));
        }
    }
    report.add_ratio(DRAIN, &same, "events/s", Goal::AtLeast(0.7));
    report.add_ratio(DRAIN_LARGE, &large, "events/s", Goal::AtLeast(0.8));
    report.add_ratio_without_goal("request units per 1,000 events", &charges, "RU");
    report.add_absolute("requests per 1,000 events", &Samples(requests), "", None);
    Ok(())
}

/// Times the relay and the SDK. They go first in turn, so that a drift favours neither.
async fn time_pair(
    account: &Account,
    events: u64,
    page: u32,
    round: usize,
) -> Result<(RunResult, RunResult)> {
    let ours = time_relay(account, events, page, round);
    let bare = read(account, events, page);
    if round.is_multiple_of(2) {
        return Ok((ours.await?, bare.await?));
    }
    let bare = bare.await?;
    Ok((ours.await?, bare))
}

fn build_relay(store: Arc<CosmosStore>, name: &str) -> Result<Relay> {
    let source = Arc::new(FeedSource::new(Arc::clone(&store), clock(), POLL));
    build_relay_from(name, source, store, Arc::new(MemorySink::counting(clock())))
}

async fn time_relay(account: &Account, events: u64, page: u32, round: usize) -> Result<RunResult> {
    let store = account.open_store(page).await?;
    account.forget()?;
    let took = drain(build_relay(store, &format!("drain-{page}-{round}"))?, events).await?;
    Ok(RunResult { rate: per_second(events, took), asked: account.read_request_counts()? })
}

async fn read(account: &Account, events: u64, page: u32) -> Result<RunResult> {
    account.forget()?;
    let took = account.read(events, page).await?;
    Ok(RunResult { rate: per_second(events, took), asked: account.read_request_counts()? })
}

/// Measures the requests of an idle relay.
async fn measure_idle(report: &mut Report, smoke: bool) -> Result<()> {
    let seconds = report.size().pick(3, 12, 60);
    let account = Account::start(RANGES).await?;
    account.fill(90).await?;
    let relay = build_relay(account.store(), "idle")?;
    let stop = CancellationToken::new();
    let status = relay.status();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(relay.run(stop.clone()));
    wait_published(&status, 90).await?;
    // Until the pauses between two looks are as long as they get.
    tokio::time::sleep(4 * POLL.idle).await;
    account.forget()?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let asked = account.read_request_counts()?;
    stop.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    let minute = |count: f64| 60.0 * count / Duration::from_secs(seconds).as_secs_f64();
    let one = |value| Samples(vec![value]);
    // A look each second, and one that was under way when the count began.
    let most = Goal::AtMost(60.0 + minute(1.0));
    let reads = minute(asked.reads / f64::from(RANGES));
    report.add_absolute(IDLE, &one(reads), "", if smoke { None } else { Some(most) });
    report.add_absolute("an idle minute, all requests", &one(minute(asked.requests)), "", None);
    report.add_absolute("an idle minute, request units", &one(minute(asked.charge)), "RU", None);
    Ok(())
}

/// Measures the cost of saving, with and without an event.
async fn append(report: &mut Report, runs: usize) -> Result<()> {
    let account = Account::start(1).await?;
    let mut pairs = Vec::new();
    for round in 0..=runs {
        let charge = async |with_event| {
            account.forget()?;
            account.save(round, with_event).await?;
            anyhow::Ok(account.read_request_counts()?.charge)
        };
        let without = charge(false).await?;
        let with = charge(true).await?;
        // The first ones make the document.
        if round > 0 {
            pairs.push((with, without));
        }
    }
    report.add_ratio_without_goal(APPEND, &pairs, "RU");
    Ok(())
}
