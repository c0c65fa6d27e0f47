//! The kinds of transaction that an [`Outbox`](crate::Outbox) can write in.
//!
//! Invariant: a plain connection is not a transaction, so appending on one does not compile.

use postrider_core::{ConsumerName, EventId, NewEvent, OnDuplicate, Result};

use crate::append::append_at;
use crate::inbox::insert_id;

/// A reference to an open transaction: `&mut tx` or `&tx` of `rusqlite`, or `&mut tx` of `sqlx`.
/// Only this crate implements it.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a reference to an open SQLite transaction",
    note = "begin a transaction and pass `&mut tx`; `sqlx` needs the feature `sqlite-sqlx`"
)]
pub trait OutboxTransaction<'a> {
    /// What a call returns: `Result<T>` with `rusqlite`, a future of it with `sqlx`.
    type Output<T: 'a>;

    fn append(
        self,
        events: &'a [NewEvent],
        on_duplicate: OnDuplicate,
        now: OutboxTime,
    ) -> Self::Output<Vec<EventId>>;

    fn insert_inbox_id(
        self,
        consumer: &'a ConsumerName,
        id: EventId,
        now: OutboxTime,
    ) -> Self::Output<bool>;

    fn cancel(self, id: EventId) -> Self::Output<bool>;
}

/// The outbox's time in milliseconds. Other crates can't name this type, which seals the trait.
pub struct OutboxTime(pub(crate) i64);

impl<'a> OutboxTransaction<'a> for &rusqlite::Transaction<'_> {
    type Output<T: 'a> = Result<T>;

    fn append(
        self,
        events: &[NewEvent],
        choice: OnDuplicate,
        now: OutboxTime,
    ) -> Result<Vec<EventId>> {
        append_at(self, events, choice, now.0)
    }

    fn insert_inbox_id(
        self,
        consumer: &ConsumerName,
        id: EventId,
        now: OutboxTime,
    ) -> Result<bool> {
        insert_id(self, consumer.as_str(), id, now.0)
    }

    fn cancel(self, id: EventId) -> Result<bool> {
        crate::later::cancel(self, id)
    }
}

impl<'a> OutboxTransaction<'a> for &mut rusqlite::Transaction<'_> {
    type Output<T: 'a> = Result<T>;

    fn append(
        self,
        events: &[NewEvent],
        choice: OnDuplicate,
        now: OutboxTime,
    ) -> Result<Vec<EventId>> {
        (&*self).append(events, choice, now)
    }

    fn insert_inbox_id(
        self,
        consumer: &ConsumerName,
        id: EventId,
        now: OutboxTime,
    ) -> Result<bool> {
        (&*self).insert_inbox_id(consumer, id, now)
    }

    fn cancel(self, id: EventId) -> Result<bool> {
        crate::later::cancel(self, id)
    }
}

#[cfg(feature = "sqlx")]
impl<'a> OutboxTransaction<'a> for &'a mut sqlx::Transaction<'_, sqlx::Sqlite> {
    type Output<T: 'a> = std::pin::Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

    fn append(
        self,
        events: &'a [NewEvent],
        choice: OnDuplicate,
        now: OutboxTime,
    ) -> Self::Output<Vec<EventId>> {
        Box::pin(crate::append::append_sqlx(self, events, choice, now.0))
    }

    fn insert_inbox_id(
        self,
        consumer: &'a ConsumerName,
        id: EventId,
        now: OutboxTime,
    ) -> Self::Output<bool> {
        Box::pin(crate::inbox::insert_id_sqlx(self, consumer, id, now.0))
    }

    fn cancel(self, id: EventId) -> Self::Output<bool> {
        Box::pin(crate::later::cancel_sqlx(self, id))
    }
}
