//! Events for later: they wait beside the outbox until their time has come.
//!
//! What lives here: the `LaterEvents` trait. What does not: appending and cancelling, which take
//! the application's transaction and so belong to each store's `Outbox`.
//! Invariant: a committed event waits, or was cancelled, or has entered the outbox exactly once and
//! not before its time by the database's clock.

use std::time::Duration;

use async_trait::async_trait;

use crate::{EventId, EventType, Key, Result, Timestamp, Topic};

/// The result of [`LaterEvents::move_due`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Moved {
    /// The number of events that entered the outbox.
    pub events: u64,
    /// The time until the earliest remaining event is due: zero if it is, `None` if none waits.
    pub next_due_in: Option<Duration>,
}

/// How many events wait for their time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LaterCounts {
    /// Their number, including those that are due. Above 10,000 it may be an estimate.
    pub waiting: u64,
    /// The earliest of their times.
    pub next_due_at: Option<Timestamp>,
    /// How long ago that time passed, by the database's clock. Zero if it has not.
    pub overdue: Duration,
}

/// An event that waits for its time, without headers and payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LaterEvent {
    /// When it is due.
    pub not_before: Timestamp,
    /// Its key.
    pub key: Key,
    /// Its topic.
    pub topic: Topic,
    /// Its type.
    pub event_type: EventType,
}

/// The events that were appended with [`not_before`](crate::NewEventBuilder::not_before).
#[async_trait]
pub trait LaterEvents: Send + Sync {
    /// Moves at most `limit` due events into the outbox, in one short transaction. It needs no
    /// lease, and any number of processes may call it at once. It writes nothing if none is due.
    ///
    /// # Ordering
    /// A key's events move in the order of their times, then of their appends. A key that another
    /// transaction holds is left for a later call, so a call may move nothing although one is due.
    async fn move_due(&self, limit: u32) -> Result<Moved>;

    /// Counts the waiting events.
    async fn count_later(&self) -> Result<LaterCounts>;

    /// Returns the event with this id, if it still waits.
    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>>;
}
