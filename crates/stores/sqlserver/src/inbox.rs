//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use futures_util::future::BoxFuture;
use futures_util::io::{AsyncRead, AsyncWrite};
use postrider_core::store::marks::{
    Attempt, Claim, InboxRows, Interruption, Mark, RowChange, repeat_while_unfinished,
};
use postrider_core::store::to_i64;
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};
use sha2::{Digest, Sha256};
use tiberius::Client;

use crate::connections::Param;
use crate::error::{map_error, short_answer_error};
use crate::names::check_no_trailing_space;
use crate::row::get_number;
use crate::{Outbox, SqlServerClient, SqlServerStore, sql};

const ACTION: &str = "mark the event as handled";

/// How long a delivery waits for a concurrent delivery of the same event, in milliseconds.
const LOCK_TIMEOUT_MS: i32 = 30_000;

/// As the least age of a row to prune, it covers a new row even if the clock has been set back.
const ANY_AGE_MS: i64 = i64::MIN / 2;

/// Returns the name of the application lock that serialises two deliveries of one event.
fn lock_name(consumer: &str, id: EventId) -> String {
    let hash = Sha256::new()
        .chain_update(consumer)
        .chain_update([0])
        .chain_update(id.as_uuid().as_bytes())
        .finalize();
    hash.iter().take(16).map(|byte| format!("{byte:02x}")).collect()
}

impl Outbox {
    /// Records in `client`'s open transaction that `consumer` handles the event, and returns
    /// whether it is the first time. If not, skip the handler and commit.
    ///
    /// # Errors
    /// `Transient` when another delivery of the event does not end in time, or the connection
    /// fails; `Permanent` when no transaction is open.
    pub async fn first_time<S>(
        &self,
        client: &mut Client<S>,
        consumer: &ConsumerName,
        id: EventId,
    ) -> Result<bool>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        self.add_id(client, consumer.as_str(), id).await
    }

    async fn add_id<S>(&self, client: &mut Client<S>, consumer: &str, id: EventId) -> Result<bool>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send,
    {
        check_no_trailing_space("consumer", consumer)?;
        let lock = lock_name(consumer, id);
        let params: [Param<'_>; 4] = [&consumer, id.as_uuid(), &lock, &LOCK_TIMEOUT_MS];
        let sets =
            self.send(client, sql::INBOX_FIRST_TIME, &params).await.map_err(map_error(ACTION))?;
        let row =
            sets.last().and_then(|set| set.first()).ok_or_else(|| short_answer_error(ACTION))?;
        match get_number(row, 0, "first_time")? {
            -1 => Err(Error::transient(format!(
                "{ACTION}: timed out waiting for another transaction that handles the same \
                 event"
            ))
            .with_remedy("try again")),
            first => Ok(first == 1),
        }
    }
}

/// The inbox's table in a handler's transaction.
struct Rows<'a>(&'a Outbox, &'a mut SqlServerClient);

impl InboxRows for Rows<'_> {
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a> {
        Box::pin(self.0.add_id(self.1, consumer, id))
    }

    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a> {
        Box::pin(async move {
            let params: [Param<'_>; 4] = [&mark.name, &ANY_AGE_MS, &None::<i64>, &1_i64];
            let sets = self.0.send(self.1, sql::INBOX_PRUNE, &params).await;
            let sets = sets.map_err(map_error(ACTION))?;
            let row = sets
                .last()
                .and_then(|set| set.first())
                .ok_or_else(|| short_answer_error(ACTION))?;
            Ok(get_number(row, 0, "forgotten")? == 1)
        })
    }
}

/// An inbox in the same database as the handler's own tables.
#[derive(Debug, Clone)]
pub struct SqlServerInbox {
    store: SqlServerStore,
    options: InboxOptions,
}

impl SqlServerInbox {
    /// Creates an inbox with these options.
    ///
    /// # Errors
    /// `Permanent` if `dedup_window` is shorter than `broker_horizon`: a late redelivery would be
    /// handled twice.
    pub fn new(store: SqlServerStore, options: InboxOptions) -> Result<Self> {
        options.check()?;
        Ok(Self { store, options })
    }

    /// Runs `handler` once per event. Its writes, the events that it appends and the event's id in
    /// the inbox share one transaction. The handler must not begin or end a transaction.
    ///
    /// # Errors
    /// Those of `handler`, after which the event counts as not seen, and the store's own.
    ///
    /// # Cancellation
    /// A dropped call is rolled back, unless the commit was under way.
    pub async fn handle<T, E>(
        &self,
        consumer: &ConsumerName,
        id: EventId,
        handler: impl for<'c> FnOnce(&'c mut SqlServerClient) -> BoxFuture<'c, Result<T, E>>
        + Send
        + 'static,
    ) -> Result<Handled<T>, E>
    where
        T: Send,
        E: From<Error> + Send,
    {
        let attempt = Attempt::new(consumer.as_str(), id);
        repeat_while_unfinished(attempt, handler, tokio::time::sleep, |mut attempt, handler| {
            let outbox = self.store.outbox();
            self.store.transaction(move |tx| {
                Box::pin(async move {
                    match attempt.claim(&mut Rows(&outbox, tx)).await? {
                        Claim::Won => {}
                        Claim::Repeated => return Ok(Handled::Before),
                        Claim::Unfinished => {
                            return Err(Interruption::Unfinished(attempt, handler));
                        }
                    }
                    let value = handler(tx).await.map_err(Interruption::Failed)?;
                    attempt.finish(&mut Rows(&outbox, tx)).await?;
                    Ok(Handled::Now(value))
                })
            })
        })
        .await
    }

    /// Deletes up to `batch` ids that are older than `dedup_window`, and returns how many.
    /// `oldest_redeliverable` is when the broker's oldest remaining message was sent, if the caller
    /// knows. Ids from that time on are kept, whatever the database's clock says.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn prune(
        &self,
        consumer: &ConsumerName,
        oldest_redeliverable: Option<Timestamp>,
        batch: u32,
    ) -> Result<u64> {
        let window = to_i64(self.options.dedup_window.as_millis()).min(i64::MAX / 2);
        let oldest = oldest_redeliverable.map(|time| to_i64(time.as_millis()));
        let batch = i64::from(batch);
        let params: [Param<'_>; 4] = [&consumer.as_str(), &window, &oldest, &batch];
        let row = self.store.read_row("prune the inbox", sql::INBOX_PRUNE, &params).await?;
        Ok(get_number(&row, 0, "forgotten")?.unsigned_abs())
    }
}
