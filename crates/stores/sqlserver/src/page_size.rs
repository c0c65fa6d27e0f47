//! Adapts the number of events in a page of the feed to the size of their payloads.
//!
//! Invariant: a page asks for at least one event and at most `MAX_RECORDS`.

use std::sync::atomic::{AtomicUsize, Ordering};

use postrider_core::BatchLimit;

/// The most events in one page. The server buffers a page before it sends any of it.
const MAX_RECORDS: usize = 1_000;

/// The page size never shrinks below this number of events, however large the payloads are.
const MIN_RECORDS: usize = 8;

/// How many events the next page asks for: fewer while payloads are large.
#[derive(Debug)]
pub(crate) struct PageSize(AtomicUsize);

impl PageSize {
    pub(crate) fn new() -> Self {
        Self(AtomicUsize::new(MAX_RECORDS))
    }

    pub(crate) fn choose(&self, limit: BatchLimit) -> i32 {
        let most = limit.records.clamp(1, self.0.load(Ordering::Relaxed));
        i32::try_from(most).unwrap_or(1)
    }

    /// Adjusts the size after the server found `found` events and sent `sent` of them.
    pub(crate) fn adjust(&self, found: usize, sent: usize) {
        let now = self.0.load(Ordering::Relaxed);
        let next = if found > sent.saturating_mul(2) {
            now / 2
        } else if found == sent {
            now.saturating_mul(2)
        } else {
            now
        };
        self.0.store(next.clamp(MIN_RECORDS, MAX_RECORDS), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_asks_for_fewer_events_while_they_are_large() {
        let size = PageSize::new();
        let limit = BatchLimit { records: 5_000, bytes: 1 << 20 };
        assert_eq!(size.choose(limit), 1_000);
        (0..20).for_each(|_| size.adjust(100, 1));
        assert_eq!(size.choose(limit), 8);
        assert_eq!(size.choose(BatchLimit { records: 3, ..limit }), 3);
        assert_eq!(size.choose(BatchLimit { records: 0, ..limit }), 1);
        (0..20).for_each(|_| size.adjust(10, 10));
        assert_eq!(size.choose(limit), 1_000);
    }
}
