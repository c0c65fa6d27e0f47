//! What arrived at a sink, in order, and marks for points in time between arrivals.
//!
//! Invariant: a delivery is before a mark if the sink had begun to receive it when the mark was
//! made. So nothing that a dead relay had sent counts as sent later.

use std::collections::HashMap;

use postrider_conformance::sink::ReceivedMessage;
use postrider_core::EventId;

/// The position of a delivery among all deliveries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryPosition {
    /// A request, by the relay that sent it.
    Request {
        /// The receiver's count when it knew whose event was coming.
        begun: u64,
        /// Which start of which relay.
        relay: usize,
    },
    /// A message that a broker keeps. It does not tell which relay sent it.
    Stored {
        /// How many the broker kept before it.
        at: u64,
    },
    /// A line of a file.
    Line {
        /// The file, under whatever name.
        inode: u64,
        /// The place after the line.
        end: u64,
    },
}

/// One arrival that counts: the sink had it, whatever it answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    /// The event, as it arrived.
    pub message: ReceivedMessage,
    /// Where it stands.
    pub place: DeliveryPosition,
}

/// A point in time, given as how much had been delivered by then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mark {
    /// The receiver's count, or the broker's.
    Count(u64),
    /// The length of every file, by inode.
    Lengths(HashMap<u64, u64>),
}

impl Delivery {
    /// The event's id.
    pub fn id(&self) -> EventId {
        self.message.id
    }

    /// Returns whether the sink had heard of it at the mark.
    pub fn is_before(&self, mark: &Mark) -> bool {
        match (&self.place, mark) {
            (DeliveryPosition::Request { begun, .. }, Mark::Count(count)) => begun < count,
            (DeliveryPosition::Stored { at }, Mark::Count(count)) => at < count,
            (DeliveryPosition::Line { inode, end }, Mark::Lengths(lengths)) => {
                lengths.get(inode).is_some_and(|length| end <= length)
            }
            (
                DeliveryPosition::Request { .. } | DeliveryPosition::Stored { .. },
                Mark::Lengths(_),
            )
            | (DeliveryPosition::Line { .. }, Mark::Count(_)) => {
                panic!("marks and deliveries of one schedule come from one sink")
            }
        }
    }
}

/// All that arrived, in order.
#[derive(Debug, Clone, Default)]
pub struct Deliveries {
    /// In order of arrival.
    pub deliveries: Vec<Delivery>,
    /// Events that the sink took without confirming, or may have, one entry for each time.
    pub withheld: Vec<EventId>,
    /// Whether the sink itself drops repetitions, so that no event may have arrived twice.
    pub drops_repetitions: bool,
    /// Whether every key got new events after the last fault of a relay.
    pub ends_calmly: bool,
    /// Arrivals that no event can have been: wrong signature, unreadable line.
    pub unreadable: Vec<String>,
}
