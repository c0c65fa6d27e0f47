//! Detects events that expired before they were read, by gaps in the sequence numbers (`seq`) of a
//! key's events.
//!
//! Invariant: a gap is reported once, and only if the missing events can neither come later nor
//! have been read by another relay. That holds in two cases. One reader, which always continued at
//! its own last position, saw events on both sides of the gap. Or an entity that is older than the
//! events' time to live has a `lastSeq` above the last event that this reader saw.
//!
//! # Metrics
//!
//! - `postrider_cosmos_events_expired_total`: events that Cosmos DB deleted before they were read;
//!   absent until the first

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{PartitionId, Position, Successor, Timestamp};
use serde_json::Value;

use crate::documents::event::{is_event, read_text, read_written_seconds};

/// The most keys whose last event number is remembered, over all readers of the feed. Above this
/// limit the least recent readers are forgotten, and a single reader that reaches it forgets its
/// own keys. Expired events can then go unnoticed.
const MAX_KEYS: usize = 100_000;
/// The most readers of the feed, each a partition and a position, whose event numbers are
/// remembered. At this limit, the least recent reader is forgotten.
const MAX_READERS: usize = 1_024;

/// Tracks each key's event numbers. A gap in them shows that events expired before they were read.
#[derive(Debug, Default)]
pub(crate) struct ExpiryTracker {
    readers: Mutex<VecDeque<(PartitionId, Position, ReaderState)>>,
    /// For each key: the event number up to which gaps were reported.
    reported: Mutex<HashMap<String, u64>>,
    count: AtomicU64,
}

/// The event numbers that one reader has seen.
#[derive(Debug, Default, Clone)]
pub(crate) struct ReaderState {
    /// The highest event number of each key.
    last: HashMap<String, u64>,
    /// Whether the reader started at a saved position, and not at the start of the feed.
    resumed: bool,
}

/// A run of missing event numbers of one key. `count` is 0 if events may be missing, but the reader
/// saw only their entity and can't tell how many.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) key: String,
    pub(crate) count: u64,
    /// The first event number after the gap.
    next: u64,
}

impl ExpiryTracker {
    /// Returns how many events were found missing.
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    fn lock_readers(&self) -> MutexGuard<'_, VecDeque<(PartitionId, Position, ReaderState)>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the state of the reader at this position, or returns an empty state. If
    /// another relay has read the partition in between, the position differs and the state is
    /// empty. So the events that it read are not reported as missing.
    pub(crate) fn take_or_create(&self, partition: &PartitionId, at: &Position) -> ReaderState {
        let empty = || ReaderState { resumed: *at != Position::START, ..ReaderState::default() };
        self.take_state(partition, at).unwrap_or_else(empty)
    }

    fn take_state(&self, partition: &PartitionId, position: &Position) -> Option<ReaderState> {
        let mut readers = self.lock_readers();
        let found = readers.iter().position(|(range, at, _)| range == partition && at == position);
        found.and_then(|at| readers.remove(at)).map(|(.., state)| state)
    }

    /// Stores the state of the reader that continues at this position.
    pub(crate) fn store_state(&self, partition: &PartitionId, at: &Position, state: ReaderState) {
        let mut readers = self.lock_readers();
        if readers.len() >= MAX_READERS {
            readers.pop_front();
        }
        let mut keys: usize = readers.iter().map(|(.., state)| state.last.len()).sum();
        while keys + state.last.len() > MAX_KEYS
            && let Some((.., oldest)) = readers.pop_front()
        {
            keys -= oldest.last.len();
        }
        readers.push_back((partition.clone(), at.clone(), state));
    }

    /// Copies the event numbers that a reader has seen in a split partition to the successors, so
    /// that a gap across the split is noticed.
    pub(crate) fn copy_to_successors(
        &self,
        partition: &PartitionId,
        position: &Position,
        successors: &[Successor],
    ) {
        let Some(state) = self.take_state(partition, position) else { return };
        for successor in successors {
            self.store_state(&successor.partition, &successor.from, state.clone());
        }
    }

    /// Returns the gaps that were not reported yet, and marks them as reported.
    pub(crate) fn filter_unreported(&self, mut gaps: Vec<Gap>) -> Vec<Gap> {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.len() > MAX_KEYS {
            reported.clear();
        }
        gaps.retain(|gap| {
            let known = reported.entry(gap.key.clone()).or_default();
            let is_new = gap.next > *known;
            *known = gap.next.max(*known);
            is_new
        });
        let missing = gaps.iter().map(|gap| gap.count).fold(0, u64::saturating_add);
        self.count.fetch_add(missing, Ordering::Relaxed);
        gaps
    }

