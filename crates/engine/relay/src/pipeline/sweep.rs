//! Reads past the released dead letters that fill the memory and keep failing. A dead letter is
//! released when the store allows it to be sent again.
//!
//! A sweep goes through all released dead letters, page by page, and tries each of them once. A
//! dead letter that fails leaves memory and stays in the store unchanged.
//!
//! Invariant: a sweep adds at most one page to memory, and ends even while dead letters are added.
//!
//! The store leaves out each key that has a dead letter before the page, so keys keep their order.
//! To do so, Cosmos DB reads all earlier dead letters without their payloads. A sweep's attempts do
//! not count towards `max_attempts`.
//!
//! A sweep has two limits:
//! - While the sink confirms nothing else, its circuit is open. A webhook then gets about one swept
//!   dead letter a second.
//! - All its dead letters share one wait, so a long `Retry-After` delays the next sweep for every
//!   key. An ordinary read may still send a dead letter before the wait for it has ended.

use std::collections::HashSet;
use std::time::Duration;

use postrider_core::{BatchLimit, DeadLetterId, Event};

use super::release_schedule::{READ_AT_MOST_ONE_IN, RELEASE_PAGE};

/// The pause before the first sweep, and between two sweeps.
const SWEEP_PAUSE: Duration = Duration::from_secs(10);
/// The pause between two pages. It allows about a thousand dead letters a second.
const PAGE_PAUSE: Duration = Duration::from_millis(250);
/// A page of a sweep may take the partition's memory budget divided by this number, so that room is
/// left for reading the source.
const BUDGET_SHARE: usize = 8;
const START: DeadLetterId = DeadLetterId::new(0);

#[derive(Debug)]
pub(super) struct Sweep {
    limit: BatchLimit,
    /// The last dead letter of the previous page.
    after: DeadLetterId,
    /// The dead letters that this page loaded into memory.
    page: HashSet<DeadLetterId>,
    was_short: bool,
    /// How many dead letters are in memory besides the sweep's page. It is set from the first sweep
    /// until less than a full page of dead letters is in memory.
    resident: Option<usize>,
    read_at: Duration,
    due_at: Duration,
    /// When the longest backoff of a failed dead letter ends. The next sweep waits until then,
    /// because the sink may have asked for that wait.
    backoff_end: Duration,
}

impl Sweep {
    pub(super) fn new(budget_bytes: usize) -> Self {
        let bytes = RELEASE_PAGE.bytes.min(budget_bytes / BUDGET_SHARE);
        let records = (bytes / Event::OVERHEAD_BYTES).clamp(1, RELEASE_PAGE.records);
        Self {
            limit: BatchLimit { records, bytes },
            after: START,
            page: HashSet::new(),
            was_short: false,
            resident: None,
            read_at: Duration::ZERO,
            due_at: Duration::ZERO,
            backoff_end: Duration::ZERO,
        }
    }

    /// Returns when the next page is due. Returns `None` until the previous page has left memory.
    pub(super) fn due_at(&self, in_memory: usize) -> Option<Duration> {
        let at = if self.after == START { self.due_at.max(self.backoff_end) } else { self.due_at };
        self.resident.is_none_or(|resident| in_memory <= resident).then_some(at)
    }

    /// Records the start of a read. Returns the sweep's next page if a full page of dead letters is
    /// in memory, and `None` if an ordinary read has room.
    pub(super) fn begin_read(
        &mut self,
        in_memory: usize,
        now: Duration,
    ) -> Option<(DeadLetterId, BatchLimit)> {
        (self.read_at, self.due_at) = (now, now + SWEEP_PAUSE);
        self.page.clear();
        if in_memory < RELEASE_PAGE.records {
            (self.after, self.was_short, self.resident) = (START, false, None);
            return None;
        }
        self.resident.get_or_insert(in_memory);
        Some((self.after, self.limit))
    }

    /// Returns whether the latest read was for a sweep.
    pub(super) fn is_active(&self) -> bool {
        self.resident.is_some()
    }

    /// Moves past a page, which is given as the id and the size in memory of each dead letter.
    pub(super) fn accept(&mut self, page: &[(DeadLetterId, usize)], now: Duration) {
        let bytes: usize = page.iter().map(|(_, bytes)| bytes).sum();
        let is_short = page.len() < self.limit.records / 2 && bytes < self.limit.bytes / 2;
        // A single short page may have been cut off because the next dead letter is large. A second
        // short page in a row holds only newly added dead letters, so the sweep ends.
        match page.last() {
            Some((last, _)) if !(is_short && self.was_short) => {
                (self.after, self.was_short) = (*last, is_short);
                self.schedule(PAGE_PAUSE, now);
            }
            _ => {
                (self.after, self.was_short) = (START, false);
                self.schedule(SWEEP_PAUSE, now);
            }
        }
    }

    /// Schedules another read of the same page.
    pub(super) fn repeat(&mut self, now: Duration) {
        self.schedule(PAGE_PAUSE, now);
    }

    /// Records which dead letters of the latest page are loaded into memory.
    pub(super) fn record_loaded(&mut self, ids: impl Iterator<Item = DeadLetterId>) {
        self.page = ids.collect();
    }

    /// Returns whether a dead letter came with the latest page.
    pub(super) fn contains(&self, id: DeadLetterId) -> bool {
        self.page.contains(&id)
    }

    /// Records that a dead letter failed, and must not be tried again before `retry_at`.
    pub(super) fn record_failure(&mut self, retry_at: Duration) {
        self.backoff_end = self.backoff_end.max(retry_at);
    }

    fn schedule(&mut self, pause: Duration, now: Duration) {
        let took = now.saturating_sub(self.read_at);
        self.due_at = now + pause.max(took * READ_AT_MOST_ONE_IN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const FULL: usize = RELEASE_PAGE.records;

    /// Reads a page of one dead letter, and returns the id after which the page began.
    fn read(sweep: &mut Sweep, id: u64, bytes: usize) -> u64 {
        let (after, _) = sweep.begin_read(FULL, NOW).expect("the memory is full");
        sweep.accept(&[(DeadLetterId::new(id), bytes)], NOW);
        after.get()
    }

    #[test]
    fn a_sweep_passes_large_letters_and_does_not_chase_new_ones() {
        let mut sweep = Sweep::new(32 << 20);
        let pages = [(1, 9), (2, 16 << 20), (3, 9), (4, 9), (5, 9)];
        assert_eq!(pages.map(|(id, bytes)| read(&mut sweep, id, bytes)), [0, 1, 2, 3, 0]);
    }

    #[test]
    fn a_page_waits_for_the_previous_one_and_a_sweep_for_the_backoffs() {
        let mut sweep = Sweep::new(32 << 20);
        read(&mut sweep, 1, 9);
        assert_eq!(sweep.due_at(FULL + 1), None);
        sweep.record_failure(NOW * 2);
        assert_eq!(sweep.due_at(FULL), Some(NOW + PAGE_PAUSE));
        read(&mut sweep, 2, 9);
        assert_eq!((sweep.due_at(FULL + 1), sweep.due_at(FULL)), (None, Some(NOW * 2)));
    }
}
