//! Chooses how many records one query reads from the feed.
//!
//! A large chunk costs memory several times over: a drain holds the rows of three chunks, and each
//! partition's reader holds its part of two more. Small chunks need more queries, which slows only
//! a very fast drain. So only such a drain gets large chunks.
//!
//! Invariant: the size affects only speed and memory, because the server says where a chunk ends.

use std::time::Duration;

use tokio::time::Instant;

const SMALL_RECORDS: i32 = 1_024;
const LARGE_RECORDS: i32 = 4_096;
/// A query has a fixed cost of about half a millisecond. At this rate, small chunks spend 6 % of a
/// core on that.
const FAST_RECORDS_PER_MS: u128 = 130;
/// The rate is measured over this time. A shorter one would mistake the start of any drain, when
/// the relay fills its empty buffers, for a fast drain.
const PERIOD: Duration = Duration::from_millis(500);

pub(crate) struct ChunkSize {
    was_fast: bool,
    period_began: Instant,
    read_in_period: u128,
}

impl Default for ChunkSize {
    fn default() -> Self {
        Self { was_fast: false, period_began: Instant::now(), read_in_period: 0 }
    }
}

impl ChunkSize {
    /// Returns the most records that the next query should read.
    pub(crate) fn records(&self) -> i32 {
        if self.was_fast { LARGE_RECORDS } else { SMALL_RECORDS }
    }

    /// Counts the rows of a query that ended at `now`.
    pub(crate) fn record_read(&mut self, rows: usize, now: Instant) {
        self.read_in_period += rows as u128;
        let elapsed = now.duration_since(self.period_began);
        if elapsed >= PERIOD {
            let was_fast = self.read_in_period >= FAST_RECORDS_PER_MS * elapsed.as_millis();
            *self = Self { was_fast, period_began: now, read_in_period: 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_are_large_only_while_the_drain_is_fast() {
        let mut size = ChunkSize::default();
        let sizes = [80_000, 200_000, 2].map(|rows_a_second| {
            size.record_read(rows_a_second, size.period_began + Duration::from_secs(1));
            size.records()
        });
        assert_eq!(sizes, [SMALL_RECORDS, LARGE_RECORDS, SMALL_RECORDS]);
    }

    #[test]
    fn a_short_burst_does_not_enlarge_the_chunks() {
        let mut size = ChunkSize::default();
        let began = size.period_began;
        size.record_read(20_000, began + PERIOD / 10);
        assert_eq!(size.records(), SMALL_RECORDS);
        size.record_read(20_000, began + PERIOD);
        assert_eq!(size.records(), SMALL_RECORDS);
    }
}
