//! Puts batches into the lanes.
//!
//! What lives here: the filter, and parking the events of blocked keys. What does not: sending.
//! Invariant: a record never enters a lane ahead of its key's dead letters.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use postrider_core::{
    AttemptLog, Batch, DeadLetterState, Entry, Error, ErrorKind, Key, NewDeadLetter, Result,
};

use super::{Exit, Lookup, Pipeline};
use crate::lanes::{LaneId, NewItem, Origin};
use crate::store::ops::StoreOp;
use crate::window::RecordState;

impl Pipeline {
    /// Accepts a batch, at once or after looking up its keys among the dead letters.
    pub(super) fn receive(&mut self, batch: Batch) {
        if let Some(Entry::Record(last)) = batch.entries.last() {
            let up_to = last.appended_at.as_millis();
            self.context.status.read_up_to_ms.store(up_to, Ordering::Relaxed);
        }
        let filter = &self.context.filter;
        let mut wanted = batch.entries.iter().filter(|one| filter.is_entry_match(one)).peekable();
        if (!filter.is_empty() && wanted.peek().is_none()) || !self.letters.begin_lookup() {
            self.enqueue(batch, &HashSet::new());
            return;
        }
        let keys: HashSet<Key> = wanted.filter_map(Entry::key).cloned().collect();
        let keys: Vec<Key> = keys.into_iter().collect();
        let writer = self.context.writer.clone();
        let look_up = async move {
            let partition = writer.lease.partition();
            let read =
                || writer.store.dead_letters.blocked_keys(&writer.consumer, partition, &keys);
            Ok(writer.read("looking up parked keys", read, || Ok(())).await?.into_iter().collect())
        };
        self.lookup = Some(Lookup { batch, blocked: Box::pin(look_up) });
    }

    pub(super) fn handle_lookup(&mut self, blocked: Result<HashSet<Key>>) {
        let Lookup { batch, .. } = self.lookup.take().expect("a look-up ended");
        match blocked {
            Ok(blocked) => {
                let blocked = self.letters.end_lookup(blocked);
                self.enqueue(batch, &blocked);
            }
            Err(error) => self.begin_drain(Some(error)),
        }
    }

    fn enqueue(&mut self, batch: Batch, blocked: &HashSet<Key>) {
        let has_filter = !self.context.filter.is_empty();
        let mut filtered = 0;
        for entry in batch.entries {
            // First of all: an unwanted event must not become a dead letter behind its key.
            if has_filter && !self.context.filter.is_entry_match(&entry) {
                self.window.push_filtered(entry.position().clone());
                filtered += 1;
                continue;
            }
            let seq = self.window.push(entry.position().clone());
            let Some(key) = entry.key() else {
                self.park_keyless(entry, seq);
                continue;
            };
            let held = blocked.contains(key) || self.letters.is_parking(key);
            if held && !self.lanes.has_feed_items(key) {
                let key = key.clone();
                let reason = "waits behind an earlier event of its key".to_owned();
                let state = DeadLetterState::Waiting;
                let letter = NewDeadLetter { entry, state, reason, attempts: 0 };
                self.park(vec![letter], vec![seq], Some(key), AttemptLog::default());
                continue;
            }
            let sendable = self.is_sendable(&entry);
            let origin = Origin::Feed(seq);
            let withheld = self.withheld.find(&entry).is_some();
            self.lanes.push(NewItem { entry, origin, earlier_attempts: 0, sendable, withheld });
        }
        self.context.status.filtered.fetch_add(filtered, Ordering::Relaxed);
        self.window.push_position(batch.position);
    }

    /// An unreadable entry without a key holds nothing back.
    fn park_keyless(&mut self, entry: Entry, seq: u64) {
        let reason = match &entry {
            Entry::Malformed(malformed) => malformed.to_notice(),
            Entry::Record(_) => unreachable!("a record has a key"),
        };
        tracing::warn!(
            event = "row_key_invalid",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            position = %entry.position(), error = %reason, code = reason.code_id(),
            "row has no valid key; storing it as a skipped dead letter"
        );
        let reason = reason.to_reason();
        let state = DeadLetterState::Skipped;
        let letter = NewDeadLetter { entry, state, reason, attempts: 0 };
        self.park(vec![letter], vec![seq], None, AttemptLog::default());
    }

    /// Queues a write of dead letters. Their records are settled when it completes. `log` belongs
    /// to the first one.
    pub(super) fn park(
        &mut self,
        letters: Vec<NewDeadLetter>,
        seqs: Vec<u64>,
        key: Option<Key>,
        log: AttemptLog,
    ) {
        let mut logs = vec![log];
        logs.resize(letters.len(), AttemptLog::default());
        let blocks = |letter: &&NewDeadLetter| letter.state != DeadLetterState::Skipped;
        self.letters.begin_park(key.as_ref(), letters.iter().filter(blocks).count() as u64);
        self.ops.push(StoreOp::Park { letters, logs, seqs, keys: key.into_iter().collect() });
    }

    fn is_sendable(&self, entry: &Entry) -> bool {
        match entry {
            Entry::Record(record) => {
                let size = record.event.payload().len();
                self.limits.max_event_bytes.is_none_or(|most| size <= most)
            }
            Entry::Malformed(_) => false,
        }
    }

    pub(super) fn unsendable_error(&self, lane: LaneId) -> Error {
        match &self.lanes.head(lane).entry {
            Entry::Malformed(malformed) => {
                let reason = malformed.to_notice();
                Error::permanent(reason.text).with_code(reason.code)
            }
            Entry::Record(record) => Error::permanent(format!(
                "the payload has {} bytes; the sink takes {} at most",
                record.event.payload().len(),
                self.limits.max_event_bytes.unwrap_or_default()
            ))
            .with_code(self.context.sink.size_code()),
        }
    }

    /// Handles a write that has succeeded or finally failed.
    pub(super) fn handle_write(&mut self, op: StoreOp, result: Result<()>) {
        if let Err(error) = result {
            self.write_failed(error);
            return;
        }
        match op {
            StoreOp::Park { letters, seqs, keys, .. } => {
                for (seq, letter) in seqs.into_iter().zip(&letters) {
                    let is_waiting = letter.state == DeadLetterState::Waiting;
                    let state = if is_waiting { RecordState::Waiting } else { RecordState::Parked };
                    self.window.finish(seq, state);
                }
                let parked = letters.len() as u64;
                self.context.status.parked.fetch_add(parked, Ordering::Relaxed);
                self.context.status.record_progress(self.context.writer.clock.elapsed());
                for key in keys {
                    self.letters.end_park(key);
                }
            }
            // The next read updates the count of blocking dead letters. Some of these may never
            // have been counted, because an operator released them.
            StoreOp::Resolve { .. } | StoreOp::Refuse { .. } => {}
            // Until this relay sees the resume, it would park and requeue the key without a break.
            StoreOp::RequeueIfResumed { .. } => {
                self.letters.postpone(self.context.writer.clock.elapsed())
            }
            StoreOp::Advance { to, .. } => {
                if let Some(reading) = &self.reading {
                    reading.confirm(to);
                }
            }
            StoreOp::Finish { .. } => self.phase.end(Exit::Finished),
        }
    }

    fn write_failed(&mut self, error: Error) {
        if error.kind() == ErrorKind::Fenced {
            self.step_down(&error, "the lease no longer holds, so this worker stops");
        } else {
            self.phase.end(Exit::Halted(error));
        }
    }
}
