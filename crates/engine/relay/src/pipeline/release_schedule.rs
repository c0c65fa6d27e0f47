//! Decides when to read the released dead letters, which may be sent again, and whether the result
//! of a read is still valid.
//!
//! Invariant: the count of blocking dead letters is ignored if an event was parked during its read.
//! A page is ignored if a dead letter left memory during its read.

use std::time::Duration;

use postrider_core::BatchLimit;

/// How often the store is polled for dead letters that may be sent again.
pub(super) const RELEASE_EVERY: Duration = Duration::from_secs(1);
/// After a read of dead letters, the pipeline pauses for at least this many times the read's
/// duration.
pub(super) const READ_AT_MOST_ONE_IN: u32 = 10;
/// The size of one read of dead letters to send again. With this many of them in memory, only a
/// sweep reads more (`sweep.rs`).
pub(super) const RELEASE_PAGE: BatchLimit = BatchLimit { records: 256, bytes: 1024 * 1024 };

/// The schedule for reading the dead letters that may be sent again, and the count of dead letters
/// that block keys.
#[derive(Debug, Default)]
pub(super) struct ReleaseTracker {
    /// The number of dead letters that block keys. It includes every such dead letter that this
    /// pipeline has parked since the last read.
    blocking: u64,
    /// Whether the last read found nothing and nothing was parked since. Only an operator's requeue
    /// can then give the next read something to send.
    is_idle: bool,
    /// When the next read is due while no dead letter is in memory.
    due_when_empty: Duration,
    /// When the next read is due while dead letters are in memory. Their retries may take a long
    /// time, so the read does not wait for them.
    due_when_busy: Duration,
    read: LatestRead,
}

/// The latest read, and what has happened since it began.
#[derive(Debug, Default)]
struct LatestRead {
    began: Duration,
    count_is_stale: bool,
    page_is_stale: bool,
}

impl ReleaseTracker {
    /// Starts with the stored count of blocking dead letters. The first read is due at once.
    pub(super) fn new(blocking: u64) -> Self {
        Self { blocking, ..Self::default() }
    }

    /// Returns whether any key may be waiting behind a dead letter.
    pub(super) fn can_block_keys(&self) -> bool {
        self.blocking > 0
    }

    /// Records that events are being parked, of which `blocking` block their keys.
    pub(super) fn record_parked(&mut self, blocking: u64) {
        self.blocking += blocking;
        self.is_idle = false;
        self.read.count_is_stale = true;
    }

    /// Records that a dead letter that was loaded for sending has left memory, delivered or not.
    pub(super) fn record_removed(&mut self) {
        self.read.page_is_stale = true;
    }

    /// Returns when the next read is due. Returns `None` while a whole page of dead letters is in
    /// memory.
    pub(super) fn due_at(&self, in_memory: usize) -> Option<Duration> {
        let at = if in_memory == 0 { self.due_when_empty } else { self.due_when_busy };
        (in_memory < RELEASE_PAGE.records).then_some(at)
    }

    /// Begins a read that is due, and schedules the next read. Returns false if there cannot be any
    /// dead letters to send again, so that this read is not needed.
    pub(super) fn begin_read(&mut self, now: Duration, may_be_requeued: bool) -> bool {
        self.schedule(now + RELEASE_EVERY);
        self.read = LatestRead { began: now, ..LatestRead::default() };
        !self.is_idle || may_be_requeued
    }

    /// Records the end of a read, whether it failed or not. A slow read, as with a long backlog, is
    /// followed by a longer pause.
    pub(super) fn end_read(&mut self, now: Duration) {
        let took = now.saturating_sub(self.read.began);
        self.schedule(now + RELEASE_EVERY.max(took * READ_AT_MOST_ONE_IN));
    }

    /// Takes the result of the read that has just ended, and returns the dead letters to send.
    pub(super) fn accept<L>(&mut self, page: Vec<L>, blocking: u64) -> Vec<L> {
        if !self.read.count_is_stale {
            self.blocking = blocking;
        }
        self.is_idle = !self.read.count_is_stale && blocking == 0 && page.is_empty();
        if !page.is_empty() {
            // Read the next page as soon as the dead letters of this page have left memory.
            self.due_when_empty = Duration::ZERO;
        }
        if self.read.page_is_stale {
            // The page may contain a dead letter that has left memory meanwhile, or a later dead
            // letter of the same key. So drop the page, and read again at once.
            self.due_when_busy = Duration::ZERO;
            return Vec::new();
        }
        page
    }

    /// Returns whether a dead letter left memory during the latest read.
    pub(super) fn is_page_stale(&self) -> bool {
        self.read.page_is_stale
    }

    /// Delays the next read by `RELEASE_EVERY`.
    pub(super) fn postpone(&mut self, now: Duration) {
        self.schedule(now + RELEASE_EVERY);
    }

    fn schedule(&mut self, at: Duration) {
        self.due_when_empty = at;
        self.due_when_busy = at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);

    /// Runs one read that finds `page` and no blocking dead letter.
    fn read(
        letters: &mut ReleaseTracker,
        page: &[u8],
        meanwhile: fn(&mut ReleaseTracker),
    ) -> Vec<u8> {
        assert!(letters.begin_read(NOW, true));
        meanwhile(letters);
        letters.end_read(NOW);
        letters.accept(page.to_vec(), 0)
    }

    #[test]
    fn a_count_is_ignored_if_a_letter_was_parked_during_its_read() {
        let mut letters = ReleaseTracker::new(0);
        read(&mut letters, &[], |letters| letters.record_parked(1));
        assert!(letters.can_block_keys());
        assert!(letters.begin_read(NOW, false));
        read(&mut letters, &[], |_| {});
        assert!(!letters.can_block_keys());
    }

    #[test]
    fn a_page_is_read_again_if_a_letter_left_during_its_read() {
        let mut letters = ReleaseTracker::new(0);
        assert!(read(&mut letters, &[7], ReleaseTracker::record_removed).is_empty());
        assert_eq!(letters.due_at(1), Some(Duration::ZERO));
        assert_eq!(read(&mut letters, &[7], |_| {}), [7]);
    }

    #[test]
    fn the_next_page_is_due_once_memory_is_empty_and_never_while_it_is_full() {
        let mut letters = ReleaseTracker::new(0);
        read(&mut letters, &[7], |_| {});
        assert_eq!(letters.due_at(0), Some(Duration::ZERO));
        assert_eq!(letters.due_at(1), Some(NOW + RELEASE_EVERY));
        assert_eq!(letters.due_at(RELEASE_PAGE.records), None);
    }

    #[test]
    fn an_idle_pipeline_reads_only_after_a_requeue_or_a_parking() {
        let mut letters = ReleaseTracker::new(0);
        assert!(letters.begin_read(NOW, false), "the first read is always made");
        read(&mut letters, &[], |_| {});
        assert!(!letters.begin_read(NOW * 2, false));
        assert_eq!(letters.due_at(0), Some(NOW * 2 + RELEASE_EVERY));
        assert!(letters.begin_read(NOW * 3, true));
        letters.record_parked(0);
        assert!(letters.begin_read(NOW * 4, false));
    }

    #[test]
    fn a_slow_read_is_followed_by_a_pause_ten_times_as_long() {
        let mut letters = ReleaseTracker::new(3);
        letters.begin_read(NOW, true);
        letters.end_read(NOW + Duration::from_secs(2));
        assert_eq!(letters.due_at(0), Some(NOW + Duration::from_secs(22)));
        assert!(letters.can_block_keys(), "a failed read keeps the count");
    }
}
