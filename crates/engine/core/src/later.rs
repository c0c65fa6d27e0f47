//! Delayed events, also called events for later. They wait beside the outbox until they are due.
//!
//! Invariant: a committed event is still waiting, or was cancelled, or has entered the outbox
//! exactly once. It never enters the outbox before it is due by the database's clock.

use std::time::Duration;

use async_trait::async_trait;

use crate::{EventId, EventType, Key, Result, Timestamp, Topic};

/// The result of [`LaterEvents::move_due`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moved {
    /// The number of events that entered the outbox.
    pub events: u64,
    /// The time until the earliest remaining event is due. It is zero if that event is due already,
    /// and `None` if no event waits.
    pub next_due_in: Option<Duration>,
}

/// How many delayed events are waiting, and when the next of them is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LaterCounts {
    /// The number of waiting events, including events that are already due. Above 10,000 it may be
    /// an estimate.
    pub waiting: u64,
    /// The earliest time at which a waiting event is due.
    pub next_due_at: Option<Timestamp>,
    /// For how long the earliest waiting event has been due, by the database's clock. Zero if no
    /// event is due.
    pub overdue: Duration,
}

/// A delayed event that is still waiting, without its headers and payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaterEvent {
    /// When the event is due.
    pub not_before: Timestamp,
    /// The event's key.
    pub key: Key,
    /// The event's topic.
    pub topic: Topic,
    /// The event's type.
    pub event_type: EventType,
}

/// The delayed events of a store: events that were appended with
/// [`not_before`](crate::NewEventBuilder::not_before), and have not entered the outbox yet.
#[async_trait]
pub trait LaterEvents: Send + Sync {
    /// Moves at most `limit` due events into the outbox, in one short transaction. The call needs
    /// no lease, and any number of processes may make it at once. It writes nothing if no event is
    /// due.
    ///
    /// # Ordering
    /// A key's events move in the order of their due times, and in the order of their appends if
    /// the times are equal. A key that another transaction has locked is left for a later call, so
    /// a call may move nothing although an event is due.
    async fn move_due(&self, limit: u32) -> Result<Moved>;

    /// Counts the waiting events.
    async fn count_later(&self) -> Result<LaterCounts>;

    /// Returns the event with this id, if it still waits.
    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>>;

    /// Returns the ids and due times of a key's first 50 waiting events, earliest first. It reads
    /// only the 10,000 events that are due first, because keys have no index, and it waits for no
    /// writer.
    async fn list_later(&self, key: &Key) -> Result<Vec<(EventId, Timestamp)>>;
}
