//! Names of earlier releases, so that programs written against them still compile.

use std::path::PathBuf;

use postrider_core::{EventId, NewEvent, Result};
pub use postrider_core::{Handled, InboxOptions, OnDuplicate};
use tokio_postgres::Transaction;

use crate::{PostgresConfig, PostgresStore};

#[deprecated(note = "renamed to `PostgresConfig`")]
pub type PostgresOptions = PostgresConfig;

impl PostgresConfig {
    #[deprecated(note = "use `tls(TlsConfig::new().ca_file(file))`")]
    #[must_use]
    pub fn ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.tls.ca_file = Some(file.into());
        self
    }
}

impl PostgresStore {
    #[deprecated(note = "use `outbox().append_with`")]
    pub async fn append(
        &self,
        tx: &Transaction<'_>,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>> {
        self.outbox().append_with(tx, events, on_duplicate).await
    }
}

#[cfg(feature = "sqlx")]
impl crate::Outbox {
    #[deprecated(note = "use `append`")]
    pub async fn append_sqlx(
        &self,
        tx: &mut sqlx::PgConnection,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        self.append(tx, events).await
    }

    #[deprecated(note = "use `append_with`")]
    pub async fn append_sqlx_with(
        &self,
        tx: &mut sqlx::PgConnection,
        events: &[NewEvent],
        on_duplicate: OnDuplicate,
    ) -> Result<Vec<EventId>> {
        self.append_with(tx, events, on_duplicate).await
    }

    #[deprecated(note = "use `first_time`")]
    pub async fn first_time_sqlx(
        &self,
        tx: &mut sqlx::PgConnection,
        consumer: &postrider_core::ConsumerName,
        id: EventId,
    ) -> Result<bool> {
        self.first_time(tx, consumer, id).await
    }
}
