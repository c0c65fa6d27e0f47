//! Publishing ids: which one a producer gives next, and whose an id is.
//!
//! What lives here: the parts of an id. What does not: giving one to an event (`producer.rs`).
//! Invariant: ids of one producer rise by one. Every id of a producer is above the id that the
//! server reported at its start, and above all ids of producers that began earlier, as far as their
//! clocks agree. No two that begin at the same moment count the same numbers.
//!
//! ```text
//! 0 | the tick in which the producer began: 39 bits | a number that counts on from a drawn one: 24
//! ```

use std::hash::{BuildHasher, Hasher, RandomState};

use postrider_core::{Error, Result, Timestamp};

const COUNTER_BITS: u32 = 24;
const MAX_COUNTER: u64 = (1 << COUNTER_BITS) - 1;
/// A producer begins to count in the lower half, so that it has 8,388,608 ids or more.
const MAX_COUNTER_START: u64 = (1 << (COUNTER_BITS - 1)) - 1;
/// The highest bit stays free: other clients read ids as signed numbers.
const MAX_TICK: u64 = (1 << (63 - COUNTER_BITS)) - 1;
/// Tick 0: the beginning of 2026, in milliseconds. The last one is in 2094.
const TICK_ZERO_MS: u64 = 1_767_225_600_000;
/// Ticks per second.
const TICKS_PER_SECOND: u64 = 256;
/// A producer is replaced when this few ids are left, at a moment when nothing is in flight.
const SPARE_IDS: u64 = 1 << 16;

/// The publishing ids of one producer. They never overlap with those of an earlier or later
/// producer of the same reference, so an id shows who stored a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PublishingIds {
    /// Below the first one.
    start: u64,
    /// What was given last; `begin` before that.
    last: u64,
}

impl PublishingIds {
    /// Starts the ids of a new producer, given the last id that the server has for its reference.
    ///
    /// The tick ranks producers that began one after another and of which the earlier stored
    /// nothing: what comes late of it is dropped. Where a clock is behind, or was, ids are above
    /// `last` all the same, and the drawn number ranks them.
    ///
    /// # Errors
    /// When there are no higher ones.
    pub(crate) fn start_after(last: u64, now: Timestamp) -> Result<Self> {
        let counter = RandomState::new().build_hasher().finish() & MAX_COUNTER_START;
        let now = now.as_millis().saturating_sub(TICK_ZERO_MS);
        let now = now / 1_000 * TICKS_PER_SECOND + now % 1_000 * TICKS_PER_SECOND / 1_000;
        let tick = now.max((last >> COUNTER_BITS) + 1);
        if tick > MAX_TICK {
            return Err(Error::throttled(
                "all publishing ids for this producer name are used up; set another name in \
                 `producer`, and check the system clock",
            ));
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

    /// Returns the id that was given last.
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

    /// Returns whether this id belongs to a producer that outranks this one.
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
        // Also where the clock is behind.
        for (stored_ids, now) in [(one, 50), (most, 50), (most, 0), (most, 90)] {
            let mut second = PublishingIds::start_after(stored_ids, at(now)).expect("ids");
            let next = second.next().expect("an id");
            assert!(next > most && first.is_outranked_by(next) && !second.is_outranked_by(most));
        }
        assert!(!first.is_outranked_by(most) && !first.is_outranked_by(0));
    }

    /// What an earlier one sent, and the server has not stored yet, is dropped when it comes.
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
        // A clock from before 2026 is one that is behind.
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
