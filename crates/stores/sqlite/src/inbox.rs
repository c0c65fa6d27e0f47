//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use std::future::ready;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use postrider_core::store::marks::{
    Attempt, Claim, InboxRows, Interruption, Mark, RowChange, repeat_while_unfinished,
};
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};
use rusqlite::Transaction;

use crate::SqliteStore;
use crate::clock::to_ms;
use crate::positions::timestamp_to_ms;
use crate::statements::prepare;

/// Records an event's id, unless it is there. It takes the write lock, so the second of two
/// concurrent deliveries waits and then finds the id.
const FIRST_TIME: &str =
    "INSERT INTO main.postrider_inbox (consumer, id, seen_ms) VALUES (?1, ?2, ?3)
    ON CONFLICT (consumer, id) DO NOTHING";

pub(crate) fn insert_id(
    tx: &Transaction<'_>,
    consumer: &str,
    id: EventId,
    now_ms: i64,
) -> Result<bool> {
    prepare(tx, "mark the event as handled", FIRST_TIME)?
        .execute((consumer, id.as_uuid().as_bytes().as_slice(), now_ms))
        .map(|added| added == 1)
}

#[cfg(feature = "sqlx")]
pub(crate) async fn insert_id_sqlx(
    tx: &mut sqlx::SqliteConnection,
    consumer: &ConsumerName,
    id: EventId,
    now_ms: i64,
) -> Result<bool> {
    sqlx::query(FIRST_TIME)
        .bind(consumer.as_str())
        .bind(id.as_uuid().as_bytes().as_slice())
        .bind(now_ms)
        .execute(tx)
        .await
        .map(|done| done.rows_affected() == 1)
        .map_err(|error| crate::error::convert_sqlx_error("mark the event as handled", error))
}

/// The inbox's table in a handler's transaction. Each statement has run when its call returns.
struct Rows<'a> {
    tx: &'a Transaction<'a>,
    now_ms: i64,
}

impl InboxRows for Rows<'_> {
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a> {
        Box::pin(ready(insert_id(self.tx, consumer, id, self.now_ms)))
    }

    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a> {
        let sql = "DELETE FROM main.postrider_inbox WHERE consumer = ?1";
        let deleted = prepare(self.tx, "mark the event as handled", sql)
            .and_then(|mut statement| statement.execute([&mark.name]));
        Box::pin(ready(deleted.map(|count| count == 1)))
    }
}

/// Runs a future that awaits only [`Rows`].
fn run_now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(value) => value,
        Poll::Pending => unreachable!("a statement of SQLite has run when its call returns"),
    }
}

/// An inbox in the same database as the handler's own tables.
///
/// New code uses `postrider_app::Inbox` instead.
#[derive(Debug, Clone)]
pub struct SqliteInbox {
    store: SqliteStore,
    options: InboxOptions,
}

impl SqliteInbox {
    /// Creates an inbox with these options.
    ///
    /// # Errors
    /// `Permanent` if `dedup_window` is shorter than `broker_horizon`: a late redelivery would be
    /// handled twice.
    pub fn new(store: SqliteStore, options: InboxOptions) -> Result<Self> {
        options.check()?;
        Ok(Self { store, options })
    }

    /// Runs `handler` once per event. Its writes, the events that it appends and the event's id in
    /// the inbox share one transaction.
    ///
    /// # Errors
    /// Those of `handler`, after which the event counts as not seen, and the store's own.
    #[expect(clippy::result_large_err, reason = "it is moved once for each transaction")]
    pub async fn handle<T, E>(
        &self,
        consumer: &ConsumerName,
        id: EventId,
        handler: impl FnOnce(&Transaction<'_>) -> Result<T, E> + Send + 'static,
    ) -> Result<Handled<T>, E>
    where
        T: Send + 'static,
        E: From<Error> + Send + 'static,
    {
        let attempt = Attempt::new(consumer.as_str(), id);
        repeat_while_unfinished(attempt, handler, tokio::time::sleep, |mut attempt, handler| {
            let now_ms = self.store.inner.clock.wall_ms();
            self.store.transaction(move |tx| {
                let mut rows = Rows { tx, now_ms };
                match run_now(attempt.claim(&mut rows))? {
                    Claim::Won => {}
                    Claim::Repeated => return Ok(Handled::Before),
                    Claim::Unfinished => return Err(Interruption::Unfinished(attempt, handler)),
                }
                let value = handler(tx).map_err(Interruption::Failed)?;
                run_now(attempt.finish(&mut rows))?;
                Ok(Handled::Now(value))
            })
        })
        .await
    }

    /// Deletes up to `batch` ids that are older than `dedup_window`, and returns how many.
    /// `oldest_redeliverable` is when the broker's oldest remaining message was sent, if the caller
    /// knows. Ids from that time on are kept, whatever the wall clock says.
    ///
    /// # Errors
    /// `Transient` when the database is locked.
    pub async fn prune(
        &self,
        consumer: &ConsumerName,
        oldest_redeliverable: Option<Timestamp>,
        batch: u32,
    ) -> Result<u64> {
        let now_ms = self.store.inner.clock.wall_ms();
        let window_ms = to_ms(self.options.dedup_window);
        let oldest_ms = oldest_redeliverable.map_or(i64::MAX, timestamp_to_ms);
        let before_ms = now_ms.saturating_sub(window_ms).min(oldest_ms);
        let consumer = consumer.clone();
        self.store
            .write_tx(move |tx| {
                let sql = "DELETE FROM main.postrider_inbox WHERE (consumer, id) IN (
                        SELECT consumer, id FROM main.postrider_inbox
                        WHERE consumer = ?1 AND seen_ms < ?2 LIMIT ?3)";
                prepare(tx, "prune the inbox", sql)?
                    .execute((consumer.as_str(), before_ms, batch))
                    .map(|deleted| deleted as u64)
            })
            .await
    }
}
