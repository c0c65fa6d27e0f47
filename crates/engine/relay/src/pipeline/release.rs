//! Reads released dead letters, and puts them into the lanes.

use std::time::Duration;

use postrider_core::{BatchLimit, DeadLetter, Entry, Result};

use super::Pipeline;
use super::letters::ReleasePage;
use super::release_schedule::RELEASE_PAGE;
use crate::lanes::{LaneId, NewItem, Origin};

impl Pipeline {
    /// Returns when to read released dead letters; `None` during such a read or any write.
    pub(super) fn release_due_at(&self) -> Option<Duration> {
        let may_read = self.phase.is_running() && self.release.is_none() && self.ops.is_idle();
        self.letters.due_at(self.lanes.dead_letters()).filter(|_| may_read)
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
        let writer = self.context.writer.clone();
        let (in_memory, bytes) = self.lanes.list_dead_letters();
        self.release = Some(Box::pin(async move {
            let partition = writer.lease.partition();
            // Those in memory are returned again, and must not crowd out the new ones.
            let limit = BatchLimit {
                records: RELEASE_PAGE.records + in_memory.len(),
                bytes: RELEASE_PAGE.bytes + bytes,
            };
            let store = &writer.store.dead_letters;
            let consumer = &writer.consumer;
            let letters = if let ReleasePage::After(after, limit) = page {
                store.released_after(consumer, partition, after, limit).await?
            } else {
                let mut letters = store.released(consumer, partition, limit).await?;
                letters.retain(|letter| !in_memory.contains(&letter.id));
                letters
            };
            Ok((letters, store.count_blocking(consumer, partition).await?))
        }));
    }

    pub(super) fn handle_released(&mut self, letters: Result<(Vec<DeadLetter>, u64)>) {
        self.release = None;
        let now = self.context.writer.clock.elapsed();
        self.letters.end_read(now);
        let found = match letters {
            Ok(found) => found,
            Err(error) => {
                self.release_retry.record_failure(&error, now);
                return;
            }
        };
        self.release_retry.record_success();
        for letter in self.letters.accept(found, |key| self.lanes.has_key(key), now) {
            // Skip the size check: the broker's limit may have been raised, and a sink learns that
            // only when it sends.
            let sendable = matches!(letter.entry, Entry::Record(_));
            let origin = Origin::DeadLetter(letter.id);
            let earlier_attempts = letter.attempts;
            self.withheld.record_released(&letter);
            let withheld = self.withheld.find(&letter.entry).is_some();
            let new = NewItem { entry: letter.entry, origin, earlier_attempts, sendable, withheld };
            self.lanes.push(new);
        }
    }

    /// Drops a failed lane that a sweep loaded, and returns whether it did. Its dead letters are
    /// still in the store.
    pub(super) fn forget_swept(&mut self, lane: LaneId, retry_at: Duration) -> bool {
        let Origin::DeadLetter(id) = self.lanes.head(lane).origin else { return false };
        if !self.letters.is_swept(id) || self.lanes.has_feed_items(self.lanes.key(lane)) {
            return false;
        }
        self.lanes.pop_all(lane);
        self.letters.drop_swept(retry_at);
        true
    }
}
