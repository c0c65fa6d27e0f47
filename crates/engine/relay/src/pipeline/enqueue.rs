//! Puts the source's batches into the lanes, and also the dead letters that may be sent again.
//!
//! Invariant: a record never enters a lane ahead of its key's dead letters.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::{AttemptLog, Batch, DeadLetterState, Entry, Key, NewDeadLetter, Result};

use super::intake::LookupResult;
use super::release::Released;
use super::{DrainReason, Pipeline};
use crate::lanes::{Item, Origin};

impl Pipeline {
    /// Accepts a batch, at once or after looking up its keys among the dead letters.
    pub(super) fn receive(&mut self, batch: Batch) {
        let filter = &self.context.options.filter;
        let mut wanted = batch.entries.iter().filter(|one| filter.is_entry_match(one)).peekable();
        if (!filter.is_empty() && wanted.peek().is_none()) || !self.letters.begin_lookup() {
            self.enqueue(batch, &HashSet::new());
            return;
        }
        let keys: HashSet<Key> = wanted.filter_map(Entry::key).cloned().collect();
        self.intake.begin_lookup(batch, keys.into_iter().collect(), self.context.writer.clone());
    }

    pub(super) fn handle_lookup(&mut self, (batch, blocked): LookupResult) {
        match blocked {
            Ok(blocked) => {
                let blocked = self.letters.end_lookup(blocked);
                self.enqueue(batch, &blocked);
            }
            Err(error) => self.begin_drain(DrainReason::Halt(error)),
        }
    }

    fn enqueue(&mut self, batch: Batch, blocked: &HashSet<Key>) {
        let has_filter = !self.context.options.filter.is_empty();
        let mut filtered = 0;
        for entry in batch.entries {
            // The filter comes first, so that an unwanted event never becomes a dead letter behind
            // a parked event of its key.
            if has_filter && !self.context.options.filter.is_entry_match(&entry) {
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
                if self.withheld.find(&entry).is_none() {
                    self.context.outcomes.record_setback(self.context.writer.clock.elapsed());
                }
                let key = key.clone();
                let reason = "waits behind an earlier event of its key".to_owned();
                let state = DeadLetterState::Waiting;
                let letter =
                    NewDeadLetter { entry, state, reason, attempts: 0, log: AttemptLog::default() };
                self.park(vec![letter], vec![seq], Some(key));
                continue;
            }
            let mut item = Item::new(entry, Origin::Feed(seq));
            item.sendable = self.publisher.is_sendable(&item.entry);
            item.withheld = self.withheld.find(&item.entry).is_some();
            self.lanes.push(item);
        }
        self.context.status.filtered.fetch_add(filtered, Ordering::Relaxed);
        self.window.push_position(batch.position);
    }

    /// Stores an unreadable entry without a key as a dead letter, which blocks no other event. It
    /// is parked, so that the checks fail until an operator has seen it.
    fn park_keyless(&mut self, entry: Entry, seq: u64) {
        let reason = match &entry {
            Entry::Malformed(malformed) => malformed.to_notice(),
            Entry::Record(_) => unreachable!("a record has a key"),
        };
        tracing::warn!(
            event = "row_key_invalid",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            position = %entry.position(), error = %reason, code = reason.code_id(),
            "row has no valid key; storing it as a dead letter"
        );
        let reason = reason.to_reason();
        let state = DeadLetterState::Parked;
        let letter =
            NewDeadLetter { entry, state, reason, attempts: 0, log: AttemptLog::default() };
        self.park(vec![letter], vec![seq], None);
    }

    /// Returns when to ask the store next for dead letters that may be sent again. Returns `None`
    /// during such a read, during any write, and while the pipeline stops.
    pub(super) fn release_due_at(&self) -> Option<Duration> {
        let may_read = self.phase.is_running() && !self.releases.is_reading() && self.ops.is_idle();
        if may_read { self.letters.due_at(self.lanes.dead_letters()) } else { None }
    }

    /// Returns whether any consumer may have a requeued dead letter.
    pub(super) fn may_be_requeued(&self, now: Duration) -> bool {
        self.context.news.get(now).is_none_or(|news| news.requeued)
    }

    pub(super) fn poll_released(&mut self, now: Duration) {
        if self.release_due_at().is_none_or(|at| now < at) {
            return;
        }
        let may_be_requeued = self.may_be_requeued(now);
        let Some(page) = self.letters.begin_read(self.lanes.dead_letters(), may_be_requeued, now)
        else {
            return;
        };
        self.releases.start(page, &self.lanes, self.context.writer.clone());
    }

    /// Puts the dead letters that the store has returned for sending into the lanes.
    pub(super) fn handle_released(&mut self, result: Result<Released>) {
        let now = self.context.writer.clock.elapsed();
        self.letters.schedule.end_read(now);
        self.releases.log_result(&result, now);
        let Ok(found) = result else { return };
        for letter in self.letters.accept(found, |key| self.lanes.has_key(key), now) {
            self.withheld.record_released(&letter);
            let mut item = Item::new(letter.entry, Origin::DeadLetter(letter.id));
            item.earlier_attempts = letter.attempts;
            // A dead letter is sent whatever its size. The broker's limit may have been raised, and
            // a sink learns that only when it sends.
            item.sendable = matches!(item.entry, Entry::Record(_));
            item.withheld = self.withheld.find(&item.entry).is_some();
            self.lanes.push(item);
        }
    }

    /// Takes the latest controls, and applies them to the events in the lanes.
    pub(super) fn apply_controls(&mut self) {
        let all = self.context.controls.latest.borrow_and_update().clone();
        let writer = &self.context.writer;
        self.withheld.update(&all, &writer.consumer, writer.lease.partition());
        self.lanes.withhold(|entry| self.withheld.find(entry).is_some());
    }
}
