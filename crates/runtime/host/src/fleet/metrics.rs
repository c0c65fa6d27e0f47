//! The metrics of all members together.
//!
//! Invariant: the number of series does not grow with the number of a fleet's members.
//!
//! # Metrics
//!
//! - `postrider_fleet_members{state}`: members or routes that are `failing`, `waiting`, `awake`,
//!   `asleep` or `elsewhere`
//! - `postrider_fleet_pending_events`: pending events of this relay's members
//! - `postrider_fleet_dead_letters`: dead letters of this relay's members
//! - `postrider_fleet_lag_seconds`: the highest lag among this relay's members
//! - `postrider_fleet_unplanned_lag_seconds{sink}`: the highest lag among the members whose sink is
//!   neither paused nor waits for `max_rate`
//! - `postrider_fleet_connections`: connections that count towards the fleet's limit
//! - `postrider_fleet_waiting_seconds`: the longest that a member has now waited for its turn
//! - `postrider_fleet_slots_held`: slots that this relay holds; only with a control database
//! - `postrider_fleet_problems`: problems with the list of members, the control database or a
//!   server's statistics
//! - `postrider_fleet_wakes_total`: times that a member's relay was started
//! - `postrider_fleet_looks_total`: times that a sleeping member was checked for work

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, gauge};

use super::board::Board;
use super::summary::MemberState;
use crate::gauges::to_f64;
use crate::local_metrics::Series;

/// The values of one member's gauges.
pub(super) type Gauges = Vec<(Arc<Series>, f64)>;

/// Returns the function that merges two members' values of the gauge `name`. Returns `None` if a
/// merged value would have no meaning.
fn choose_merge(name: &str) -> Option<fn(f64, f64) -> f64> {
    let is_count = ["_events", "_bytes", "_rows", "_tables"].iter().any(|end| name.ends_with(end));
    match name {
        "postrider_ready" | "postrider_relays" | "postrider_drained" => None,
        "postrider_partitions" | "postrider_partitions_held" => None,
        "postrider_confirmed_events" | "postrider_dropped_events" => None,
        "postrider_wal_safe_bytes" | "postrider_wal_lost_in_seconds" => Some(f64::min),
        "postrider_seconds_until_unsent_event_expires" => Some(f64::min),
        // The replication slots of one server keep the same log, so a sum would count it twice.
        "postrider_wal_retained_bytes" | "postrider_wal_lag_bytes" => Some(f64::max),
        "postrider_dead_letters" | "postrider_pauses" | "postrider_problems" => Some(|a, b| a + b),
        _ if is_count => Some(|a, b| a + b),
        _ => Some(f64::max),
    }
}

/// Drops the gauges that lose their meaning while a member's relay does not run.
pub(super) fn retain_lasting(gauges: &mut Gauges, has_backlog: bool) {
    gauges.retain(|(series, value)| match series.0.as_str() {
        "postrider_dead_letters" | "postrider_pauses" | "postrider_paused" => *value > 0.0,
        "postrider_later_events" | "postrider_rows_unaccounted" => *value > 0.0,
        "postrider_pending_events" | "postrider_lag_seconds" => has_backlog && *value > 0.0,
        // A route that backs off must still show that it is not ready. Only a route's gauge has a
        // label.
        "postrider_ready" => !series.1.is_empty(),
        _ => false,
    });
    gauges.shrink_to_fit();
}

/// Returns a member's lags, with zero for each lag that a pause or `max_rate` explains. An alert
/// cannot work this out, because the merged gauges do not say which member is paused.
pub(super) fn list_unplanned_lags(gauges: &Gauges) -> Gauges {
    let lags = gauges.iter().filter(|(series, _)| series.0 == "postrider_lag_seconds");
    let convert = |(lag, seconds): &(Arc<Series>, f64)| {
        let is_planned = gauges.iter().any(|(other, value)| {
            matches!(other.0.as_str(), "postrider_paused" | "postrider_rate_limited")
                && other.1 == lag.1
                && *value > 0.0
        });
        let series = ("postrider_fleet_unplanned_lag_seconds".to_owned(), lag.1.clone());
        (Arc::new(series), if is_planned { 0.0 } else { *seconds })
    };
    lags.map(convert).collect()
}

/// The gauges of all members, merged. The recorder cannot forget a series, so a series that was
/// exported once is set at every export.
#[derive(Default)]
pub(super) struct MergedGauges(BTreeMap<Arc<Series>, Option<f64>>);

