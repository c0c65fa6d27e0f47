//! Measures the catch-up from the table after a slot is lost.
//!
//! Invariant: the checkpoint is from before the first row; the time ends with the last event.

use anyhow::{Result, ensure};

use super::BenchSettings;
use super::backlog::Backlog;
use super::child;
use crate::figure::{Goal, Report, Samples};
use crate::fixtures::per_second;
use crate::postgres::server::BenchServer;
use crate::postgres::tables;

/// As they are committed hardly changes how the table is read.
const PER_TRANSACTION: u64 = 100;

pub(super) async fn measure(
    report: &mut Report,
    measured: &BenchServer,
    setting: &BenchSettings,
) -> Result<()> {
    let backlog = Backlog::make(measured, setting.events, PER_TRANSACTION).await?;
    let mut pairs = Vec::new();
    let mut times = Vec::new();
    let mut peaks = Vec::new();
    for run in 0..setting.runs {
        let copied = || tables::time_outbox_copy(&backlog.session, backlog.events);
        let before = if run % 2 == 1 { Some(copied().await?) } else { None };
        backlog.put_back().await?;
        backlog.drop_slot(&backlog.ours).await?;
        let url = backlog.database.url();
        let drained = child::drain_in_child(&url, &backlog.ours, backlog.events).await?;
        ensure!(drained.catch_ups == 1, "{} catch-ups instead of one", drained.catch_ups);
        let copied = match before {
            Some(before) => before,
            None => copied().await?,
        };
        let rate = |took| per_second(backlog.events, took);
        pairs.push((rate(drained.all), rate(copied)));
        times.push(drained.all.as_secs_f64());
        peaks.push(drained.peak_mib);
    }
    report.add_ratio("recovery against COPY", &pairs, "events/s", Goal::AtLeast(0.3));
    let most = |goal| Some(Goal::AtMost(goal));
    report.add_absolute("recovery, all missed rows", &Samples(times), "s", most(60.0));
    report.add_absolute("recovery: resident memory", &Samples(peaks), "MiB", None);
    Ok(())
}
