//! Draining a backlog from the log: the relay against pg_recvlogical, which does nothing with it.
//!
//! Invariant: both read the same log in the same round, the relay first or last in turn.

use anyhow::Result;

use super::BenchSettings;
use super::backlog::Backlog;
use crate::figure::{Goal, Report, Samples};
use crate::fixtures::per_second;
use crate::postgres::server::BenchServer;

/// How the events were committed.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransactionShape {
    pub(super) figure: &'static str,
    memory: &'static str,
    per_transaction: u64,
    /// The relay's events a second against pg_recvlogical's.
    goal: f64,
}

pub(super) const SHAPES: [TransactionShape; 2] = [
    TransactionShape {
        figure: "drain1: one-row transactions",
        memory: "drain1: resident memory",
        per_transaction: 1,
        goal: 1.0,
    },
    TransactionShape {
        figure: "drain1000: 1,000-row transactions",
        memory: "drain1000: resident memory",
        per_transaction: 1_000,
        goal: 1.0,
    },
];

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
    shape: TransactionShape,
) -> Result<()> {
    let backlog = Backlog::make(measured, setting.events, shape.per_transaction).await?;
    if !setting.smoke {
        // The first one finds the log cold.
        backlog.drain_with_recvlogical().await?;
    }
    let mut pairs = Vec::new();
    let mut peaks = Vec::new();
    for run in 0..setting.runs {
        let before =
            if run % 2 == 1 { Some(backlog.drain_with_recvlogical().await?) } else { None };
        let relayed = backlog.drain_with_relay().await?;
        let received = match before {
            Some(before) => before,
            None => backlog.drain_with_recvlogical().await?,
        };
        let rate = |took| per_second(backlog.events, took);
        pairs.push((rate(relayed.all), rate(received)));
        peaks.push(relayed.peak_mib);
    }
    report.add_ratio(shape.figure, &pairs, "events/s", Goal::AtLeast(shape.goal));
    report.add_absolute(shape.memory, &Samples(peaks), "MiB", Some(Goal::AtMost(64.0)));
    Ok(())
}
