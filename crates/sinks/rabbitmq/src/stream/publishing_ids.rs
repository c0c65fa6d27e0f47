//! Issues a producer's publishing ids.
//!
//! Invariant: a producer's ids rise by one. They are above the last id that the server had when the
//! producer started, and above all ids of earlier producers, as far as the clocks agree. A random
//! start of the counter separates producers that start in the same tick (1/256 of a second).
//!
//! ```text
//! | 1 bit: 0 | 39 bits: the tick in which the producer started | 24 bits: the counter |
//! ```

use std::hash::{BuildHasher, Hasher, RandomState};

use postrider_core::{Error, Result, Timestamp};

const COUNTER_BITS: u32 = 24;
const MAX_COUNTER: u64 = (1 << COUNTER_BITS) - 1;
/// The counter starts in the lower half of its range, so a producer has at least 8,388,608 ids.
const MAX_COUNTER_START: u64 = (1 << (COUNTER_BITS - 1)) - 1;
/// The highest bit of an id stays 0, because other clients read ids as signed numbers.
const MAX_TICK: u64 = (1 << (63 - COUNTER_BITS)) - 1;
/// The zero of the time in a publishing id, in Unix milliseconds: the start of 2026. The ids last
/// until 2094.
const TICK_ZERO_MS: u64 = 1_767_225_600_000;
const TICKS_PER_SECOND: u64 = 256;
/// With fewer ids left than this, a producer starts anew as soon as nothing is in flight.
const SPARE_IDS: u64 = 1 << 16;

/// The publishing ids of one producer. They never overlap with those of an earlier or later
/// producer of the same reference, so an id shows which producer stored a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublishingIds {
    /// One less than the first id.
    start: u64,
    /// The id that was issued last, or `start` if none was issued.
    last: u64,
}

impl PublishingIds {
    /// Starts the ids of a new producer above `last`, the server's last id for the reference.
    ///
    /// An id's upper bits are the producer's start time. So the new ids are also above those of an
    /// earlier producer that has stored nothing yet, and the server drops that producer's late
    /// messages. If `now` is not after the time in `last`, the next possible time is used. Then
    /// only the random lower bits decide which of two new producers has the higher ids.
    ///
    /// # Errors
    /// `Throttled` if the time no longer fits in an id.
    pub(crate) fn start_after(last: u64, now: Timestamp) -> Result<Self> {
        let counter = RandomState::new().build_hasher().finish() & MAX_COUNTER_START;
        let now = now.as_millis().saturating_sub(TICK_ZERO_MS);
        let now = now / 1_000 * TICKS_PER_SECOND + now % 1_000 * TICKS_PER_SECOND / 1_000;
        let tick = now.max((last >> COUNTER_BITS) + 1);
        if tick > MAX_TICK {
            return Err(Error::throttled("all publishing ids for this producer name are used up")
                .with_remedy("set another name in `producer`, and check the system clock"));
        }
        let start = tick << COUNTER_BITS | counter;
        Ok(Self { start, last: start })
    }

    /// Issues the next id, or `None` if all are used; a new producer must start then.
    pub(crate) fn next(&mut self) -> Option<u64> {
        if self.last & MAX_COUNTER == MAX_COUNTER {
            return None;
        }
        self.last += 1;
        Some(self.last)
    }

    /// Returns the id that was issued last.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// Returns whether any id was issued.
    pub(crate) fn has_issued_any(&self) -> bool {
        self.last > self.start
    }

    /// Returns whether so few ids are left that a new producer should start.
    pub(crate) fn is_running_low(&self) -> bool {
        MAX_COUNTER - (self.last & MAX_COUNTER) < SPARE_IDS
    }

    /// Returns whether `id` is above all ids issued here, and so belongs to a later producer.
    pub(crate) fn is_outranked_by(&self, id: u64) -> bool {
        id > self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(tick: u64) -> Timestamp {
        Timestamp::from_millis(TICK_ZERO_MS + (tick * 1_000).div_ceil(TICKS_PER_SECOND))
    }

    #[test]
    fn a_later_producer_is_above_all_of_an_earlier_one() {
        let mut first = PublishingIds::start_after(0, at(50)).expect("ids");
        let one = first.next().expect("an id");
        assert_eq!(first.next(), Some(one + 1));
        first.last = (first.last | MAX_COUNTER) - 1;
        let most = first.next().expect("the last one");
        assert_eq!(first.next(), None);
        // The second producer's ids are higher even if its clock is behind.
        for (stored_ids, now) in [(one, 50), (most, 50), (most, 0), (most, 90)] {
            let mut second = PublishingIds::start_after(stored_ids, at(now)).expect("ids");
            let next = second.next().expect("an id");
            assert!(next > most && first.is_outranked_by(next) && !second.is_outranked_by(most));
        }
        assert!(!first.is_outranked_by(most) && !first.is_outranked_by(0));
    }

    /// The server then drops a late message of the earlier producer.
    #[test]
    fn a_later_producer_outranks_one_that_stored_nothing() {
        for stored_ids in [0, 7 << COUNTER_BITS | 12] {
            for tick in 50..100 {
                let mut dead = PublishingIds::start_after(stored_ids, at(tick)).expect("ids");
                dead.last = (dead.last | MAX_COUNTER) - 1;
                let late = dead.next().expect("its last one");
                let mut successor =
                    PublishingIds::start_after(stored_ids, at(tick + 1)).expect("ids");
                assert!(successor.next().expect("an id") > late);
            }
        }
    }

    #[test]
    fn two_that_begin_at_once_differ_and_know_each_other() {
        let all: Vec<PublishingIds> =
            (0..20).map(|_| PublishingIds::start_after(7, at(9)).expect("ids")).collect();
        let starts: std::collections::HashSet<u64> = all.iter().map(|one| one.start).collect();
        assert_eq!(starts.len(), 20, "one in 44,000 times two of twenty are equal");
        let highest = all.iter().max_by_key(|one| one.start).expect("twenty");
        let lower = all.iter().filter(|one| one.is_outranked_by(highest.last + 1)).count();
        assert_eq!(lower, 20);
        assert!(all.iter().all(|one| one == highest || !highest.is_outranked_by(one.last + 1)));
    }

    #[test]
    fn ids_stay_positive_and_end() {
        let last = MAX_TICK << COUNTER_BITS;
        let ids = PublishingIds::start_after(last - 1, at(0)).expect("ids");
        assert!(i64::try_from(ids.last()).is_ok());
        assert!(
            PublishingIds::start_after(last, at(0)).is_err()
                && PublishingIds::start_after(u64::MAX, at(0)).is_err()
        );
        assert!(PublishingIds::start_after(0, at(MAX_TICK + 1)).is_err());
        // A time before 2026 counts as a clock that is behind.
        let early = PublishingIds::start_after(0, Timestamp::from_millis(0)).expect("ids");
        assert_eq!(early.start >> COUNTER_BITS, 1);
    }

    #[test]
    fn a_producer_ends_before_its_ids_do() {
        let mut ids = PublishingIds::start_after(0, at(1)).expect("ids");
        assert!(!ids.is_running_low() && !ids.has_issued_any());
        ids.next().expect("an id");
        assert!(ids.has_issued_any());
        ids.last = (ids.last | MAX_COUNTER) - SPARE_IDS + 1;
        assert!(ids.is_running_low() && ids.next().is_some());
    }
}
