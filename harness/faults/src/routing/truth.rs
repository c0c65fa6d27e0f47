//! What the committed transactions promise: which events arrive, from when, and in which order.
//!
//! Invariant: the writers, the database and the receivers read one clock, that of this machine.

use std::collections::{HashMap, HashSet};

use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{EventId, Timestamp};

use super::transaction::{Draft, Transaction};

/// An event that must arrive.
struct Expected {
    draft: Draft,
    /// Its place among its writer's appends.
    number: usize,
    committed_at: Option<Timestamp>,
}

impl Expected {
    /// An event for later takes its place at some moment after it is due, so not every two events
    /// of a key have a promised order.
    fn must_precede(&self, other: &Self) -> bool {
        let is_older = self.number < other.number;
        let Some(due) = other.draft.not_before else {
            return is_older && self.draft.not_before.is_none();
        };
        let was_visible = self.committed_at.is_some_and(|at| is_older || at < due);
        was_visible && (self.draft.not_before, self.number) < (Some(due), other.number)
    }
}

#[derive(Default)]
pub(super) struct Truth {
    expected: HashMap<EventId, Expected>,
    cancelled: HashSet<EventId>,
    appends: usize,
    late_cancellations: usize,
    wrong_answers: Vec<String>,
}

impl Truth {
    /// Adds a committed transaction. Those of one writer come in their order.
    pub(super) fn add(&mut self, transaction: Transaction) {
        let Transaction { drafts, cancellation, committed_at, .. } = transaction;
        for draft in drafts {
            self.appends += 1;
            let id = draft.message.id;
            self.expected.insert(id, Expected { draft, number: self.appends, committed_at });
        }
        let Some((id, (is_cancelled, at))) = cancellation.and_then(|it| Some((it.id, it.answer?)))
        else {
            return;
        };
        if is_cancelled {
            self.cancelled.insert(id);
            if self.expected.remove(&id).is_none() {
                self.wrong_answers.push(format!("{id} was cancelled, but never committed"));
            }
        } else if let Some(event) = self.expected.get(&id) {
            self.late_cancellations += 1;
            if event.committed_at.is_some() && Some(at) < event.draft.not_before {
                self.wrong_answers.push(format!("{id} could not be cancelled before it was due"));
            }
        }
    }

    pub(super) fn list_messages(&self) -> impl Iterator<Item = &ReceivedMessage> {
        self.expected.values().map(|event| &event.draft.message)
    }

    pub(super) fn count(&self) -> [(&'static str, usize); 3] {
        let later = self.expected.values().filter(|event| event.draft.not_before.is_some());
        [
            ("later", later.count()),
            ("cancelled", self.cancelled.len()),
            ("cancelled_too_late", self.late_cancellations),
        ]
    }

    /// Returns the events in the order of their first arrival, and the missing ones last.
    pub(super) fn sort_by_arrival(&self, arrived: &[EventId]) -> Vec<&ReceivedMessage> {
        let places: HashMap<_, _> =
            arrived.iter().enumerate().rev().map(|(at, id)| (*id, at)).collect();
        let mut messages = Vec::from_iter(self.list_messages());
        messages.sort_by_key(|message| places.get(&message.id).copied().unwrap_or(usize::MAX));
        messages
    }

    /// Describes each event that first arrived behind one that it had to precede.
    pub(super) fn find_inversions(&self, arrived: &[EventId]) -> Vec<String> {
        let mut seen = HashSet::new();
        let mut by_key: HashMap<&str, Vec<&Expected>> = HashMap::new();
        let mut findings = Vec::new();
        for id in arrived.iter().filter(|id| seen.insert(**id)) {
            let Some(event) = self.expected.get(id) else { continue };
            let earlier = by_key.entry(&event.draft.message.key).or_default();
            if let Some(other) = earlier.iter().find(|other| event.must_precede(other)) {
                findings.push(format!("{id} arrived behind {}", other.draft.message.id));
            }
            earlier.push(event);
        }
        findings
    }

    /// Describes each request that came early or for a cancelled event, and each wrong answer of
    /// `cancel`. A request counts even if the receiver refused it.
    pub(super) fn find_broken_promises(&self, requests: &[(EventId, Timestamp)]) -> Vec<String> {
        let broken = requests.iter().filter_map(|(id, at)| {
            if self.cancelled.contains(id) {
                return Some(format!("{id} was sent although it was cancelled"));
            }
            let due = self.expected.get(id)?.draft.not_before?;
            (*at < due).then(|| format!("{id} was sent {:?} early", due.since(*at)))
        });
        broken.chain(self.wrong_answers.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::transaction::Cancellation;
    use super::*;
    use crate::schedule::create_rng;

    const AT: fn(u64) -> Timestamp = Timestamp::from_millis;

    fn append(truth: &mut Truth, committed_ms: u64, due_ms: Option<u64>) -> EventId {
        let draft = Draft::generate("k".to_owned(), &mut create_rng(0, 0, ""));
        let id = draft.message.id;
        let drafts = vec![Draft { not_before: due_ms.map(AT), ..draft }];
        let committed_at = Some(AT(committed_ms));
        truth.add(Transaction { drafts, committed_at, ..Transaction::default() });
        id
    }

    fn cancel(truth: &mut Truth, id: EventId, answer: bool, at_ms: u64) {
        let cancellation = Some(Cancellation { id, answer: Some((answer, AT(at_ms))) });
        truth.add(Transaction { cancellation, ..Transaction::default() });
    }

    #[test]
    fn only_a_promised_order_is_demanded() {
        // The times of events that are committed at 10 and 20, and the inversions of both orders.
        for (first, second, inversions) in [
            (None, None, [0, 1]),
            (None, Some(5), [0, 1]),
            (Some(50), Some(50), [0, 1]),
            (Some(50), Some(40), [1, 0]),
            (Some(50), None, [1, 0]),
            (Some(15), None, [0, 0]),
            (Some(15), Some(5), [0, 0]),
        ] {
            let mut truth = Truth::default();
            let a = append(&mut truth, 10, first);
            let b = append(&mut truth, 20, second);
            let found = [[a, b, a], [b, a, b]].map(|order| truth.find_inversions(&order).len());
            assert_eq!(found, inversions, "{first:?}, {second:?}");
        }
    }

    #[test]
    fn early_and_cancelled_events_and_wrong_answers_are_found() {
        let mut truth = Truth::default();
        let id = append(&mut truth, 10, Some(50));
        let count = |truth: &Truth, ms| truth.find_broken_promises(&[(id, AT(ms))]).len();
        assert_eq!([count(&truth, 49), count(&truth, 50)], [1, 0]);
        cancel(&mut truth, id, false, 50);
        assert_eq!(count(&truth, 60), 0);
        cancel(&mut truth, id, false, 49);
        assert_eq!(count(&truth, 60), 1);
        cancel(&mut truth, id, true, 55);
        assert_eq!((count(&truth, 60), truth.list_messages().count()), (2, 0));
    }
}
