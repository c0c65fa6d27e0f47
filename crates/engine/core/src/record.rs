//! Records: events with their positions in a feed, and the batches that a reader returns.
//!
//! Invariant: a batch's position is at or after the position of its last entry.

use bytes::Bytes;

use crate::{Event, Key, Position, Timestamp};

/// An event at a position. Cloning shares the event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The event's position in its partition's feed.
    pub position: Position,
    /// When the event was appended, in the database's time.
    pub appended_at: Timestamp,
    /// The event itself.
    pub event: Event,
}

/// A row or message that cannot be read as an event. The relay parks it; no sink receives it.
#[derive(Clone, PartialEq, Eq)]
pub struct Malformed {
    /// The entry's position in its partition's feed.
    pub position: Position,
    /// When the entry was appended, in the database's time.
    pub appended_at: Timestamp,
    /// The entry's key, if that could be read. Later events of the key then wait behind this entry.
    pub key: Option<Key>,
    /// What is wrong with the entry, for an operator. The text contains no payload.
    pub reason: String,
    /// The bytes as they were found. For a row over the size limit, these are only the first
    /// [`OVERSIZE_HEAD_BYTES`](crate::limits::OVERSIZE_HEAD_BYTES), and `reason` states the full
    /// length.
    pub raw: Bytes,
}

impl std::fmt::Debug for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Malformed {{ {}, {} }}", self.position, self.reason)
    }
}

/// One item of a feed: an event, or data that cannot be read as an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A readable event.
    Record(Record),
    /// A row or message that cannot be read as an event.
    Malformed(Malformed),
}

impl Entry {
    /// Returns the entry's position in the feed.
    pub fn position(&self) -> &Position {
        match self {
            Self::Record(record) => &record.position,
            Self::Malformed(malformed) => &malformed.position,
        }
    }

    /// Returns the entry's key, unless the key is unreadable.
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::Record(record) => Some(record.event.key()),
            Self::Malformed(malformed) => malformed.key.as_ref(),
        }
    }

    /// Returns the event, unless the entry is malformed.
    pub fn event(&self) -> Option<&Event> {
        match self {
            Self::Record(record) => Some(&record.event),
            Self::Malformed(_) => None,
        }
    }

    /// Returns why the entry is malformed, if it is.
    pub fn malformed_reason(&self) -> Option<&str> {
        match self {
            Self::Record(_) => None,
            Self::Malformed(malformed) => Some(&malformed.reason),
        }
    }

    /// Returns when the entry was appended, in the database's time.
    pub fn appended_at(&self) -> Timestamp {
        match self {
            Self::Record(record) => record.appended_at,
            Self::Malformed(malformed) => malformed.appended_at,
        }
    }

    /// Returns the event's payload, or the raw bytes of a malformed entry.
    pub fn payload(&self) -> &[u8] {
        match self {
            Self::Record(record) => record.event.payload(),
            Self::Malformed(malformed) => &malformed.raw,
        }
    }

    /// Returns how many bytes the entry counts for in limits on memory and batch size.
    pub fn cost_bytes(&self) -> usize {
        match self {
            Self::Record(record) => record.event.cost_bytes(),
            Self::Malformed(malformed) => Event::OVERHEAD_BYTES + malformed.raw.len(),
        }
    }
}

/// Entries in feed order, and the position after them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// The entries, in feed order. Empty if only the position moved.
    pub entries: Vec<Entry>,
    /// Where the next read starts. It may be after the last entry.
    pub position: Position,
}

/// The size limit of one read. A single entry larger than `bytes` is still returned, alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchLimit {
    /// The maximum number of entries.
    pub records: usize,
    /// The maximum number of bytes, as counted by [`Entry::cost_bytes`].
    pub bytes: usize,
}
