//! The verdict on all sinks of a schedule.
//!
//! Each sink's order is checked against the promises, and against the unfiltered sink's order.
//! Events for later have no known position, so duplicates are judged coarsely: a lease that was not
//! handed over excuses one repetition of whatever had arrived by then.

use std::collections::BTreeMap;
use std::process::Stdio;

use anyhow::{Context, Result};
use postrider_core::Timestamp;
use serde_json::Value;

use super::rate::Extremes;
use super::sinks::{LIMITED, SINKS, UNFILTERED};
use super::truth::Truth;
use crate::deliveries::Delivery;
use crate::fixture::{CommittedEvent, Coverage};
use crate::relays::{Setup, build_command};
use crate::runner::Runner;
use crate::verdict::{self, Evaluation, SourceState};

/// How many findings of one kind are shown.
const MAX_EXAMPLES: usize = 5;

pub(super) fn evaluate(
    runner: &mut Runner<'_>,
    truth: &Truth,
    steady: Timestamp,
    judges_times: bool,
) -> Result<(Evaluation, BTreeMap<&'static str, usize>)> {
    let all = runner.destinations()[UNFILTERED].read_deliveries()?;
    let all = Vec::from_iter(all.deliveries.iter().map(Delivery::id));
    let is_complete = truth.list_messages().all(|message| all.contains(&message.id));
    let mut total = Evaluation::default();
    let mut counts = BTreeMap::from(truth.count());
    for (at, sink) in SINKS.iter().enumerate() {
        let arrived = runner.destinations()[at].read_deliveries()?;
        let own = Vec::from_iter(arrived.deliveries.iter().map(Delivery::id));
        let order = truth.sort_by_arrival(if is_complete { &all } else { &own });
        let wanted = order.iter().copied().filter(|message| (sink.is_wanted)(message)).cloned();
        let committed = Vec::from_iter(wanted.map(|message| CommittedEvent {
            message,
            partition: String::new(),
            place: 0,
        }));
        *counts.entry("filtered").or_default() += order.len() - committed.len();
        let published = runner.fixture().data().count_published(sink.name)?;
        let state = SourceState { committed, published, ..SourceState::default() };
        let mut incidents = runner.collect_incidents(at, sink.name)?;
        for (takeover, _) in &mut incidents.takeovers {
            takeover.partition.clear();
            takeover.covered = Coverage::Events([].into());
        }
        let mut judged = verdict::evaluate(&state, &arrived, &incidents);
        let inversions = truth.find_inversions(&own);
        judged.verdict.inversions = judged.verdict.inversions.max(inversions.len() as u64);
        judged.findings.extend(inversions.into_iter().take(MAX_EXAMPLES));
        judged.findings.iter_mut().for_each(|text| *text = format!("{}: {text}", sink.name));
        total.add(judged, None);
    }
    let requests = Vec::from_iter(runner.destinations().iter().map(|sink| sink.list_requests()));
    let broken = truth.find_broken_promises(&requests.concat());
    total.findings.extend(broken.into_iter().take(MAX_EXAMPLES));
    if counts["later"] == 0 || counts["cancelled"] == 0 {
        total.findings.push("nothing was delayed or cancelled, so nothing is proved".to_owned());
    }
    let times = Vec::from_iter(requests[LIMITED].iter().map(|(_, at)| *at));
    let extremes = Extremes::find(&times, steady);
    total.findings.extend(extremes.find_violation(judges_times));
    counts.extend(extremes.count());
    Ok((total, counts))
}

/// Runs `postrider verify`. Returns its output unless each sink has accounted for all `events`.
pub(super) fn find_imbalance(setup: &Setup, events: usize) -> Result<Option<String>> {
    let mut command = build_command(&setup.binary, &setup.folder.join("relay-1.toml"), "verify");
    let output = command.arg("--json").stdout(Stdio::piped()).output().context("run verify")?;
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let consumers = report["consumers"].as_array().into_iter().flatten();
    let balanced = consumers.filter(|one| one["result"] == "balanced" && one["recorded"] == events);
    if output.status.success() && balanced.count() == SINKS.len() {
        return Ok(None);
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Ok(Some(format!("verify does not balance at {events} events: {report} {errors}")))
}
