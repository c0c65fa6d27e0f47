//! One schedule's verdict, and whether it passes.
//!
//! Invariant: a schedule passes only if every count does, event by event; nothing evens out.

use std::collections::{HashMap, HashSet};

use postrider_conformance::oracle::{AppendedEvent, RunInfo, Verdict};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;

use crate::allowance::{Incidents, Replacement, count_allowed_duplicates};
use crate::deliveries::{Deliveries, Delivery, DeliveryPosition};
use crate::fixture::{CommittedEvent, Coverage};

/// What the schedule's database says at the end.
#[derive(Debug, Clone, Default)]
pub struct SourceState {
    /// Every committed event, in the order of commits.
    pub committed: Vec<CommittedEvent>,
    /// Events in the outbox whose business row is missing.
    pub events_alone: i64,
    /// Business rows whose event is missing.
    pub rows_alone: i64,
    /// Events that the checkpoints count as published.
    pub published: i64,
    /// Events pending or among the dead letters after all has healed.
    pub unsettled: i64,
}

/// The counts of one schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Evaluation {
    /// The oracle's counts.
    pub verdict: Verdict,
    /// How many duplicates the faults account for.
    pub duplicates_allowed: u64,
    /// What is wrong, for people; empty if nothing is.
    pub findings: Vec<String>,
}

impl Evaluation {
    /// Adds what a sink got. One beside the first is named and reported by its findings, of which
    /// every wrong count is one: the counts are those of the sink that was asked for.
    pub fn add(&mut self, other: Self, name: Option<&str>) {
        if name.is_none() {
            self.verdict = self.verdict.merge(other.verdict);
            self.duplicates_allowed += other.duplicates_allowed;
        }
        let named = other.findings.into_iter().map(|finding| match name {
            Some(name) => format!("{name}: {finding}"),
            None => finding,
        });
        self.findings.extend(named);
    }

    /// Returns whether every promise was kept.
    pub fn has_passed(&self) -> bool {
        let run = RunInfo { duplicates_allowed: self.duplicates_allowed, ..RunInfo::default() };
        self.verdict.is_passing(&run) && self.findings.is_empty()
    }
}

fn to_appended(committed: &[CommittedEvent]) -> Vec<AppendedEvent> {
    committed.iter().map(|event| AppendedEvent { message: event.message.clone() }).collect()
}

/// The evaluation of a database that was replaced by an older copy.
#[derive(Default)]
struct RestoreResult {
    findings: Vec<String>,
    /// Events that never were, as the copy sees it.
    undone: HashSet<EventId>,
    /// Events that were committed once in each of them: what was prepared before the copy was made.
    again: HashSet<EventId>,
}

/// What a database that was replaced by an older copy had promised until then: of the events that
/// are in the copy, too, the rest is judged with all others.
fn evaluate_replaced(
    replaced: &Replacement,
    arrived: &Deliveries,
    committed: &[CommittedEvent],
) -> RestoreResult {
    let past = &replaced.past;
    let ids = |events: &[CommittedEvent]| -> HashSet<EventId> {
        events.iter().map(|event| event.message.id).collect()
    };
    let known = ids(&past.committed);
    let now = ids(committed);
    let (again, undone): (HashSet<EventId>, HashSet<EventId>) =
        known.difference(&past.shared).partition(|id| now.contains(id));
    let is_relevant = |delivery: &&Delivery| {
        known.contains(&delivery.id()) && delivery.is_before(&replaced.at)
            || undone.contains(&delivery.id())
    };
    let relevant = arrived.deliveries.iter().filter(is_relevant);
    let log: Vec<ReceivedMessage> = relevant.map(|delivery| delivery.message.clone()).collect();
    let verdict = Verdict::compare(&to_appended(&past.committed), &log);
    let mut findings = Vec::new();
    if verdict.inversions > 0 {
        let count = verdict.inversions;
        findings.push(format!("{count} events of the replaced database arrived out of order"));
    }
    if verdict.altered > 0 {
        let count = verdict.altered;
        findings.push(format!("{count} events of the replaced database arrived altered"));
    }
    RestoreResult { findings, undone, again }
}

