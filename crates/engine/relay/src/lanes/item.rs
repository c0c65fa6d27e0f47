//! An event in a lane, and where it came from.

use postrider_core::{DeadLetterId, Entry};

use crate::window::Seq;

/// Where an event in a lane came from. That decides what the pipeline updates when the sink
/// confirms the event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The event was read from the source, and has this number in the window. The checkpoint waits
    /// until it is confirmed or stored as a dead letter.
    Feed(Seq),
    /// The event is a dead letter that is being sent again. Its confirmation removes the dead
    /// letter from the store.
    DeadLetter(DeadLetterId),
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) entry: Entry,
    pub(crate) origin: Origin,
    /// The attempts that a dead letter had before it was loaded to be sent again. Zero for an event
    /// from the source.
    pub(crate) earlier_attempts: u32,
    /// Whether the event is readable and not too large for the sink.
    pub(crate) sendable: bool,
    /// Whether an operator has paused the event's key or skipped the event.
    pub(crate) withheld: bool,
    /// Whether the item is a copy of a dead letter that an operator has since skipped or dropped.
    pub(crate) withdrawn: bool,
    pub(super) next: Option<usize>,
}

impl Item {
    /// Creates an item that may be sent, and has had no attempt.
    pub(crate) fn new(entry: Entry, origin: Origin) -> Self {
        Self {
            entry,
            origin,
            earlier_attempts: 0,
            sendable: true,
            withheld: false,
            withdrawn: false,
            next: None,
        }
    }

    /// Returns the item's sequence number in the window. Dead letters that are being sent again
    /// have none, and so sort first.
    pub(crate) fn seq(&self) -> Option<Seq> {
        match self.origin {
            Origin::Feed(seq) => Some(seq),
            Origin::DeadLetter(_) => None,
        }
    }

    /// Returns a number that is lower for an older item. Dead letters come before all events from
    /// the source, in the order in which they were written.
    pub(super) fn rank(&self) -> u64 {
        const FIRST_OF_FEED: u64 = 1 << 63;
        match self.origin {
            Origin::Feed(seq) => FIRST_OF_FEED + seq,
            Origin::DeadLetter(id) => id.get().min(FIRST_OF_FEED - 1),
        }
    }

    pub(super) fn can_be_sent(&self) -> bool {
        self.sendable && !self.withheld && !self.withdrawn
    }
}
