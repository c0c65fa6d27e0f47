//! An event in a lane, and where it came from.

use postrider_core::{DeadLetterId, Entry};

use crate::window::Seq;

/// Where an item came from, and so what finishing it means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Read from the source: finishing it frees its slot in the window.
    Feed(Seq),
    /// A released dead letter: finishing it resolves the dead letter.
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
    /// Whether a control keeps it from the sink.
    pub(super) withheld: bool,
    pub(super) next: Option<usize>,
}

impl Item {
    /// Returns its place in the feed. Released dead letters have none, and so sort first.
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
