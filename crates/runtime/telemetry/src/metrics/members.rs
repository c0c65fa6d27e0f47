//! The series of a fleet's worst members: first those that fail, and then those with the most lag.
//!
//! Invariant: they are made for each export, so a member that is removed leaves no series behind.
//!
//! # Metrics
//!
//! - `postrider_member_failing{member}`: 1 if the member fails
//! - `postrider_member_lag_seconds{member}`: age of the member's oldest pending event
//! - `postrider_member_pending_events{member}`: the member's pending events, over all sinks
//! - `postrider_member_dead_letters{member}`: the member's dead letters, over all sinks
//! - `postrider_member_published_total{member}`: the member's events that this relay has delivered

use postrider_host::fleet::{FleetHandle, MemberState};
use postrider_host::to_f64;
use postrider_recorder::Metrics;

/// Adds series for up to `limit` members of this relay to every export of `all`. Failing members
/// come first, and then those with the most lag.
pub fn export_members(all: &Metrics, fleet: FleetHandle, limit: usize) {
    all.add_collector(move || {
        let members = fleet.list_members().into_iter();
        for one in members.filter(|one| one.state != MemberState::Elsewhere).take(limit) {
            let labels = [("member", one.name)];
            for (name, value) in [
                ("postrider_member_failing", f64::from(one.state == MemberState::Failing)),
                ("postrider_member_lag_seconds", one.counts.lag.as_secs_f64()),
                ("postrider_member_pending_events", to_f64(one.counts.pending)),
                ("postrider_member_dead_letters", to_f64(one.counts.dead_letters)),
            ] {
                metrics::gauge!(name, &labels).set(value);
            }
            metrics::counter!("postrider_member_published_total", &labels).absolute(one.published);
        }
    });
}
