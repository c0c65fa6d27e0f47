//! Compares what the sink and the readers saw with what the writers committed.
//!
//! Invariant: an event is known by the number in its payload, never by the id that it came with.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use postrider_conformance::oracle::{AppendedEvent, RunInfo, Verdict};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use serde_json::Value;
use uuid::Uuid;

use crate::driver::Judgement;

/// A halt repeats itself in each partition and each observer.
const MAX_FINDINGS_SHOWN: usize = 8;

/// An event, as a writer, the sink or a reader saw it.
#[derive(Clone)]
pub(super) struct Sighting {
    /// A writer knows only an id that it has given.
    pub id: Option<EventId>,
    pub number: u64,
    pub key: String,
    pub payload: Vec<u8>,
}

/// Returns the payload of an event. `jsonb` prints it with the same bytes.
pub(super) fn format_payload(number: u64) -> String {
    format!("{{\"n\": {number}}}")
}

impl Sighting {
    /// Reads a delivered event. One without a number becomes a phantom.
    pub(super) fn parse(id: EventId, key: &str, payload: &[u8]) -> Self {
        let value: Value = serde_json::from_slice(payload).unwrap_or_default();
        let row = value.get("after").unwrap_or(&value);
        let number = row["n"].as_u64().unwrap_or(u64::MAX);
        let id = Some(id);
        match row["key"].as_str() {
            // A whole row holds the payload in a form that depends on the column's type.
            Some(key) => {
                Self { id, number, key: key.into(), payload: format_payload(number).into() }
            }
            None => Self { id, number, key: key.into(), payload: payload.into() },
        }
    }

    fn to_message(&self) -> ReceivedMessage {
        ReceivedMessage {
            id: EventId::from_uuid(Uuid::from_u128(self.number.into())),
            key: self.key.clone(),
            topic: String::new(),
            event_type: String::new(),
            content_type: String::new(),
            headers: Vec::new(),
            payload: self.payload.clone(),
        }
    }
}

/// What one schedule showed.
#[derive(Default)]
pub(super) struct Outcome {
    /// The sum over the sink and the readers, except that `appended` counts each event once.
    pub verdict: Verdict,
    /// Events that were seen under more than one id.
    pub changed_ids: u64,
    pub pruned: u64,
    /// Halted partitions, and answers of `/readyz` other than 200.
    pub halts: BTreeSet<String>,
    /// Every other error and warning.
    pub findings: BTreeSet<String>,
}

impl Outcome {
    /// Judges each observer's events. `committed` has each key's events in commit order.
    pub(super) fn compare(&mut self, committed: &[Sighting], observers: &[Vec<Sighting>]) {
        let to_row = |one: &Sighting| AppendedEvent { message: one.to_message() };
        let appended = Vec::from_iter(committed.iter().map(to_row));
        let verdicts = observers.iter().map(|seen| {
            Verdict::compare(&appended, &Vec::from_iter(seen.iter().map(Sighting::to_message)))
        });
        let sum = verdicts.fold(Verdict::default(), Verdict::merge);
        self.verdict = Verdict { appended: appended.len() as u64, ..sum };
        let all = committed.iter().chain(observers.iter().flatten());
        let pairs: HashSet<_> = all.filter_map(|one| Some((one.number, one.id?))).collect();
        let mut ids: HashMap<u64, u64> = HashMap::new();
        pairs.iter().for_each(|(number, _)| *ids.entry(*number).or_default() += 1);
        self.changed_ids = ids.values().filter(|count| **count > 1).count() as u64;
        if HashSet::<_>::from_iter(pairs.iter().map(|(_, id)| id)).len() < pairs.len() {
            self.findings.insert("two events have the same id".into());
        }
    }

    pub(super) fn has_complaints(&self) -> bool {
        !self.halts.is_empty() || !self.findings.is_empty()
    }
}

impl Judgement for Outcome {
    fn verdict(&self) -> Verdict {
        self.verdict
    }

    fn has_passed(&self) -> bool {
        // A relay that stops in order repeats nothing.
        self.verdict.is_passing(&RunInfo::default())
            && self.changed_ids == 0
            && !self.has_complaints()
    }

    fn describe(&self, logs: &str, took: Duration) -> String {
        let Self { verdict, changed_ids, pruned, halts, findings, .. } = self;
        if self.has_passed() {
            return format!("passed; {} events, {pruned} pruned, {took:.1?}", verdict.appended);
        }
        let shown = halts.iter().take(MAX_FINDINGS_SHOWN / 2).chain(findings);
        let lines: String =
            shown.take(MAX_FINDINGS_SHOWN).flat_map(|text| ["\n  ", text]).collect();
        format!("FAILED: {verdict:?}, {changed_ids} changed ids; {logs}{lines}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn see(id: u128, number: u64) -> Sighting {
        let id = EventId::from_uuid(Uuid::from_u128(id));
        Sighting::parse(id, "k", format_payload(number).as_bytes())
    }

    fn judge(observers: &[Vec<Sighting>]) -> Outcome {
        let committed = [1, 2].map(|number| Sighting { id: None, ..see(0, number) });
        let mut outcome = Outcome::default();
        outcome.compare(&committed, observers);
        outcome
    }

    #[test]
    fn every_observer_must_see_every_event_under_one_id_of_its_own() {
        let sink = vec![see(7, 1), see(8, 2)];
        assert!(judge(&[sink.clone(), sink.clone()]).has_passed());
        assert_eq!(judge(&[sink.clone(), vec![see(7, 1)]]).verdict.missing, 1);
        let changed = judge(&[sink, vec![see(7, 1), see(9, 2)]]);
        assert!(changed.changed_ids == 1 && !changed.has_passed());
        assert!(!judge(&[vec![see(7, 1), see(7, 2)]]).has_passed());
    }
}
