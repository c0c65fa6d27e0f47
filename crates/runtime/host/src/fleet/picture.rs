//! The whole fleet as this relay knows it: its own members, and the summaries of the other relays.
//!
//! Invariant: the figures of another relay's member are current, marked as old, or absent. Nothing
//! here affects the schedule or the metrics.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::{LeaseInfo, Notice, RelayId, codes};
use tokio::time::Instant;

use super::board::{Board, MemberSnapshot, Row, SharedReport};
use super::summary::{Counts, MemberState, RelayFacts, Report, Summary, hash_names};
use crate::build::describe_version;
use crate::bulletin::describe_failure;

/// The age at which a summary is old. Three rounds of reading have failed by then.
const OLD_AFTER: Duration = Duration::from_secs(10);
/// How long a report may be old or absent before that needs attention. It is twice the 5 s that
/// figures take to reach the other relays, so that a planned handover raises no alarm.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// All members and relays of a fleet at one moment.
pub struct Picture {
    /// The members, worst first.
    pub members: Vec<MemberView>,
    /// The live relays. The list is empty without `[fleet.control]`.
    pub relays: Vec<RelayView>,
    /// A count that grows with each event that any relay delivers. Only its growth has a meaning.
    pub published: u64,
    /// The connections that this relay may have open now, also those that read statistics.
    pub connections: usize,
    /// The number of slots whose lease this relay holds. `None` without `[fleet.control]`.
    pub slots_held: Option<usize>,
}

/// One member, whichever relay serves it.
pub struct MemberView {
    /// The member on this relay alone.
    pub local: MemberSnapshot,
    /// What the member is doing on its relay. `None` if no relay has reported it.
    pub state: Option<MemberState>,
    /// The live relay that serves the member, if that is known.
    pub relay: Option<RelayId>,
    /// Why the member fails, if it does.
    pub problem: Option<Notice>,
    /// `None` if no relay is known to have read the member's database.
    pub counts: Option<Counts>,
    /// Whether the state and the counts are the last known ones, and may have changed since.
    pub is_old: bool,
    /// Whether the member's report has been old or absent for longer than a handover takes.
    pub is_overdue: bool,
    /// Whether most attempts fail at one of the member's sinks.
    pub has_failing_sink: bool,
}

/// One live relay.
pub struct RelayView {
    /// The relay's id in the control database.
    pub id: RelayId,
    /// Whether this is the relay of this process.
    pub is_this: bool,
    /// `None` if the relay has not posted its summary yet.
    pub facts: Option<RelayFacts>,
    /// The problem of [`RelayFacts::problem`], if the relay is another one.
    pub problem: Option<Notice>,
    /// Whether `facts` may have changed since they were read.
    pub is_old: bool,
}

impl Board {
    pub(super) fn take_leases(&mut self, leases: Vec<LeaseInfo>) {
        let held = leases.into_iter().filter(|lease| !lease.remaining.is_zero());
        self.peers.holders =
            held.filter_map(|one| Some((one.partition.to_numbers()?.0, one.holder))).collect();
    }

    fn take_facts(&mut self, relay: &RelayId, mut facts: RelayFacts, now: Instant) {
        let peers = &mut self.peers;
        if let Some((known, _)) = peers.facts.get(relay) {
            // A read during the relay's write may return its previous summary.
            facts.published = facts.published.max(known.published);
            peers.published = peers.published.saturating_add(facts.published - known.published);
        }
        peers.facts.insert(relay.clone(), (facts, now));
    }

    fn is_served_here(&self, row: &Row) -> bool {
        let slots = self.slots.as_ref().zip(row.snapshot.slot);
        slots.is_none_or(|(slots, slot)| slots.held.contains(&slot))
    }

    fn list_live(&self) -> &[RelayId] {
        self.slots.as_ref().map(|slots| slots.relays.as_slice()).unwrap_or_default()
    }

    /// Returns the live relays other than this one.
    pub(super) fn list_peers(&self) -> Vec<RelayId> {
        let live = self.list_live().iter();
        live.filter(|relay| Some(*relay) != self.relay.as_ref()).cloned().collect()
    }