    /// Logs and counts events that were deleted before they were read.
    pub(crate) fn report_gaps(
        &self,
        partition: &PartitionId,
        state: &mut ReaderState,
        page: &[Value],
        now: Timestamp,
        ttl_seconds: u64,
        labels: &[metrics::Label],
    ) {
        let before = (now.as_millis() / 1_000).saturating_sub(ttl_seconds);
        let gaps = self.filter_unreported(state.find_gaps(page, before));
        let events: u64 = gaps.iter().map(|gap| gap.count).fold(0, u64::saturating_add);
        let unknown = gaps.iter().filter(|gap| gap.count == 0).count();
        if unknown > 0 {
            tracing::warn!(
                event = "cosmos_events_possibly_expired", %partition, keys = unknown,
                "events may have expired unread: some documents are older than event_ttl, and the \
                 relay found no events for them; raise event_ttl"
            );
        }
        if events > 0 {
            metrics::counter!("postrider_cosmos_events_expired_total", labels.iter())
                .increment(events);
            tracing::warn!(
                event = "cosmos_events_expired", %partition, keys = gaps.len() - unknown, events,
                "events were deleted before they were read, most likely by their time to live"
            );
        }
    }
}

impl ReaderState {
    /// Finds the missing event numbers of each key in a page whose documents are in delivery order.
    /// Events that were written before `expired_before`, in seconds since 1970, have expired by
    /// now.
    pub(crate) fn find_gaps(&mut self, documents: &[Value], expired_before: u64) -> Vec<Gap> {
        let mut gaps = Vec::new();
        let last = &mut self.last;
        for document in documents.iter().filter(|document| is_event(document)) {
            let number = read_number(document, "seq");
            let (Some(key), Some(number)) = (read_text(document, "partitionKey"), number) else {
                continue;
            };
            match last.get_mut(key) {
                Some(known) => {
                    if number > *known + 1 {
                        let count = number - *known - 1;
                        gaps.push(Gap { key: key.to_owned(), count, next: number });
                    }
                    *known = number.max(*known);
                }
                None => insert(last, key, number),
            }
        }
        for document in documents.iter().filter(|document| !is_event(document)) {
            let number = read_number(document, "lastSeq");
            let (Some(key), Some(number)) = (read_text(document, "partitionKey"), number) else {
                continue;
            };
            if read_written_seconds(document) >= expired_before {
                continue;
            }
            // This reader has seen no event of the key, so the events may have been delivered
            // before it started. A reader that started at a saved position reports a possible gap.
            // A reader from the start of the feed reports nothing, because it can't expect events
            // that expired before it began.
            let Some(known) = last.get_mut(key) else {
                insert(last, key, number);
                if self.resumed {
                    gaps.push(Gap { key: key.to_owned(), count: 0, next: number + 1 });
                }
                continue;
            };
            if number > *known {
                gaps.push(Gap { key: key.to_owned(), count: number - *known, next: number + 1 });
                *known = number;
            }
        }
        gaps
    }
}

/// Reads an event number. Ignores a number of 2^53 or more: the service can't count that high
/// exactly, so the number must be forged.
fn read_number(document: &Value, name: &str) -> Option<u64> {
    document.get(name)?.as_u64().filter(|number| *number < 1 << 53)
}

