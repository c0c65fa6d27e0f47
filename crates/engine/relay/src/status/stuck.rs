//! The event that has been failing for the longest time in a partition.

use std::time::Duration;

use postrider_core::{EventId, Key, Notice, PartitionId, Position};

/// An event that keeps failing, with all that `postrider skip` needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StuckEvent {
    /// The event's id, unless it is malformed.
    pub id: Option<EventId>,
    /// The event's key.
    pub key: Key,
    /// The event's partition.
    pub partition: PartitionId,
    /// The event's position.
    pub position: Position,
    /// The status of the receiver's last answer, if it gave one.
    pub status: Option<String>,
}

/// A partition's oldest failing event. All times are from `Clock::elapsed`.
#[derive(Debug, Clone)]
pub(crate) struct OldestFailure {
    pub(crate) event: StuckEvent,
    pub(crate) error: Notice,
    /// See `Error::may_blame_event`.
    pub(crate) may_blame_event: bool,
    /// When the event first failed.
    pub(crate) since: Duration,
    /// When the partition's newest failing event first failed.
    pub(crate) newest_since: Duration,
}
