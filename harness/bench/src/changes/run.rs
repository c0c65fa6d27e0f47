//! Runs `cargo xtask bench postgres-changes`.
//!
//! Invariant: the relay's time is from the start of its process to its last event.

use std::time::Duration;

use anyhow::Result;

use super::child::{TABLE, build_command};
use super::table::{PER_TRANSACTION, Table};
use super::{Args, avro, many, rival};
use crate::figure::{Goal, Report, Samples, Size};
use crate::fixtures::{as_f64, build_runtime, per_second};
use crate::postgres::server::{BenchServer, WalLevel};
use crate::postgres::tables::time_copy;
use crate::wal::backlog::time_recvlogical;
use crate::wal::child::{DrainResult, run_drain};

/// The large transaction against the other figures' rows: 1 GB of values.
const LARGE_TIMES: u64 = 5;
/// The most rows for a broker, as in `end-to-end`.
const BROKER_ROWS: u64 = 200_000;

pub(crate) fn run(report: &mut Report, args: &Args, runs: usize, smoke: bool) -> Result<()> {
    let rows = args.rows.min(report.size().pick(5_000, 200_000, u64::MAX));
    let runs = if smoke { 1 } else { runs };
    let measured = BenchServer::launch(args.postgres.into(), WalLevel::Logical)?;
    build_runtime()?.block_on(async {
        if report.begin_if_selected("inserts") {
            let table = Table::create(&measured, rows).await?;
            table.make_slots(runs + 1).await?;
            table.insert(PER_TRANSACTION).await?;
            measure_stream(report, &table, runs, ("inserts", 0.8)).await?;
        }
        if report.begin_if_selected("updates") {
            let table = Table::create(&measured, rows).await?;
            table.session.run(&format!("ALTER TABLE {TABLE} REPLICA IDENTITY FULL")).await?;
            table.insert(PER_TRANSACTION).await?;
            table.make_slots(runs + 1).await?;
            table.update().await?;
            measure_stream(report, &table, runs, ("updates with full rows", 0.6)).await?;
        }
        if report.begin_if_selected("snapshot") {
            measure_snapshot(report, &Table::create(&measured, rows).await?, runs).await?;
        }
        if report.begin_if_selected("many tables") {
            many::measure(report, &measured, runs).await?;
        }
        if report.begin_if_selected("large") {
            measure_large(report, &Table::create(&measured, rows * LARGE_TIMES).await?).await?;
        }
        if let Some(binary) = &args.binary
            && report.begin_if_selected(avro::FIGURE)
        {
            let table = Table::create(&measured, rows.min(BROKER_ROWS)).await?;
            avro::measure(report, &table, binary, runs).await?;
        }
        match args.peer {
            Some(_) => rival::measure(report, &measured, rows.min(BROKER_ROWS), runs).await?,
            None => eprintln!("no rival is measured; to measure one, add --peer debezium"),
        }
        Ok(())
    })
}

/// Lets a relay in a process of its own send an event for each row to a sink that counts.
async fn drain(table: &Table, consumer: &str, flags: &[&str]) -> Result<DrainResult> {
    let mut command = build_command(&table.database.url(), consumer)?;
    command.args(["--events", &table.rows.to_string()]).args(flags);
    run_drain(command).await
}

async fn measure_stream(
    report: &mut Report,
    table: &Table,
    runs: usize,
    (name, goal): (&str, f64),
) -> Result<()> {
    let end = table.settle().await?;
    let ours = async |_| drain(table, &table.take_consumer()?, &[]).await;
    let theirs = async || {
        let slot = table.take_slot()?;
        anyhow::Ok([time_recvlogical(&table.database, &slot, table.publication(), &end).await?])
    };
    let baselines = [("pg_recvlogical", Some(Goal::AtLeast(goal)))];
    compare(report, table.rows, runs, (name, baselines), ours, theirs).await
}

async fn measure_snapshot(report: &mut Report, table: &Table, runs: usize) -> Result<()> {
    table.insert(PER_TRANSACTION).await?;
    table.settle().await?;
    let ours = async |run| drain(table, &table.make_consumer_name(run), &["--snapshot"]).await;
    let as_json = format!("(SELECT to_json(source) FROM {TABLE} source)");
    let theirs = async || {
        let raw = time_copy(&table.session, TABLE, table.rows).await?;
        anyhow::Ok([raw, time_copy(&table.session, &as_json, table.rows).await?])
    };
    // Raw `COPY` makes no events. It shows the physical limit, and so has no goal.
    let baselines = [("COPY", None), ("COPY as JSON", Some(Goal::AtLeast(1.0)))];
    compare(report, table.rows, runs, ("snapshot", baselines), ours, theirs).await
}

/// Measures runs, in which the relay goes before and after the baselines in turn. `theirs` returns
/// the time of each baseline.
async fn compare<const N: usize>(
    report: &mut Report,
    rows: u64,
    runs: usize,
    (name, baselines): (&str, [(&str, Option<Goal>); N]),
    ours: impl AsyncFn(usize) -> Result<DrainResult>,
    theirs: impl AsyncFn() -> Result<[Duration; N]>,
) -> Result<()> {
    if report.size() != Size::Smoke {
        // The first reader finds the files cold.
        theirs().await?;
    }
    let mut rates = Vec::new();
    let mut peaks = Vec::new();
    for run in 0..runs {
        let (drained, took) = if run % 2 == 0 {
            (ours(run).await?, theirs().await?)
        } else {
            let took = theirs().await?;
            (ours(run).await?, took)
        };
        rates.push((per_second(rows, drained.all), took.map(|took| per_second(rows, took))));
        peaks.push(drained.peak_mib);
    }
    for (at, (baseline, goal)) in baselines.into_iter().enumerate() {
        let pairs: Vec<_> = rates.iter().map(|(ours, theirs)| (*ours, theirs[at])).collect();
        report.add_pairs(&format!("{name} against {baseline}"), &pairs, "rows/s", goal);
    }
    let memory = format!("{name}: resident memory");
    report.add_absolute(&memory, &Samples(peaks), "MiB", Some(Goal::AtMost(64.0)));
    Ok(())
}

/// Writes all rows in one transaction, with the relay in the stream.
async fn measure_large(report: &mut Report, table: &Table) -> Result<()> {
    table.make_slots(1).await?;
    let consumer = table.take_consumer()?;
    let sql = "SELECT (pg_current_wal_lsn() - '0/0')::bigint";
    let before = table.session.query_number(sql).await?;
    let (drained, ()) = tokio::try_join!(drain(table, &consumer, &[]), table.insert(table.rows))?;
    let log_mib = as_f64(u64::try_from(table.session.query_number(sql).await? - before)? >> 20);
    for (name, value, unit, goal) in [
        ("log", log_mib, "MiB", None),
        ("resident memory", drained.peak_mib, "MiB", Some(Goal::AtMost(128.0))),
        ("reconnects", as_f64(drained.reconnects), "", Some(Goal::AtMost(0.0))),
        ("first event to last", (drained.all - drained.first).as_secs_f64(), "s", None),
    ] {
        report.add_absolute(&format!("large: {name}"), &Samples(vec![value]), unit, goal);
    }
    Ok(())
}
