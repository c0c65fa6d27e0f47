//! Judges the order of change events, by the versions that writers give to rows.
//!
//! Invariant: only the first message with an id is judged. A later one is a duplicate.
//!
//! A key's versions rise in commit order, also across a delete. A row has its `version`, and in
//! `previous` the version that its last update replaced.
//!
//! - An **inversion** is a change whose version is not above every earlier one of its key, or above
//!   every version of its table before a truncate. A `read` repeats its key's version. The
//!   insert of a changed key is also one if it comes before its delete.
//! - A **gap** is an update that does not follow its `previous`, a `read` of a known key with a new
//!   version, an insert of a row that exists, or any other event of a deleted row. After a lost
//!   slot, each key may have one.
//! - A **phantom** has a negative version. Writers give those to what they roll back.
//! - A **duplicate** is allowed once for each lease that was taken from a relay that did not
//!   release it, if the event had arrived by then and the checkpoint did not cover it.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};

use anyhow::{Context, Result};
use postrider_conformance::oracle::Verdict;
use uuid::Uuid;

use super::replica::Event;
use crate::verdict::Evaluation;

/// How many findings are described.
const MAX_FINDINGS: usize = 10;
/// How long after a take-over a loaded broker may still store what the old relay sent.
const LATE_MICROS: i128 = 5_000_000;

/// A lease that was taken from a relay that did not release it.
pub(super) struct Takeover {
    /// The checkpoint at that time, written as in an event; empty if there was none.
    pub position: String,
    pub at_micros: i128,
}

/// The first message with an id.
struct Arrival {
    position: Box<str>,
    at_micros: i128,
    /// A hash of what it says.
    digest: u64,
    duplicates: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Present,
    Deleted,
    /// A snapshot or a truncate removed it. A partition that is attached brings such rows back.
    Unknown,
}

#[derive(Default)]
struct Table {
    /// The highest version of each key.
    keys: HashMap<String, (i64, Presence)>,
    /// The highest version before the last truncate.
    truncated_at: i64,
}

/// What has arrived so far.
#[derive(Default)]
pub(super) struct History {
    tables: HashMap<String, Table>,
    arrivals: HashMap<Uuid, Arrival>,
    hasher: RandomState,
    verdict: Verdict,
    findings: Vec<String>,
    /// Changes that follow a version up to this one may have been lost with a slot.
    pub lost_up_to: i64,
    pub highest_version: i64,
    /// Changes of the large transaction, whose rows have negative ids.
    pub large_changes: usize,
    /// First messages, by kind.
    pub counts: BTreeMap<&'static str, usize>,
}

impl History {
    /// Judges a message. Returns whether it is the first with its id.
    pub(super) fn record(&mut self, id: Uuid, at_micros: i128, event: &Event) -> Result<bool> {
        self.verdict.delivered += 1;
        let version = read_number(event, "version");
        let digest = self.hasher.hash_one((&event.op, &event.table, version));
        if let Some(first) = self.arrivals.get_mut(&id) {
            first.duplicates += 1;
            self.verdict.duplicates += 1;
            if first.digest != digest {
                self.describe(event, "has the id of another event");
            }
            return Ok(false);
        }
        let position = event.position.as_str().into();
        self.arrivals.insert(id, Arrival { position, at_micros, digest, duplicates: 0 });
        *self.counts.entry(classify_event(event)).or_default() += 1;
        let table = self.tables.entry(event.table.clone()).or_default();
        match event.op.as_str() {
            "insert" | "update" | "read" => {
                self.check_row(event, version.context("a row has no version")?)?;
            }
            "delete" => {
                if let Some((_, presence)) = table.keys.get_mut(&event.format_key()?) {
                    let is_from_log = event.xid.is_some();
                    *presence = if is_from_log { Presence::Deleted } else { Presence::Unknown };
                }
            }
            "truncate" => {
                for (version, presence) in table.keys.values_mut() {
                    table.truncated_at = table.truncated_at.max(*version);
                    *presence = Presence::Unknown;
                }
            }
            // Keys may have other columns from here on.
            "schema" => self
                .tables
                .retain(|name, _| *name != event.table && Some(name) != event.old_table.as_ref()),
            _ => {}
        }
        Ok(true)
    }

    fn check_row(&mut self, event: &Event, version: i64) -> Result<()> {
        if version < 0 {
            self.verdict.phantom += 1;
            self.describe(event, "was rolled back");
            return Ok(());
        }
        let is_read = event.op == "read";
        let previous = read_number(event, "previous");
        self.highest_version = self.highest_version.max(version);
        let is_large = !is_read && read_number(event, "id").is_some_and(|id| id < 0);
        self.large_changes += usize::from(is_large);
        let table = self.tables.entry(event.table.clone()).or_default();
        let old_key = event.old_key.as_ref().map(serde_json::to_string).transpose()?;
        let old_row = old_key.and_then(|key| table.keys.get(&key).copied());
        let is_early = old_row
            .is_some_and(|(old, presence)| presence == Presence::Present && Some(old) == previous);
        let known = table.keys.entry(event.format_key()?).or_insert((0, Presence::Unknown));
        let (highest, presence) = *known;
        *known = (highest.max(version), Presence::Present);
        let is_late =
            if is_read { version < highest } else { version <= highest.max(table.truncated_at) };
        let has_gap = match event.op.as_str() {
            "insert" => presence == Presence::Present,
            _ if presence == Presence::Deleted => true,
            "update" => previous != Some(highest),
            _ => version != highest,
        };
        if is_late || is_early {
            self.verdict.inversions += 1;
            self.describe(event, &format!("is out of order; its key had version {highest}"));
        } else if has_gap && highest > self.lost_up_to {
            self.verdict.missing += 1;
            self.describe(event, &format!("follows a gap; its key had version {highest}"));
        }
        Ok(())
    }