impl MergedGauges {
    pub(super) fn add(&mut self, gauges: &Gauges) {
        for (series, value) in gauges {
            let merged = self.0.entry(Arc::clone(series)).or_default();
            *merged = match *merged {
                Some(other) if other == 0.0 && *value == 0.0 => continue,
                Some(other) => choose_merge(&series.0).map(|merge| merge(other, *value)),
                None => Some(*value),
            };
        }
    }

    /// Records what was added since the last call.
    pub(super) fn export(&mut self, is_fleet: bool) {
        for (series, value) in &mut self.0 {
            let merge = choose_merge(&series.0);
            // A series that no member has any more must raise no alert. It becomes zero, or NaN
            // where a low value is bad.
            let is_zero_bad =
                series.0 == "postrider_ready" || merge.is_some_and(|merge| merge(0.0, 1.0) == 0.0);
            let value = value.take().unwrap_or(if is_zero_bad { f64::NAN } else { 0.0 });
            if merge.is_some() || !is_fleet {
                gauge!(series.0.clone(), series.1.iter()).set(value);
            }
        }
    }
}

pub(super) fn export_board(board: &Board, longest_wait: Duration) {
    let members = || board.rows.values().map(|row| &row.snapshot);
    for state in MemberState::ALL {
        let count = members().filter(|one| one.state == state).count();
        gauge!("postrider_fleet_members", "state" => state.as_str()).set(to_f64(count as u64));
    }
    let counts = || members().map(|one| one.counts);
    gauge!("postrider_fleet_pending_events").set(to_f64(counts().map(|it| it.pending).sum()));
    gauge!("postrider_fleet_dead_letters").set(to_f64(counts().map(|it| it.dead_letters).sum()));
    gauge!("postrider_fleet_lag_seconds").set(counts().map(|it| it.lag).max().unwrap_or_default());
    gauge!("postrider_fleet_connections").set(to_f64(board.connections as u64));
    gauge!("postrider_fleet_waiting_seconds").set(longest_wait);
    gauge!("postrider_fleet_problems").set(to_f64(board.problems.len() as u64));
    if let Some(slots) = &board.slots {
        gauge!("postrider_fleet_slots_held").set(to_f64(slots.held.len() as u64));
        gauge!("postrider_drained").set(f64::from(slots.is_drained));
    }
    if board.is_fleet {
        gauge!("postrider_ready").set(f64::from(board.unready.is_none()));
    }
    counter!("postrider_fleet_wakes_total").absolute(board.wakes);
    counter!("postrider_fleet_looks_total").absolute(board.checks);
}

#[cfg(test)]
mod tests {
    use metrics::with_local_recorder;

    use super::*;
    use crate::local_metrics::LocalMetrics;

    #[test]
    fn a_pause_or_a_rate_explains_only_the_lag_of_its_own_sink() {
        let member = LocalMetrics::new(&["partition"]);
        with_local_recorder(&*member, || {
            for sink in ["limited", "paused", "slow"] {
                gauge!("postrider_lag_seconds", "sink" => sink, "partition" => "0").set(9.0);
                // Each sink has a paused key, which explains no lag.
                gauge!("postrider_pauses", "sink" => sink).set(1.0);
                gauge!("postrider_paused", "sink" => sink, "partition" => "0")
                    .set(f64::from(sink == "paused"));
                gauge!("postrider_rate_limited", "sink" => sink).set(f64::from(sink == "limited"));
            }
        });
        let lags = BTreeMap::from_iter(list_unplanned_lags(&member.flush()));
        assert_eq!(Vec::from_iter(lags.into_values()), [0.0, 0.0, 9.0]);
    }

    #[test]
    fn the_gauges_of_members_are_merged_and_end_with_them() {
        let mut merged = MergedGauges::default();
        for (name, value) in [("a", 2.0), ("b", 1.0)] {
            let member = LocalMetrics::new(&["route"]);
            with_local_recorder(&*member, || {
                gauge!("postrider_outstanding_events", "route" => name).set(value);
                gauge!("postrider_sink_state").set(value);
                gauge!("postrider_wal_safe_bytes").set(value);
                gauge!("postrider_partitions_held").set(value);
            });
            merged.add(&member.flush());
        }
        let process = LocalMetrics::new(&[]);
        for expected in ["[3.0, 2.0, 1.0]", "[0.0, 0.0, NaN]"] {
            with_local_recorder(&*process, || merged.export(true));
            assert_eq!(format!("{:?}", BTreeMap::from_iter(process.flush()).values()), expected);
        }
    }
}
