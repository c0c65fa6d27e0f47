//! Names of earlier releases, so that programs written against them still compile.

use postrider_core::{ConsumerName, EventId, NewEvent, Result};
pub use postrider_core::{Handled, InboxOptions, OnDuplicate};
use rusqlite::Transaction;

use crate::{Outbox, SchemaOnOpen, SqliteConfig, SqliteStore};

#[deprecated(note = "renamed to `SqliteConfig`")]
pub type SqliteOptions = SqliteConfig;

impl SqliteConfig {
    #[deprecated(note = "renamed to `max_file_size`")]
    #[must_use]
    pub fn max_file_bytes(self, bytes: u64) -> Self {
        self.max_file_size(bytes)
    }

    #[deprecated(note = "renamed to `on_open`")]
    #[must_use]
    pub fn schema(self, schema: SchemaOnOpen) -> Self {
        self.on_open(schema)
    }
}

impl SqliteStore {
    #[deprecated(note = "use `outbox().append_with`")]
    pub fn append(
        &self,
        tx: &Transaction<'_>,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>> {
        self.outbox().append_with(tx, events, on_duplicate)
    }
}

#[deprecated(note = "use `Outbox::append`")]
pub fn append(tx: &Transaction<'_>, events: &[NewEvent]) -> Result<Vec<EventId>> {
    Outbox::default().append(tx, events)
}

#[deprecated(note = "use `Outbox::append_with`")]
pub fn append_with(
    tx: &Transaction<'_>,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> Result<Vec<EventId>> {
    Outbox::default().append_with(tx, events, on_duplicate)
}

#[deprecated(note = "use `Outbox::first_time`")]
pub fn first_time(tx: &Transaction<'_>, consumer: &ConsumerName, id: EventId) -> Result<bool> {
    Outbox::default().first_time(tx, consumer, id)
}

#[cfg(feature = "sqlx")]
#[deprecated(note = "use `Outbox::append`")]
pub async fn append_sqlx(
    tx: &mut sqlx::Transaction<'_, sqlx::Sqlite>,
    events: &[NewEvent],
) -> Result<Vec<EventId>> {
    Outbox::default().append(tx, events).await
}

#[cfg(feature = "sqlx")]
#[deprecated(note = "use `Outbox::append_with`")]
pub async fn append_sqlx_with(
    tx: &mut sqlx::Transaction<'_, sqlx::Sqlite>,
    events: &[NewEvent],
    on_duplicate: OnDuplicate,
) -> Result<Vec<EventId>> {
    Outbox::default().append_with(tx, events, on_duplicate).await
}

#[cfg(feature = "sqlx")]
#[deprecated(note = "use `Outbox::first_time`")]
pub async fn first_time_sqlx(
    tx: &mut sqlx::Transaction<'_, sqlx::Sqlite>,
    consumer: &ConsumerName,
    id: EventId,
) -> Result<bool> {
    Outbox::default().first_time(tx, consumer, id).await
}