/// Events that were durable at a take-over and no longer at the next one: what is delivered stays
/// delivered, also when a slot is lost.
fn count_forgotten(committed: &[CommittedEvent], incidents: &Incidents) -> u64 {
    let pairs = incidents.takeovers.iter().zip(incidents.takeovers.iter().skip(1));
    let lost = pairs.map(|((before, _), (after, _))| {
        if matches!(after.covered, Coverage::UpTo(_)) {
            return 0;
        }
        let is_lost =
            |event: &&CommittedEvent| before.covered.has(event) && !after.covered.has(event);
        committed.iter().filter(is_lost).count() as u64
    });
    lost.sum()
}

/// Counts the keys whose last stored record is not their newest event. Compaction keeps only that
/// record, and dropping duplicates by id does not repair it.
fn count_stale_keys(committed: &[CommittedEvent], arrived: &Deliveries) -> u64 {
    let list_last = |messages: &mut dyn Iterator<Item = &ReceivedMessage>| {
        HashMap::<_, _>::from_iter(messages.map(|message| (message.key.clone(), message.id)))
    };
    let is_stored = |one: &&Delivery| matches!(one.place, DeliveryPosition::Stored { .. });
    let last = list_last(&mut arrived.deliveries.iter().filter(is_stored).map(|one| &one.message));
    let newest = list_last(&mut committed.iter().map(|event| &event.message));
    last.iter().filter(|(key, id)| newest.get(*key).is_some_and(|own| own != *id)).count() as u64
}

/// Compares what was committed with what arrived.
pub fn evaluate(state: &SourceState, arrived: &Deliveries, incidents: &Incidents) -> Evaluation {
    let committed = &state.committed;
    let RestoreResult { mut findings, undone, again } = match &incidents.replaced {
        Some(replaced) => evaluate_replaced(replaced, arrived, committed),
        None => RestoreResult::default(),
    };
    let log: Vec<ReceivedMessage> = arrived
        .deliveries
        .iter()
        .filter(|delivery| !undone.contains(&delivery.id()))
        .map(|delivery| delivery.message.clone())
        .collect();
    let mut verdict = Verdict::compare(&to_appended(committed), &log);
    // What can't be read is an altered message at best.
    verdict.altered += arrived.unreadable.len() as u64;
    let mut allowed = count_allowed_duplicates(committed, arrived, incidents);
    allowed.retain(|id, _| !undone.contains(id));
    for id in again {
        *allowed.entry(id).or_default() += 1;
    }
    let mut extra: HashMap<_, u64> = HashMap::new();
    for message in &log {
        *extra.entry(message.id).or_default() += 1;
    }
    let unexplained: u64 = extra
        .iter()
        .map(|(id, times)| (times - 1).saturating_sub(allowed.get(id).copied().unwrap_or(0)))
        .sum();
    let mut find = |count: u64, what: &str| {
        if count > 0 {
            findings.push(format!("{count} {what}"));
        }
    };
    find(verdict.missing, "committed events never arrived");
    find(verdict.inversions, "events arrived behind a later one of their key");
    find(verdict.phantom, "events arrived that were never committed");
    find(verdict.altered, "events arrived altered or unreadable");
    // A relay that was stopped past its lease still sends what it had, whenever it goes on.
    if arrived.ends_calmly || (incidents.pauses.is_empty() && incidents.replaced.is_none()) {
        find(count_stale_keys(committed, arrived), "keys whose last record is not their newest");
    }
    find(unexplained, "duplicates that no fault accounts for");
    find(
        count_forgotten(committed, incidents),
        "durable events were open again at a later take-over",
    );
    find(state.events_alone.unsigned_abs(), "events without their business row");
    find(state.rows_alone.unsigned_abs(), "business rows without their event");
    find(state.unsettled.unsigned_abs(), "events still pending or among the dead letters");
    if state.published != committed.len() as i64 {
        let published = state.published;
        let committed = committed.len();
        findings.push(format!("checkpoints count {published} events as published of {committed}"));
    }
    if committed.is_empty() {
        findings.push("nothing was appended, so nothing is proved".to_owned());
    }
    findings.extend(arrived.unreadable.iter().take(3).cloned());
    Evaluation { verdict, duplicates_allowed: allowed.values().sum(), findings }
}