    /// Returns the other relay that holds the member's slot.
    fn find_holder(&self, row: &Row) -> Option<&RelayId> {
        let holder = self.peers.holders.get(&row.snapshot.slot?)?;
        (Some(holder) != self.relay.as_ref() && self.list_live().contains(holder)).then_some(holder)
    }

    pub(super) fn collect_facts(&self) -> RelayFacts {
        let problem = self.problems.values().next();
        RelayFacts {
            slots: self.slots.as_ref().map_or(0, |slots| slots.held.len() as u64),
            is_drained: self.slots.as_ref().is_some_and(|slots| slots.is_drained),
            published: self.count_published() + self.published_of_removed,
            problem: problem.map(|problem| problem.code.unwrap_or(codes::RELAY_READY)),
            version: describe_version(),
        }
    }

    /// Returns the reports of the members that this relay serves. A refused entry is left out,
    /// because every relay sees it in the list, and its name may be any text.
    pub(super) fn list_reports(&self) -> Vec<(String, Report)> {
        let rows = self.rows.iter();
        let own = rows.filter(|(_, row)| row.spec.is_some() && self.is_served_here(row));
        own.map(|(name, row)| (name.clone(), row.build_report())).collect()
    }

    /// Takes in the summaries of the other relays. Returns whether they cover all members of other
    /// relays; if not, a slot may have a new holder.
    pub(super) fn take_summaries(&mut self, summaries: &[(RelayId, Summary)]) -> bool {
        let now = Instant::now();
        let mut by_holder = BTreeMap::<Option<RelayId>, Vec<String>>::new();
        for (name, row) in &self.rows {
            if row.spec.is_some() && !self.is_served_here(row) {
                by_holder.entry(self.find_holder(row).cloned()).or_default().push(name.clone());
            }
        }
        let mut is_complete = true;
        for (relay, summary) in summaries {
            self.take_facts(relay, summary.facts.clone(), now);
            let names = by_holder.remove(&Some(relay.clone())).unwrap_or_default();
            // A relay with another list of members, or with other slots, may not serve a member
            // that its summary leaves out.
            let has_same_names = summary.names == hash_names(names.iter().map(String::as_str));
            is_complete &= has_same_names;
            for name in &names {
                let usual = has_same_names.then_some(summary.usual);
                let report = summary.unusual.get(name).copied().or(usual);
                if let Some((row, report)) = self.rows.get_mut(name).zip(report) {
                    let author = Some(relay.clone());
                    row.shared = Some(SharedReport { report, author, read_at: now });
                }
            }
        }
        let live = self.list_peers();
        self.peers.facts.retain(|relay, _| live.contains(relay));
        is_complete && by_holder.is_empty()
    }

    /// Returns the latest report about a member, whichever relay has made it.
    fn find_report(&self, row: &Row) -> Option<Report> {
        if self.is_served_here(row) {
            return Some(row.build_report());
        }
        let shared = row.shared.as_ref()?;
        let author = shared.author.as_ref().or(self.relay.as_ref());
        let is_current = author == self.find_holder(row) && shared.read_at.elapsed() < OLD_AFTER;
        Some(Report { is_old: shared.report.is_old || !is_current, ..shared.report })
    }

    /// Notes since when each member's report has been old or absent.
    pub(super) fn track_outdated(&mut self, now: Instant) {
        let outdated =
            Vec::from_iter(self.rows.values().map(|row| is_outdated(self.find_report(row))));
        for (row, is_outdated) in self.rows.values_mut().zip(outdated) {
            row.outdated_since = is_outdated.then_some(row.outdated_since.unwrap_or(now));
        }
    }

