//! What a source's database says about a schedule.
//!
//! What lives here: committed events and take-overs, the same for every database. What does not:
//! reading them.

use std::collections::HashSet;
use std::fmt;

use postrider_conformance::sink::Delivered;
use postrider_core::EventId;
use uuid::Uuid;

/// Name of the sink, and so of the consumer.
pub const SINK: &str = "sink";

/// Name of the sink beside it, if there is one.
pub const BESIDE: &str = "beside";

/// Name of the header that every event has: who wrote it.
pub const WRITER_HEADER: &str = "fault-writer";

/// Where an event stands in the feed: only ever compared with others of its source.
pub type Place = u128;

/// A committed event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// What must arrive.
    pub message: Delivered,
    /// Its partition.
    pub partition: String,
    /// Its place in the feed; the largest, while it has none.
    pub place: Place,
}

/// What was durable as delivered or parked.
#[derive(Clone, PartialEq, Eq)]
pub enum Covered {
    /// Everything up to here; 0 without a checkpoint.
    UpTo(Place),
    /// These.
    Events(HashSet<EventId>),
}

impl Covered {
    /// Whether an event was.
    pub fn has(&self, event: &Committed) -> bool {
        match self {
            Self::UpTo(place) => event.place <= *place,
            Self::Events(ids) => ids.contains(&event.message.id),
        }
    }
}

impl fmt::Debug for Covered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UpTo(place) => write!(f, "UpTo({place})"),
            Self::Events(ids) => write!(f, "Events({} of them)", ids.len()),
        }
    }
}

/// A lease that went from one holder to the next, or that PostgreSQL gave out for the first time:
/// by nobody (an empty name), in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Takeover {
    /// Numbers of one database differ, and are larger the later.
    pub number: i64,
    /// The partition.
    pub partition: String,
    /// Who held it before.
    pub old_holder: String,
    /// Whether it was handed over in order.
    pub released: bool,
    /// What was durable at that moment.
    pub covered: Covered,
    /// Events that were among the dead letters.
    pub letters: HashSet<EventId>,
}

/// What a database said when another one took its place.
#[derive(Debug, Clone, Default)]
pub struct Past {
    /// Every event committed in it, in the order of commits for each key.
    pub committed: Vec<Committed>,
    /// Every take-over in it.
    pub takeovers: Vec<Takeover>,
    /// The newest take-over that the other one has, too.
    pub shared_takeover: i64,
    /// Events that the other one has, too.
    pub shared: HashSet<EventId>,
}

pub(super) fn event_id(bytes: [u8; 16]) -> EventId {
    EventId::from_uuid(Uuid::from_bytes(bytes))
}
