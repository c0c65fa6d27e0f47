//! The window: records that were read and that no checkpoint covers yet.
//!
//! Invariant: a checkpoint may move only to the end of the window's prefix: the leading records
//! that are all confirmed, filtered or stored as dead letters.

use std::collections::VecDeque;

use postrider_core::{Position, Tally};

/// A record's sequence number, in the order in which the pipeline has read the records.
pub(crate) type Seq = u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordState {
    Open,
    Published,
    Parked,
    /// The record became a dead letter only because an earlier event of its key is a dead letter.
    Waiting,
    /// A position without a record.
    Passed,
    /// A run of this many records that the sink's filter has left out.
    Filtered(u32),
}

#[derive(Debug)]
struct Slot {
    position: Position,
    state: RecordState,
}

#[derive(Debug, Default)]
pub(crate) struct Window {
    slots: VecDeque<Slot>,
    /// The sequence number of the first item of `slots`.
    front_seq: Seq,
    /// The position up to which all records are confirmed, filtered or stored as dead letters, if
    /// it has moved since the last `take_prefix`.
    prefix: Option<Position>,
    tally: Tally,
    /// One above the highest sequence number that is `Published` or `Parked`.
    high: Seq,
    /// One above the highest sequence number that is `Published`.
    published_high: Seq,
    /// One above the highest sequence number that is `Parked`.
    parked_high: Seq,
    /// One above the highest sequence number that is `Waiting`.
    waiting_high: Seq,
}

impl Window {
    /// Adds a record that was read, and returns its number for `finish`.
    pub(crate) fn push(&mut self, position: Position) -> Seq {
        self.slots.push_back(Slot { position, state: RecordState::Open });
        self.front_seq + self.slots.len() as Seq - 1
    }

    /// Adds a position without a record, such as the end of a page.
    pub(crate) fn push_position(&mut self, position: Position) {
        if self.slots.back().is_some_and(|last| last.position == position) {
            return;
        }
        self.slots.push_back(Slot { position, state: RecordState::Passed });
        self.advance();
    }

    /// Adds a record that the filter has left out. A run of such records takes one item of `slots`,
    /// so that they do not fill the window.
    pub(crate) fn push_filtered(&mut self, position: Position) {
        if let Some(last) = self.slots.back_mut()
            && let RecordState::Filtered(count) = last.state
            && count < u32::MAX
        {
            *last = Slot { position, state: RecordState::Filtered(count + 1) };
            return;
        }
        self.slots.push_back(Slot { position, state: RecordState::Filtered(1) });
        self.advance();
    }

    /// Sets the final state of a record, and moves the position of the next checkpoint forward if
    /// all earlier records are finished.
    pub(crate) fn finish(&mut self, seq: Seq, state: RecordState) {
        assert!(state != RecordState::Open, "a finished record has a fate");
        let index = usize::try_from(seq - self.front_seq).expect("the window fits memory");
        let slot =
            self.slots.get_mut(index).expect("a record is finished once, while in the window");
        assert!(slot.state == RecordState::Open, "record {seq} is finished twice");
        slot.state = state;
        if state == RecordState::Waiting {
            self.waiting_high = self.waiting_high.max(seq + 1);
        } else {
            self.high = self.high.max(seq + 1);
        }
        if state == RecordState::Parked {
            self.parked_high = self.parked_high.max(seq + 1);
        } else if state == RecordState::Published {
            self.published_high = self.published_high.max(seq + 1);
        }
        if index == 0 {
            self.advance();
        }
    }

    fn advance(&mut self) {
        while let Some(front) = self.slots.front() {
            match front.state {
                RecordState::Open => return,
                RecordState::Published => self.tally.published += 1,
                RecordState::Parked | RecordState::Waiting => self.tally.parked += 1,
                RecordState::Passed => {}
                RecordState::Filtered(count) => self.tally.filtered += u64::from(count),
            }
            let front = self.slots.pop_front().expect("there is a front");
            self.prefix = Some(front.position);
            self.front_seq += 1;
        }
    }

    /// Takes the position to which the checkpoint may move, and the counts of the records that the
    /// move covers. Returns `None` if that position has not moved since the last call.
    pub(crate) fn take_prefix(&mut self) -> Option<(Position, Tally)> {
        let position = self.prefix.take()?;
        Some((position, std::mem::take(&mut self.tally)))
    }

