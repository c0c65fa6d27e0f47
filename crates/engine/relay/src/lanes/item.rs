//! An event in a lane, and where it came from.

use postrider_core::{DeadLetterId, Entry};

use crate::window::Seq;

/// Where an item came from, and so what finishing it means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The item was read from the source. Finishing it frees its slot in the window.
    Feed(Seq),
    /// The item is a released dead letter. Its confirmation removes the dead letter from the store.
    DeadLetter(DeadLetterId),
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) entry: Entry,
    pub(crate) origin: Origin,
    /// The attempts that a released dead letter already had.
    pub(crate) earlier_attempts: u32,
    /// Whether the event is readable and not too large for the sink.
    pub(super) sendable: bool,
    /// Whether an operator has paused the event's key or skipped the event.
    pub(super) withheld: bool,
    pub(super) next: Option<usize>,
}

impl Item {
    /// Returns the item's sequence number in the window. Released dead letters have none, and so
    /// sort first.
    pub(crate) fn seq(&self) -> Option<Seq> {
        match self.origin {
            Origin::Feed(seq) => Some(seq),
            Origin::DeadLetter(_) => None,
        }
    }

    pub(super) fn can_be_sent(&self) -> bool {
        self.sendable && !self.withheld
    }
}

/// The argument of `Lanes::push`.
#[derive(Debug)]
pub(crate) struct NewItem {
    pub(crate) entry: Entry,
    pub(crate) origin: Origin,
    pub(crate) earlier_attempts: u32,
    pub(crate) sendable: bool,
    pub(crate) withheld: bool,
}
