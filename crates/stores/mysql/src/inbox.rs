//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use futures_util::future::BoxFuture;
use mysql_async::Conn;
use postrider_core::store::marks::{
    Attempt, Claim, InboxRows, Interruption, Mark, RowChange, repeat_while_unfinished,
};
use postrider_core::store::to_i64;
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};

use crate::driver::{Argument, Call};
use crate::error::{DEADLOCK, has_number};
use crate::row::{NOW, values};
use crate::store::MySqlStore;

const ACTION: &str = "mark the event as handled";

/// An inbox in the same database as the handler's own tables.
///
/// New code uses `postrider_app::Inbox` instead.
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
        let attempt = Attempt::new(consumer.as_str(), id);
        repeat_while_unfinished(attempt, handler, tokio::time::sleep, |mut attempt, handler| {
            self.store.transaction(move |tx| {
                Box::pin(async move {
                    let claim = match attempt.claim(&mut Rows(tx)).await {
                        // Duplicates that insert the same deleted mark can deadlock.
                        Err(error) if has_number(&error, DEADLOCK) => Claim::Unfinished,
                        result => result?,
                    };
                    match claim {
                        Claim::Won => {}
                        Claim::Repeated => return Ok(Handled::Before),
                        Claim::Unfinished => {
                            return Err(Interruption::Unfinished(attempt, handler));
                        }
                    }
                    let value = handler(tx).await.map_err(Interruption::Failed)?;
                    attempt.finish(&mut Rows(tx)).await?;
                    Ok(Handled::Now(value))
                })
            })
        })
        .await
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

/// The inbox's table in a handler's transaction.
struct Rows<'a>(&'a mut Conn);

impl InboxRows for Rows<'_> {
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a> {
        let arguments = vec![Argument::from_text(consumer), Argument::from_text(id)];
        self.0.call(ACTION, "CALL postrider_first_time(?, ?)", arguments)
    }

    /// The inbox's rights allow no other way to delete than to prune.
    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a> {
        let arguments = vec![Argument::from_text(&mark.name)];
        self.0.call(ACTION, "CALL postrider_prune_inbox(?, 0, 1)", arguments)
    }
}