    fn describe(&mut self, event: &Event, problem: &str) {
        if self.findings.len() < MAX_FINDINGS {
            let Event { op, table, position, .. } = event;
            let key = event.format_key().unwrap_or_default();
            let [version, previous] = ["version", "previous"].map(|name| read_number(event, name));
            let versions = format!("version {version:?} after {previous:?}");
            self.findings.push(format!("{op} of {table} {key} ({versions}, {position}) {problem}"));
        }
    }

    /// Returns the counts, with the duplicates that these take-overs allow.
    pub(super) fn evaluate(&self, takeovers: &[Takeover]) -> Evaluation {
        let mut duplicates_allowed = 0;
        let mut unexplained = Vec::new();
        for arrival in self.arrivals.values() {
            let slack = if arrival.duplicates > 0 { LATE_MICROS } else { 0 };
            let is_open = |takeover: &&Takeover| {
                *arrival.position > *takeover.position
                    && arrival.at_micros < takeover.at_micros + slack
            };
            let allowed = takeovers.iter().filter(is_open).count() as u64;
            duplicates_allowed += allowed;
            unexplained.extend((arrival.duplicates > allowed).then_some(&arrival.position));
        }
        let mut findings = self.findings.clone();
        findings.extend(unexplained.iter().min().map(|first| {
            let count = unexplained.len();
            format!("{count} events came more often than faults allow, the first at {first}")
        }));
        Evaluation { verdict: self.verdict, duplicates_allowed, findings }
    }
}

fn read_number(event: &Event, column: &str) -> Option<i64> {
    event.after.as_ref()?.get(column)?.get().parse().ok()
}

fn classify_event(event: &Event) -> &'static str {
    match event.op.as_str() {
        "insert" if event.old_key.is_some() => "event_insert_of_changed_key",
        "insert" => "event_insert",
        "update" => "event_update",
        "delete" if event.xid.is_none() => "event_delete_by_snapshot",
        "delete" => "event_delete",
        "read" => "event_read",
        "truncate" => "event_truncate",
        "schema" => "event_schema",
        _ => "event_snapshot_begin_or_end",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A message's number, which is its id, time and position; its op, version and previous.
    type Message = (u8, &'static str, i64, i64);

    const INSERT: Message = (1, "insert", 10, 0);
    const UPDATE: Message = (2, "update", 20, 10);
    const NEXT: Message = (3, "update", 30, 20);

    fn record(history: &mut History, messages: &[Message]) {
        for (number, op, version, previous) in messages {
            let after = json!({"version": version, "previous": previous, "id": 1});
            let payload = json!({
                "op": op, "table": "t", "key": {"id": 1}, "after": after, "xid": 7,
                "position": format!("0x{number:02x}"),
            });
            let event = serde_json::from_str(&payload.to_string()).expect("an event");
            let id = Uuid::from_u128((*number).into());
            history.record(id, (*number).into(), &event).expect("a row");
        }
    }

    fn evaluate(messages: &[Message], takeovers: &[Takeover]) -> Evaluation {
        let mut history = History::default();
        record(&mut history, messages);
        history.evaluate(takeovers)
    }

    #[test]
    fn each_kind_of_disorder_is_counted() {
        let count = |messages: &[Message]| {
            let Verdict { inversions, missing, phantom, .. } = evaluate(messages, &[]).verdict;
            (inversions, missing, phantom)
        };
        assert!(evaluate(&[INSERT, UPDATE, (9, "read", 20, 10), NEXT], &[]).has_passed());
        assert_eq!(count(&[UPDATE, INSERT]), (1, 0, 0));
        assert_eq!(count(&[INSERT, UPDATE, (9, "read", 10, 0)]), (1, 0, 0));
        assert_eq!(count(&[INSERT, UPDATE, (9, "update", 20, 10)]), (1, 0, 0), "a new id");
        assert_eq!(count(&[INSERT, NEXT]), (0, 1, 0));
        assert_eq!(count(&[INSERT, (9, "read", 20, 10)]), (0, 1, 0));
        assert_eq!(count(&[INSERT, (9, "insert", 20, 0)]), (0, 1, 0));
        assert_eq!(count(&[INSERT, (9, "delete", 0, 0), UPDATE]), (0, 1, 0));
        assert_eq!(count(&[INSERT, (9, "update", -20, 10)]), (0, 0, 1));
        assert!(!evaluate(&[INSERT, (1, "update", 20, 10)], &[]).findings.is_empty());
    }

    #[test]
    fn a_lost_slot_excuses_one_gap() {
        let mut history = History { lost_up_to: 25, ..History::default() };
        record(&mut history, &[INSERT, NEXT]);
        assert!(history.evaluate(&[]).has_passed());
        record(&mut history, &[(5, "update", 50, 40)]);
        assert_eq!(history.evaluate(&[]).verdict.missing, 1);
    }

    #[test]
    fn only_what_a_checkpoint_did_not_cover_may_come_again() {
        let takeover = [Takeover { position: "0x01".into(), at_micros: 3 }];
        let replay = evaluate(&[INSERT, UPDATE, UPDATE, NEXT], &takeover);
        assert!(replay.has_passed());
        assert_eq!((replay.verdict.duplicates, replay.duplicates_allowed), (1, 1));
        assert!(!evaluate(&[INSERT, UPDATE, INSERT], &takeover).has_passed());
        assert!(!evaluate(&[INSERT, UPDATE, UPDATE, UPDATE], &takeover).has_passed());
        assert!(!evaluate(&[INSERT, UPDATE, UPDATE], &[]).has_passed());
    }
}
