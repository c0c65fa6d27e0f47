//! One table of all sides, with what each guarantees.
//!
//! Invariant: a cell is the median of the runs, except that lost and repeated events are summed.

use super::comparison::Candidate;
use super::drain::DrainResult;
use super::peer::Peer;
use crate::figure::Samples;
use crate::postgres::paced::Latencies;

pub(super) const HEAD: &str = "\
| route | relay | events/s with warm-up | warm (second half) | processor us/event | peak MiB \
| lost | repeated | p50 ms | p99 ms | guarantees as configured |
|---|---|--:|--:|--:|--:|--:|--:|--:|--:|---|";

/// Returns the row of one side. What was not measured stays empty.
pub(super) fn format_row(
    route: &str,
    side: Candidate,
    drained: &[DrainResult],
    waits: &[Latencies],
) -> String {
    let median = |values: Vec<f64>, decimals: usize| {
        if values.is_empty() {
            String::new()
        } else {
            format!("{:.decimals$}", Samples(values).median())
        }
    };
    let of_drain = |value: fn(&DrainResult) -> f64, decimals| {
        median(drained.iter().map(value).collect(), decimals)
    };
    let sum = |count: fn(&DrainResult) -> u64| {
        drained.iter().map(count).reduce(|a, b| a + b).map(|n| n.to_string()).unwrap_or_default()
    };
    let percentile = |percent| median(waits.iter().map(|run| run.percentile(percent)).collect(), 2);
    let cells = [
        of_drain(|run| run.rate, 0),
        of_drain(|run| run.late_rate, 0),
        of_drain(|run| run.cpu, 1),
        of_drain(|run| run.peak_mib, 0),
        sum(|run| run.lost),
        sum(|run| run.repeated),
        percentile(50),
        percentile(99),
    ];
    format!("| {route} | {} | {} | {} |", side.name(), cells.join(" | "), list_guarantees(side))
}

/// Returns what a side guarantees with the settings that the benchmark gives it.
fn list_guarantees(side: Candidate) -> &'static str {
    match side {
        Candidate::Log | Candidate::Feed | Candidate::Baseline => {
            "at least once; order per key; event id; leases; dead letters"
        }
        Candidate::Peer(Peer::Debezium) => {
            "at least once; order per key; event id; stops at an error"
        }
        Candidate::Peer(Peer::MqBridge) => "at least once; the row as JSON, without a key or an id",
    }
}