fn insert(last: &mut HashMap<String, u64>, key: &str, number: u64) {
    if last.len() >= MAX_KEYS {
        last.clear();
    }
    last.insert(key.to_owned(), number);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(key: &str, seq: u64) -> Value {
        json!({ "type": "domainEvent", "partitionKey": key, "seq": seq, "_ts": 100 })
    }

    fn entity(key: &str, last: u64, written: u64) -> Value {
        json!({ "type": "contact", "partitionKey": key, "lastSeq": last, "_ts": written })
    }

    fn gap(key: &str, count: u64, next: u64) -> Gap {
        Gap { key: key.to_owned(), count, next }
    }

    fn range() -> PartitionId {
        PartitionId::new("00-FF").expect("a valid name")
    }

    fn position(text: &str) -> Position {
        Position::from_bytes(text.as_bytes()).expect("short enough")
    }

    /// Reads a page that starts at the position `from` and ends at `to`.
    fn read(expired: &ExpiryTracker, from: &str, to: &str, page: &[Value]) -> Vec<Gap> {
        let mut state = expired.take_or_create(&range(), &position(from));
        let gaps = state.find_gaps(page, 0);
        expired.store_state(&range(), &position(to), state);
        expired.filter_unreported(gaps)
    }

    #[test]
    fn a_gap_between_two_events_is_reported_once() {
        let expired = ExpiryTracker::default();
        assert_eq!(read(&expired, "0", "1", &[event("a", 7), event("b", 1)]), []);
        assert_eq!(read(&expired, "1", "2", &[event("a", 8), event("a", 11)]), [gap("a", 2, 11)]);
        // The page is read again, by another consumer or after a failure.
        assert_eq!(read(&expired, "1", "2", &[event("a", 8), event("a", 11)]), []);
        assert_eq!(read(&expired, "2", "3", &[event("a", 12), event("b", 2)]), []);
        assert_eq!(expired.count(), 2);
    }

    #[test]
    fn what_another_relay_has_read_is_no_gap() {
        let expired = ExpiryTracker::default();
        assert_eq!(read(&expired, "0", "1", &[event("a", 1), event("a", 2)]), []);
        // The reader continues at another relay's position. Or a second consumer starts there,
        // while the first consumer of this process lags.
        assert_eq!(read(&expired, "7", "8", &[event("a", 9)]), []);
        assert_eq!(read(&expired, "8", "9", &[event("a", 11)]), [gap("a", 1, 11)]);
        assert_eq!(read(&expired, "1", "2", &[event("a", 3)]), []);
    }

    #[test]
    fn an_entity_tells_of_events_that_have_expired_with_it() {
        let mut state = ReaderState::default();
        // The entity's events have not expired, so they may come in a later page.
        assert_eq!(state.find_gaps(&[entity("a", 3, 100)], 100), []);
        assert_eq!(state.find_gaps(&[event("a", 2), entity("a", 3, 99)], 100), [gap("a", 1, 4)]);
        assert_eq!(state.find_gaps(&[entity("a", 3, 99)], 100), []);
        assert_eq!(state.find_gaps(&[event("b", 3), entity("b", 3, 99)], 100), []);
        // No event of this key was seen, but all of them may have been read long ago.
        assert_eq!(state.find_gaps(&[entity("c", 5_000, 99)], 100), []);
        // The entity changed after this reader's starting position, so events may be missing.
        let mut resumed = ExpiryTracker::default().take_or_create(&range(), &position("7"));
        assert_eq!(resumed.find_gaps(&[entity("c", 5_000, 99)], 100), [gap("c", 0, 5_001)]);
        assert_eq!(resumed.find_gaps(&[entity("c", 5_000, 99)], 100), []);
    }

    #[test]
    fn one_reader_remembers_so_many_keys_and_no_more() {
        let expired = ExpiryTracker::default();
        let page: Vec<Value> = (0..=MAX_KEYS).map(|n| event(&n.to_string(), 1)).collect();
        assert_eq!(read(&expired, "0", "1", &page[..10]), []);
        assert_eq!(read(&expired, "a", "b", &page), []);
        let kept = |name: &str| expired.take_or_create(&range(), &position(name)).last.len();
        assert_eq!([kept("b"), kept("1")], [1, 10]);
        // The oldest reader is forgotten to make room.
        assert_eq!(read(&expired, "0", "1", &page[..10]), []);
        assert_eq!(read(&expired, "0", "2", &page[..20]), []);
        assert_eq!(read(&expired, "a", "b", &page[..MAX_KEYS - 20]), []);
        assert_eq!([kept("1"), kept("2"), kept("b")], [0, 20, MAX_KEYS - 20]);
    }

    #[test]
    fn a_split_takes_what_was_seen_along() {
        let expired = ExpiryTracker::default();
        assert_eq!(read(&expired, "0", "1", &[event("a", 1)]), []);
        let part = |name: &str| PartitionId::new(name).expect("a valid name");
        let to =
            ["00-80", "80-FF"].map(|name| Successor { partition: part(name), from: position("1") });
        expired.copy_to_successors(&range(), &position("1"), &to);
        expired.copy_to_successors(&range(), &position("1"), &to);
        for name in ["00-80", "80-FF"] {
            let mut state = expired.take_or_create(&part(name), &position("1"));
            assert_eq!(state.find_gaps(&[event("a", 3)], 0), [gap("a", 1, 3)]);
        }
    }

    #[test]
    fn forged_numbers_overflow_nothing() {
        let keys = ["a", "b", "c"];
        let mut state = ReaderState::default();
        state.find_gaps(&keys.map(|key| event(key, 1)), 0);
        let mut gaps = state.find_gaps(&keys.map(|key| entity(key, u64::MAX, 1)), 50);
        gaps.extend(state.find_gaps(&keys.map(|key| event(key, u64::MAX / 2)), 0));
        assert!(gaps.is_empty());
    }
}
