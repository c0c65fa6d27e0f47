//! The handle with which an application appends events in its own transactions.
//!
//! Invariant: it holds no connection; it writes only through the transaction that it is given.

use postrider_core::{ConsumerName, EventId, NewEvent, OnDuplicate};

use crate::SqliteStore;
use crate::clock::{StoreClock, read_wall_ms};
use crate::transaction::{OutboxTime, OutboxTransaction};

/// Appends events in the caller's transaction. Get it from [`SqliteStore::outbox`], or use the
/// default where the application opens no store.
///
/// Calls return their result directly with `rusqlite`. With `sqlx`, await them.
///
/// New code uses `postrider_app::Outbox` instead.
#[derive(Debug, Clone, Default)]
pub struct Outbox {
    clock: Option<StoreClock>,
}

impl SqliteStore {
    /// Returns this store's outbox. Its events get their times from the store's clock.
    pub fn outbox(&self) -> Outbox {
        Outbox { clock: Some(self.inner.clock.clone()) }
    }
}

impl Outbox {
    /// Appends events in the given order and returns their ids. They appear in the feed only when
    /// `tx` commits.
    ///
    /// Begin the transaction as IMMEDIATE if it reads before it writes: SQLite refuses to write
    /// after another connection wrote in between. Call [`SqliteStore::ring`] after the commit, or
    /// let the store see the events a few milliseconds later.
    ///
    /// # Errors
    /// `Permanent` for an id that was appended before or too many events, `Transient` when the
    /// database is locked or full. A failed call appends nothing, even if `tx` commits.
    ///
    /// # Cancellation
    /// With `sqlx`, a dropped future may leave some of the events in the transaction: roll it back.
    pub fn append<'a, T: OutboxTransaction<'a>>(
        &self,
        tx: T,
        events: &'a [NewEvent],
    ) -> T::Output<Vec<EventId>> {
        self.append_with(tx, events, OnDuplicate::Fail)
    }

    /// Appends like [`append`](Self::append), with a choice for ids that were appended before.
    pub fn append_with<'a, T: OutboxTransaction<'a>>(
        &self,
        tx: T,
        events: &'a [NewEvent],
        on_duplicate: OnDuplicate,
    ) -> T::Output<Vec<EventId>> {
        tx.append(events, on_duplicate, self.now())
    }

    /// Cancels an event that waits for its `not_before` time, and frees its id. If it returns
    /// `true` and `tx` commits, the event is never published. Returns `false` if no such event
    /// waits.
    ///
    /// # Errors
    /// `Transient` when the database is locked.
    pub fn cancel<'a, T: OutboxTransaction<'a>>(&self, tx: T, id: EventId) -> T::Output<bool> {
        tx.cancel(id)
    }

    /// Records in `tx` that `consumer` handles the event, and returns whether it is the first time.
    /// If not, skip the handler and commit.
    ///
    /// # Errors
    /// `Transient` when the database is locked or full.
    pub fn first_time<'a, T: OutboxTransaction<'a>>(
        &self,
        tx: T,
        consumer: &'a ConsumerName,
        id: EventId,
    ) -> T::Output<bool> {
        tx.insert_inbox_id(consumer, id, self.now())
    }

    fn now(&self) -> OutboxTime {
        OutboxTime(self.clock.as_ref().map_or_else(read_wall_ms, StoreClock::wall_ms))
    }
}
