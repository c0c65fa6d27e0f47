//! Runs a relay in a process of its own, so that its memory can be measured alone.
//!
//! Invariant: the measured time starts before the first connection and ends when the last event is
//! confirmed.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use postrider_relay::{Relay, RelayStatus};
use postrider_servers::wait::Wait;
use postrider_sink_memory::MemorySink;
use postrider_source_postgres_wal::{PostgresWal, WalConfig};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::fixtures::{build_relay_from, build_runtime, clock, read_peak_kib};

/// The consumer whose checkpoint is put back for each run.
pub(crate) const CONSUMER: &str = "bench";

/// Looking oneself takes time from what is looked at; a drain takes seconds.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The arguments of the child process.
#[derive(clap::Args)]
pub(crate) struct DrainArgs {
    /// The database.
    url: String,
    /// The slot.
    slot: String,
    /// How many events there are.
    events: u64,
}

/// The report of the child process.
#[derive(Debug)]
pub(crate) struct DrainResult {
    /// Up to the first event, and up to the last.
    pub(crate) first: Duration,
    pub(crate) all: Duration,
    pub(crate) peak_mib: f64,
    pub(super) catch_ups: u64,
    pub(crate) reconnects: u64,
}

/// Builds a relay that reads the log.
pub(crate) fn build_relay(wal: &PostgresWal, sink: Arc<dyn postrider_core::Sink>) -> Result<Relay> {
    build_relay_from(CONSUMER, Arc::new(wal.clone()), wal.relay_store(), sink)
}

/// Opens a database's outbox for reading through a slot.
pub(crate) async fn open_wal(url: &str, slot: &str) -> Result<PostgresWal> {
    let store = PostgresStore::open(PostgresConfig::new(url)).await.context("open the store")?;
    Ok(PostgresWal::new(store, WalConfig::new().slot(slot))?)
}

/// Drains and prints what it took, as JSON.
pub(crate) fn drain_and_report(args: &DrainArgs) -> Result<()> {
    let began = Instant::now();
    let report = build_runtime()?.block_on(async {
        let wal = open_wal(&args.url, &args.slot).await?;
        let relay = build_relay(&wal, Arc::new(MemorySink::counting(clock())))?;
        let mut report = time_drain(relay, args.events, began).await?;
        let counts = wal.counts();
        report["catch_ups"] = counts.catch_ups.into();
        report["reconnects"] = counts.reconnects.into();
        anyhow::Ok(report)
    })?;
    println!("{report}");
    Ok(())
}

/// Runs a relay until it has sent so many events. Returns what [`run_drain`] reads.
pub(crate) async fn time_drain(
    relay: Relay,
    events: u64,
    began: Instant,
) -> Result<serde_json::Value> {
    let status = relay.status();
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    tasks.spawn(relay.run(stop.clone()));
    wait_until_published(&status, 1, Duration::from_millis(1)).await?;
    let first = began.elapsed();
    wait_until_published(&status, events, LOOK_EVERY).await?;
    let all = began.elapsed();
    stop.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    let again = count_published(&status) - events;
    if again > 0 {
        eprintln!("{again} events came again: too busy a machine to renew a lease in time");
    }
    Ok(serde_json::json!({
        "first_us": to_micros(first)?, "all_us": to_micros(all)?, "peak_kib": read_peak_kib()?,
        "catch_ups": 0, "reconnects": 0,
    }))
}

fn to_micros(time: Duration) -> Result<u64> {
    Ok(u64::try_from(time.as_micros())?)
}

/// Includes the events that a filter left out.
fn count_published(status: &RelayStatus) -> u64 {
    status.snapshot().sinks.iter().map(|sink| sink.published + sink.filtered).sum()
}

/// Waits for so many.
async fn wait_until_published(
    status: &RelayStatus,
    events: u64,
    look_every: Duration,
) -> Result<()> {
    let wait = Wait::new("the backlog is drained", Duration::from_secs(1_800)).every(look_every);
    while count_published(status) < events {
        wait.pause_async().await?;
    }
    Ok(())
}

/// Runs such a process to its end.
pub(super) async fn drain_in_child(url: &str, slot: &str, events: u64) -> Result<DrainResult> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["wal-drain", url, slot, &events.to_string()]);
    run_drain(command).await
}

/// Runs a process that prints the result of [`time_drain`].
pub(crate) async fn run_drain(mut command: Command) -> Result<DrainResult> {
    command.stderr(Stdio::inherit());
    let output = tokio::task::spawn_blocking(move || command.output()).await?;
    let output = output.context("run a draining process")?;
    ensure!(output.status.success(), "a draining process ended with {}", output.status);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let number =
        |name: &str| report[name].as_u64().with_context(|| format!("the report lacks {name}"));
    Ok(DrainResult {
        first: Duration::from_micros(number("first_us")?),
        all: Duration::from_micros(number("all_us")?),
        peak_mib: f64::from(u32::try_from(number("peak_kib")?)?) / 1_024.0,
        catch_ups: number("catch_ups")?,
        reconnects: number("reconnects")?,
    })
}