#[cfg(test)]
pub(crate) mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::deliveries::{DeliveryPosition, Mark};
    use crate::fixture::{ReplacedHistory, Takeover};

    /// An event of key `k` with its number as payload.
    pub(crate) fn message(id: u128) -> ReceivedMessage {
        ReceivedMessage {
            id: EventId::from_uuid(Uuid::from_u128(id)),
            key: "k".into(),
            topic: "t".into(),
            event_type: "T".into(),
            content_type: "text/plain".into(),
            headers: vec![],
            payload: id.to_string().into_bytes(),
        }
    }

    fn source_state(ids: &[u128]) -> SourceState {
        let committed = ids.iter().enumerate().map(|(at, id)| CommittedEvent {
            message: message(*id),
            partition: "0/1".into(),
            place: at as u128 + 1,
        });
        SourceState {
            committed: committed.collect(),
            published: ids.len() as i64,
            ..SourceState::default()
        }
    }

    fn arrived(ids: &[u128]) -> Deliveries {
        let deliveries = ids.iter().enumerate().map(|(at, id)| Delivery {
            message: message(*id),
            place: DeliveryPosition::Request { begun: at as u64, relay: 1 },
        });
        Deliveries { deliveries: deliveries.collect(), ..Deliveries::default() }
    }

    fn evaluate_plain(state: &SourceState, arrived: &Deliveries) -> Evaluation {
        evaluate(state, arrived, &Incidents::default())
    }

    #[test]
    fn a_faithful_schedule_passes() {
        let evaluation = evaluate_plain(&source_state(&[1, 2, 3]), &arrived(&[1, 2, 3]));
        assert!(evaluation.has_passed(), "{evaluation:?}");
        assert_eq!(evaluation.verdict.delivered, 3);
    }

    #[test]
    fn a_schedule_without_events_proves_nothing() {
        assert!(!evaluate_plain(&source_state(&[]), &arrived(&[])).has_passed());
    }

    #[test]
    fn each_planted_fault_fails_under_its_own_count() {
        let check = |ids: &[u128]| evaluate_plain(&source_state(&[1, 2, 3]), &arrived(ids));
        let loss = check(&[1, 3]);
        assert_eq!((loss.has_passed(), loss.verdict.missing), (false, 1));
        let twice = check(&[1, 2, 2, 3]);
        assert_eq!((twice.has_passed(), twice.verdict.duplicates), (false, 1));
        let overtaken = check(&[1, 3, 2]);
        assert_eq!((overtaken.has_passed(), overtaken.verdict.inversions), (false, 1));
        let phantom = check(&[1, 2, 3, 9]);
        assert_eq!((phantom.has_passed(), phantom.verdict.phantom), (false, 1));
        let mut changed = arrived(&[1, 2, 3]);
        changed.deliveries[1].message.payload.push(0);
        let altered = evaluate_plain(&source_state(&[1, 2, 3]), &changed);
        assert_eq!((altered.has_passed(), altered.verdict.altered), (false, 1));
    }

    #[test]
    fn a_duplicate_is_forgiven_only_to_the_event_that_a_fault_touched() {
        let mut twice = arrived(&[1, 2, 2, 3]);
        twice.withheld = vec![message(2).id];
        assert!(evaluate_plain(&source_state(&[1, 2, 3]), &twice).has_passed());
        twice.withheld = vec![message(3).id];
        let other = evaluate_plain(&source_state(&[1, 2, 3]), &twice);
        assert_eq!(other.verdict.duplicates, other.duplicates_allowed);
        assert!(!other.has_passed(), "another event's allowance does not count");
    }

    #[test]
    fn what_was_durable_must_stay_so_and_each_sink_counts() {
        let at = |ids: &[u128]| {
            let takeover = Takeover {
                number: 1,
                partition: "wal".into(),
                old_holder: String::new(),
                released: true,
                covered: Coverage::Events(ids.iter().map(|id| message(*id).id).collect()),
                letters: [].into(),
            };
            (takeover, Mark::Count(0))
        };
        let check = |takeovers| {
            let incidents = Incidents { takeovers, ..Incidents::default() };
            evaluate(&source_state(&[1, 2]), &arrived(&[1, 2]), &incidents)
        };
        assert!(check(vec![at(&[1]), at(&[1, 2])]).has_passed());
        let lost = check(vec![at(&[1, 2]), at(&[2])]);
        assert_eq!((lost.has_passed(), lost.findings.len()), (false, 1));
        let mut both = check(vec![]);
        both.add(lost, Some("beside"));
        assert_eq!((both.verdict.appended, both.has_passed()), (2, false));
        assert!(both.findings[0].starts_with("beside: "));
    }

    #[test]
    fn a_torn_transaction_an_open_event_and_a_wrong_sum_fail() {
        let complete = arrived(&[1, 2, 3]);
        type Change = fn(&mut SourceState);
        let changes: [Change; 4] = [
            |state| state.events_alone = 1,
            |state| state.rows_alone = 1,
            |state| state.unsettled = 1,
            |state| state.published = 2,
        ];
        for change in changes {
            let mut state = source_state(&[1, 2, 3]);
            change(&mut state);
            let evaluation = evaluate_plain(&state, &complete);
            assert_eq!((evaluation.has_passed(), evaluation.findings.len()), (false, 1));
        }
        let mut garbled = complete.clone();
        garbled.unreadable.push("a request without a signature".into());
        assert!(!evaluate_plain(&source_state(&[1, 2, 3]), &garbled).has_passed());
    }

    #[test]
    fn what_an_older_copy_undid_is_no_phantom_and_still_has_its_order() {
        // 4 and 5 were committed after the copy was made; 6 after it took over.
        let check = |ids: &[u128]| {
            let past = ReplacedHistory {
                committed: source_state(&[1, 2, 3, 4, 5]).committed,
                shared: [1, 2, 3].map(|id| message(id).id).into(),
                ..ReplacedHistory::default()
            };
            let replaced = Replacement { past, marks: vec![], at: Mark::Count(5) };
            let incidents = Incidents { replaced: Some(replaced), ..Incidents::default() };
            evaluate(&source_state(&[1, 2, 3, 6]), &arrived(ids), &incidents)
        };
        assert!(check(&[1, 2, 3, 4, 5, 6]).has_passed());
        assert!(!check(&[1, 2, 3, 4, 5, 6, 6]).has_passed());
        assert!(check(&[1, 2, 3, 6]).has_passed(), "what never was may never arrive");
        assert!(!check(&[1, 2, 3, 5, 4, 6]).has_passed());
        assert_eq!(check(&[1, 2, 3, 4, 7, 6]).verdict.phantom, 1);
        assert_eq!(check(&[1, 2, 4, 5, 6]).verdict.missing, 1);
    }

    #[test]
    fn what_was_committed_in_both_databases_may_come_once_from_each() {
        let check = |ids: &[u128]| {
            let past = ReplacedHistory {
                committed: source_state(&[1, 2]).committed,
                shared: [message(1).id].into(),
                ..ReplacedHistory::default()
            };
            let replaced = Replacement { past, marks: vec![], at: Mark::Count(2) };
            let incidents = Incidents { replaced: Some(replaced), ..Incidents::default() };
            evaluate(&source_state(&[1, 2]), &arrived(ids), &incidents)
        };
        assert!(check(&[1, 2]).has_passed() && check(&[1, 2, 2]).has_passed());
        assert!(!check(&[1, 2, 2, 2]).has_passed());
        assert_eq!(check(&[1]).verdict.missing, 1);
    }
}