    pub(crate) fn has_prefix(&self) -> bool {
        self.prefix.is_some()
    }

    /// Counts the records and positions from the oldest unfinished record on. A run of filtered
    /// records counts as one.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    /// Counts the confirmed and parked records that the next `take_prefix` will cover.
    pub(crate) fn finished(&self) -> usize {
        usize::try_from(count_records(&self.tally)).unwrap_or(usize::MAX)
    }

    /// Returns the sequence number of the oldest record that is not finished.
    pub(crate) fn oldest(&self) -> Seq {
        self.front_seq
    }

    /// Returns whether a record after the oldest unfinished record is `Parked`.
    pub(crate) fn has_parked(&self) -> bool {
        self.parked_high > self.front_seq
    }

    /// Returns whether a record after the oldest unfinished record is `Waiting`.
    pub(crate) fn has_waiting(&self) -> bool {
        self.waiting_high > self.front_seq
    }

    /// Returns a sequence number above all `Published` and `Parked` records. `Waiting` and
    /// `Filtered` records do not raise the number, because nothing is sent if they are read again.
    pub(crate) fn high(&self) -> Seq {
        self.high
    }

    /// Returns a sequence number above all `Published` records.
    pub(crate) fn published_high(&self) -> Seq {
        self.published_high
    }
}

/// Counts the records in a tally, except the filtered ones, which take no room in a window.
pub(crate) fn count_records(tally: &Tally) -> u64 {
    tally.published + tally.parked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(n: u8) -> Position {
        Position::from_bytes(&[n]).expect("short")
    }

    fn tally(published: u64, parked: u64) -> Tally {
        Tally { published, parked, filtered: 0 }
    }

    #[test]
    fn a_gap_ends_the_prefix() {
        let mut window = Window::default();
        let seqs: Vec<Seq> = (0..4).map(|n| window.push(position(n))).collect();
        window.finish(seqs[1], RecordState::Published);
        window.finish(seqs[3], RecordState::Published);
        assert_eq!(window.take_prefix(), None, "record 0 is open");
        window.finish(seqs[0], RecordState::Parked);
        assert_eq!((window.len(), window.finished()), (2, 2));
        assert_eq!(window.take_prefix(), Some((position(1), tally(1, 1))));
        assert_eq!(window.finished(), 0);
        assert_eq!(window.take_prefix(), None, "taken once");
        window.finish(seqs[2], RecordState::Published);
        assert_eq!(window.take_prefix(), Some((position(3), tally(2, 0))));
        assert_eq!(window.len(), 0);
    }

    #[test]
    fn a_run_of_filtered_records_takes_one_slot_and_waits_for_those_before() {
        let mut window = Window::default();
        let seq = window.push(position(1));
        (2..5).for_each(|n| window.push_filtered(position(n)));
        assert_eq!((window.len(), window.take_prefix()), (2, None));
        window.finish(seq, RecordState::Published);
        let tally = Tally { filtered: 3, ..tally(1, 0) };
        assert_eq!(window.take_prefix(), Some((position(4), tally)));
    }

    /// A planned stop sends all records below these high-water marks. Otherwise the next relay
    /// would repeat the finished records.
    #[test]
    fn each_mark_lies_just_above_the_newest_record_of_its_kind() {
        use RecordState::{Parked, Published, Waiting};
        let mut window = Window::default();
        let seqs: Vec<Seq> = (0..6).map(|n| window.push(position(n))).collect();
        for (at, state) in [(1, Published), (3, Parked), (5, Waiting)] {
            window.finish(seqs[at], state);
        }
        assert_eq!([window.published_high(), window.high()], [2, 4]);
        for (at, expected) in [(0, [true, true]), (2, [false, true]), (4, [false, false])] {
            window.finish(seqs[at], Published);
            assert_eq!([window.has_parked(), window.has_waiting()], expected, "{at}");
        }
        assert_eq!([window.published_high(), window.high()], [5, 5]);
    }

    #[test]
    fn the_end_of_a_page_counts_once_all_before_is_finished() {
        let mut window = Window::default();
        let seq = window.push(position(1));
        window.push_position(position(9));
        assert_eq!(window.take_prefix(), None);
        window.finish(seq, RecordState::Published);
        assert_eq!(window.take_prefix(), Some((position(9), tally(1, 0))));
        window.push_position(position(10));
        assert_eq!(window.take_prefix(), Some((position(10), Tally::default())));
    }
}
