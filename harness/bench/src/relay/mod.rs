//! The figures of `cargo xtask bench relay`.
//!
//! Invariant: each run has a fresh store and a fresh relay.

mod append;
mod poison;

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use postrider_sink_jsonl::{JsonLines, JsonlConfig};
use postrider_sink_memory::MemorySink;
use postrider_store_memory::MemoryStore;
use postrider_store_sqlite::{SqliteConfig, SqliteStore};

use crate::figure::{Goal, Report, Samples};
use crate::fixtures::{
    EventFactory, build_relay, build_runtime, clock, create_sqlite_backlog, drain, per_second,
    read_peak_kib,
};

pub(crate) fn run(report: &mut Report, runs: usize, smoke: bool) -> Result<()> {
    let runs = if smoke { 1 } else { runs };
    let scale = if smoke { 50 } else { 1 };
    let size = report.size();
    if report.begin_if_selected("engine alone") {
        let events = 1_000_000 / scale;
        let rates = (0..runs).map(|_| measure_engine(events, 10_000)).collect::<Result<_>>()?;
        let goal = Some(Goal::AtLeast(300_000.0));
        report.add_absolute("engine alone, 10,000 keys", &Samples(rates), "events/s", goal);
    }
    if report.begin_if_selected("engine at 1,000,000 keys") {
        let events = 1_000_000 / scale;
        let pair = || Ok((measure_engine(events, 1_000_000)?, measure_engine(events, 1_000)?));
        let pairs = (0..runs).map(|_| pair()).collect::<Result<Vec<_>>>()?;
        let goal = Goal::AtLeast(0.8);
        report.add_ratio("engine at 1,000,000 keys against 1,000", &pairs, "events/s", goal);
    }
    if report.begin_if_selected("sqlite to jsonl") {
        let events = size.pick(10_000, 200_000, 500_000);
        let rates = (0..runs).map(|_| measure_sqlite_to_jsonl(events)).collect::<Result<_>>()?;
        let goal = Some(Goal::AtLeast(100_000.0));
        report.add_absolute("sqlite to jsonl, synced", &Samples(rates), "events/s", goal);
    }
    if report.begin_if_selected("resident memory") {
        let events = 2_000_000 / scale;
        let runs = runs.min(size.pick(1, 1, 3));
        let peaks = (0..runs).map(|_| measure_peak_memory(events)).collect::<Result<_>>()?;
        let goal = Some(Goal::AtMost(64.0));
        report.add_absolute("resident memory, backlog of 2,000,000", &Samples(peaks), "MiB", goal);
    }
    if report.begin_if_selected("append in the same transaction") {
        append::measure(report, runs, if smoke { 20 } else { 400 })?;
    }
    if report.begin_if_selected("p99 of other keys") {
        poison::measure(report, runs)?;
    }
    Ok(())
}

/// Measures the rate from memory to memory, without a database or a broker.
fn measure_engine(events: u64, keys: u64) -> Result<f64> {
    let store = Arc::new(MemoryStore::new(4, clock()));
    EventFactory::new()?.fill(&store, events, keys)?;
    let relay = build_relay(store, Arc::new(MemorySink::counting(clock())))?;
    Ok(per_second(events, build_runtime()?.block_on(drain(relay, events))?))
}

fn measure_sqlite_to_jsonl(events: u64) -> Result<f64> {
    let folder = tempfile::tempdir()?;
    let database = folder.path().join("bench.db");
    create_sqlite_backlog(&database, events, 10_000)?;
    build_runtime()?.block_on(async {
        let store = SqliteStore::open(SqliteConfig::new(&database)).await?;
        let config = JsonlConfig::new(folder.path().join("events.jsonl"));
        let sink = Arc::new(JsonLines::new(&config, clock())?);
        let took = drain(build_relay(Arc::new(store), sink)?, events).await?;
        Ok(per_second(events, took))
    })
}

/// Measures the peak resident memory, in MiB, of a process that drains a backlog.
fn measure_peak_memory(events: u64) -> Result<f64> {
    let folder = tempfile::tempdir()?;
    let database = folder.path().join("bench.db");
    create_sqlite_backlog(&database, events, 10_000)?;
    let output = std::process::Command::new(std::env::current_exe()?)
        .arg("drain")
        .arg(&database)
        .arg(folder.path().join("events.jsonl"))
        .arg(events.to_string())
        .output()
        .context("run a draining process")?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let kib: f64 = String::from_utf8(output.stdout)?.trim().parse()?;
    Ok(kib / 1_024.0)
}

/// Drains and prints the process's peak memory in KiB.
pub(crate) fn drain_and_report(database: &Path, file: &Path, events: u64) -> Result<()> {
    build_runtime()?.block_on(async {
        let store = SqliteStore::open(SqliteConfig::new(database)).await?;
        let sink = Arc::new(JsonLines::new(&JsonlConfig::new(file), clock())?);
        drain(build_relay(Arc::new(store), sink)?, events).await
    })?;
    println!("{}", read_peak_kib()?);
    Ok(())
}
