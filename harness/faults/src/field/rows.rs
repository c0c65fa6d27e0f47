//! The numbered events of a schedule, and how changes of a table stand for them.
//!
//! Invariant: only a snapshot's row stands for the earlier changes of its key. A change that the
//! log skips stays missing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;
use serde_json::Value;
use uuid::Uuid;

/// Enough to reach each of the eight partitions.
pub(super) const KEYS: usize = 32;

/// Returns what must arrive for the event with this number.
pub(super) fn create_message(number: usize) -> ReceivedMessage {
    ReceivedMessage {
        id: EventId::from_uuid(Uuid::from_u128(number as u128 + 1)),
        key: format!("key-{}", number % KEYS),
        topic: "orders".into(),
        event_type: "Placed".into(),
        content_type: "application/json".into(),
        headers: Vec::new(),
        payload: number.to_string().into_bytes(),
    }
}

/// A copy of the table `accounts`, whose rows hold the newest number of each key.
#[derive(Default)]
pub(super) struct Replica {
    seen: BTreeSet<usize>,
    rows: BTreeMap<usize, usize>,
}

impl Replica {
    /// Applies a change. Adds the events that it stands for to `delivered`, and returns their ids.
    pub(super) fn apply(
        &mut self,
        change: &[u8],
        delivered: &mut Vec<ReceivedMessage>,
    ) -> Result<Vec<EventId>> {
        let change: Value = serde_json::from_slice(change).context("read a change")?;
        if change["op"] == "truncate" {
            self.rows.clear();
            return Ok(Vec::new());
        }
        let number = change["after"]["number"].as_u64().context("a change has no number")?;
        let number = usize::try_from(number)?;
        let earlier = (number % KEYS..number).step_by(KEYS);
        let earlier = earlier.filter(|n| change["op"] == "read" && !self.seen.contains(n));
        let mut numbers: Vec<usize> = earlier.collect();
        // These were never sent, so they cannot be late: an update may come before the snapshot.
        for message in numbers.iter().copied().map(create_message) {
            let is_later = |other: &ReceivedMessage| {
                other.key == message.key && other.id.as_uuid() > message.id.as_uuid()
            };
            let at = delivered.iter().position(is_later).unwrap_or(delivered.len());
            delivered.insert(at, message);
        }
        delivered.push(create_message(number));
        numbers.push(number);
        self.seen.extend(&numbers);
        self.rows.insert(number % KEYS, number);
        Ok(numbers.into_iter().map(|number| create_message(number).id).collect())
    }

    /// Counts the rows that a repeated change has left in an older state.
    pub(super) fn count_stale_rows(&self) -> u64 {
        self.rows.values().filter(|number| self.seen.contains(&(*number + KEYS))).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_snapshot_stands_for_earlier_changes_and_a_stale_row_is_found() {
        let mut replica = Replica::default();
        let mut delivered = Vec::new();
        for (op, number) in
            [("update", 33), ("update", 1), ("update", 66), ("read", 66), ("update", 35)]
        {
            let change = serde_json::json!({ "op": op, "after": { "number": number } });
            replica.apply(change.to_string().as_bytes(), &mut delivered).expect("a change");
        }
        assert_eq!(delivered, [33, 1, 2, 34, 66, 66, 35].map(create_message));
        assert_eq!(replica.count_stale_rows(), 1);
    }
}