    pub(super) fn view_member(&self, row: &Row) -> MemberView {
        let mut problem = row.snapshot.problem.clone();
        let mut relay = self.relay.as_ref();
        let report = self.find_report(row);
        if self.is_served_here(row) {
            problem = problem.or_else(|| find_peer_fault(row));
        } else {
            relay = self.find_holder(row);
            if let Some(shared) = &row.shared
                && problem.is_none()
                && shared.report.state == MemberState::Failing
            {
                let author = shared.author.as_ref().or(self.relay.as_ref());
                problem = author.map(|one| describe_failure(one.as_str(), shared.report.code));
            }
        }
        let failing = problem.is_some().then_some(MemberState::Failing);
        let has_lasted = row.outdated_since.is_some_and(|since| since.elapsed() >= OVERDUE_AFTER);
        MemberView {
            local: row.take_snapshot(),
            state: failing.or(report.map(|report| report.state)),
            relay: relay.cloned(),
            problem,
            counts: report.and_then(|report| report.counts),
            is_old: report.is_some_and(|report| report.is_old),
            is_overdue: has_lasted && is_outdated(report),
            has_failing_sink: report.is_some_and(|report| report.has_failing_sink),
        }
    }

    fn view_relay(&self, id: &RelayId) -> RelayView {
        let is_this = Some(id) == self.relay.as_ref();
        let known = self.peers.facts.get(id);
        let problem = known.and_then(|(facts, _)| facts.problem);
        RelayView {
            id: id.clone(),
            is_this,
            facts: is_this.then(|| self.collect_facts()).or(known.map(|(facts, _)| facts.clone())),
            problem: problem.map(|code| describe_failure(id.as_str(), Some(code))),
            is_old: known.is_some_and(|(_, read_at)| read_at.elapsed() >= OLD_AFTER),
        }
    }

    pub(super) fn take_picture(&self) -> Picture {
        let mut members = Vec::from_iter(self.rows.values().map(|row| self.view_member(row)));
        members.sort_by_key(|one| {
            let Counts { lag, dead_letters, pauses, .. } = one.counts.unwrap_or_default();
            let figures = (lag.as_secs(), dead_letters, one.has_failing_sink, pauses);
            (Reverse((one.problem.is_some(), figures)), one.state)
        });
        let mut ids = self.list_peers();
        ids.extend(self.relay.clone());
        ids.sort();
        Picture {
            members,
            relays: ids.iter().map(|id| self.view_relay(id)).collect(),
            published: self.collect_facts().published.saturating_add(self.peers.published),
            connections: self.connections,
            slots_held: self.slots.as_ref().map(|slots| slots.held.len()),
        }
    }
}

/// Returns a failure of a `[[route]]` on another relay. Every relay runs every such route.
fn find_peer_fault(row: &Row) -> Option<Notice> {
    let faults = row.route.as_ref()?.started.borrow().as_ref().ok()?.list_peer_reasons();
    faults.into_iter().find(|it| !it.is_of_event()).map(|it| it.code.notice(it.text))
}

fn is_outdated(report: Option<Report>) -> bool {
    report.is_none_or(|report| report.is_old)
}

#[cfg(test)]
mod tests {
    use postrider_core::Clock;
    use postrider_relay::SystemClock;

    use super::*;

    #[test]
    fn old_figures_are_overdue_only_once_they_have_lasted_without_a_break() {
        let set_counted = |board: &mut Board, is_counted: bool| {
            let row = board.rows.entry("acme".to_owned()).or_default();
            row.counted_at = Some(SystemClock.now());
            if !is_counted {
                row.keep_last_report();
            }
        };
        let track = |board: &mut Board, now: Instant| {
            board.track_outdated(now);
            let view = board.view_member(&board.rows["acme"]);
            [view.is_old, view.is_overdue]
        };
        let mut board = Board::default();
        let now = Instant::now();
        set_counted(&mut board, false);
        assert_eq!(track(&mut board, now - OVERDUE_AFTER), [true, true]);
        assert_eq!(track(&mut board, now), [true, true]);
        set_counted(&mut board, true);
        assert_eq!(track(&mut board, now), [false, false]);
        set_counted(&mut board, false);
        assert_eq!(track(&mut board, Instant::now()), [true, false]);
    }
}
