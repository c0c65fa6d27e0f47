//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use futures_util::future::BoxFuture;
use mysql_async::Conn;
use postrider_core::store::{handler_rolled_back_error, to_i64};
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};

use crate::append::Outbox;
use crate::connections::{fetch, is_in_transaction};
use crate::error::mysql_error;
use crate::row::{NOW, values};
use crate::store::MySqlStore;

/// An inbox in the same database as the handler's own tables.
#[derive(Debug, Clone)]
pub struct MySqlInbox {
    store: MySqlStore,
    options: InboxOptions,
}

impl MySqlInbox {
    /// Creates an inbox with these options.
    ///
    /// # Errors
    /// `Permanent` if `dedup_window` is shorter than `broker_horizon`: a late redelivery would be
    /// handled twice.
    pub fn new(store: MySqlStore, options: InboxOptions) -> Result<Self> {
        options.check().map(|()| Self { store, options })
    }

    /// Runs `handler` once per event, in the transaction that adds the event's id to the inbox.
    ///
    /// # Errors
    /// Those of `handler`, after which the event counts as not seen, and the store's own.
    pub async fn handle<T: Send, E: From<Error> + Send>(
        &self,
        consumer: &ConsumerName,
        id: EventId,
        handler: impl for<'c> FnOnce(&'c mut Conn) -> BoxFuture<'c, Result<T, E>> + Send + 'static,
    ) -> Result<Handled<T>, E> {
        let consumer = consumer.clone();
        let handled = self.store.transaction(move |tx| {
            Box::pin(async move {
                if !Outbox.first_time(tx, &consumer, id).await? {
                    return Ok(Handled::Before);
                }
                let value = handler(tx).await?;
                check_kept(tx, &consumer, id).await?;
                Ok(Handled::Now(value))
            })
        });
        handled.await
    }

    /// Deletes up to `batch` ids that are older than `dedup_window`, and returns how many.
    /// `oldest_redeliverable` is when the broker's oldest remaining message was sent, if the caller
    /// knows. Ids from that time on are kept.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn prune(
        &self,
        consumer: &ConsumerName,
        oldest_redeliverable: Option<Timestamp>,
        batch: u32,
    ) -> Result<u64> {
        let mut session = self.store.connect("prune the inbox").await?;
        // The procedure takes an age in seconds. Two more seconds cover the rounding, and the delay
        // until the procedure reads the clock.
        let sql =
            format!("CALL postrider_prune_inbox(?, GREATEST(?, ({NOW} - ?) DIV 1000 + 2), ?)");
        let window = to_i64(self.options.dedup_window.as_millis().div_ceil(1_000));
        let oldest = oldest_redeliverable.map_or(i64::MAX, |time| to_i64(time.as_millis()));
        let values = values![consumer.as_str(), window, oldest, batch];
        session.query_one(&sql, values).await?.read_count(0)
    }
}

/// Fails if the handler's transaction was rolled back, which has made the id new again.
async fn check_kept(tx: &mut Conn, consumer: &ConsumerName, id: EventId) -> Result<()> {
    if !is_in_transaction(tx).await? {
        let begun = fetch(tx, "START TRANSACTION", Vec::new()).await;
        begun.map_err(|error| mysql_error("check the transaction", error))?;
    }
    if Outbox.first_time(tx, consumer, id).await? {
        return Err(handler_rolled_back_error());
    }
    Ok(())
}
