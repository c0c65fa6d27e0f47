//! The snapshot of many tables with one row each.
//!
//! Invariant: each run has a new consumer, so its time includes creating the slot.

use std::time::Duration;

use anyhow::{Context, Result};
use postrider_source_postgres_changes::{Envelope, SnapshotMode};

use super::child::{build_command, open_source};
use crate::figure::{Goal, Report, Samples};
use crate::postgres::server::{BenchServer, Session};
use crate::postgres::tables::time_copy;
use crate::wal::child::run_drain;

/// A large application has about so many tables.
const TABLES: u64 = 1_500;
/// Ten milliseconds for each of those, in seconds.
const GOAL_S: f64 = 15.0;

pub(super) async fn measure(report: &mut Report, server: &BenchServer, runs: usize) -> Result<()> {
    let tables = report.size().pick(20, TABLES, TABLES);
    let database = server.create_database()?;
    let session = Session::open(&database).await?;
    let create = format!(
        "DO $$ BEGIN FOR n IN 1..{tables} LOOP
            EXECUTE format('CREATE TABLE t%s (id bigint PRIMARY KEY, note text);
                INSERT INTO t%1$s VALUES (1, ''one'')', n);
            IF n % 100 = 0 THEN COMMIT; END IF;
        END LOOP; END $$"
    );
    session.run(&create).await?;
    let source = open_source(&database.url(), SnapshotMode::Never, Envelope::Native).await?;
    source.prepare().await.context("publish the tables")?;
    session.run("ANALYZE").await?;
    let mut pairs = Vec::new();
    for run in 0..runs {
        let mut command = build_command(&database.url(), &format!("many_{run}"))?;
        command.args(["--events", &tables.to_string(), "--snapshot"]);
        let ours = run_drain(command).await?.all;
        let mut theirs = Duration::ZERO;
        for number in 1..=tables {
            theirs += time_copy(&session, &format!("public.t{number}"), 1).await?;
        }
        pairs.push((ours.as_secs_f64(), theirs.as_secs_f64()));
    }
    let times = Samples(pairs.iter().map(|(ours, _)| *ours).collect());
    report.add_absolute("many tables: snapshot", &times, "s", Some(Goal::AtMost(GOAL_S)));
    report.add_ratio_without_goal("many tables: snapshot against COPY", &pairs, "s");
    Ok(())
}
