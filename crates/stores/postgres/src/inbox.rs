//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use futures_util::future::BoxFuture;
use postrider_core::store::marks::{
    Attempt, Claim, InboxRows, Interruption, MARK_ID, Mark, RowChange, repeat_while_unfinished,
};
use postrider_core::store::to_i64;
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};
use postrider_postgres_session::{Param, ReadCell, only_row, query_rows};
use tokio_postgres::types::Type;
use tokio_postgres::{Row, Transaction};

use crate::PostgresStore;
use crate::driver::{Driver, OutboxTransaction};
use crate::error::failed;
use crate::outbox::Outbox;

/// Records an event's id, and returns a row if the id is new. If two deliveries run at once, the
/// second waits for the first one's transaction, and inserts only if that transaction rolls back.
const FIRST_TIME: &str = "INSERT INTO {schema}.inbox (consumer, id) VALUES ($1, $2)
    ON CONFLICT (consumer, id) DO NOTHING RETURNING 1";

/// Deletes up to `$4` old ids. It does not see an id that an open transaction is inserting, so that
/// id stays.
const PRUNE: &str = "WITH old AS (
        DELETE FROM {schema}.inbox WHERE (consumer, id) IN (
            SELECT consumer, id FROM {schema}.inbox
            WHERE consumer = $1 AND seen_at < clock_timestamp() - $2 * interval '1 millisecond'
                AND ($3::bigint IS NULL
                    OR seen_at < timestamptz 'epoch' + $3 * interval '1 millisecond')
            ORDER BY seen_at LIMIT $4)
        RETURNING 1)
    SELECT count(*) FROM old";

/// Locks the mark that it deletes, which only attempts at the same event use.
const REMOVE_MARK: &str = "DELETE FROM {schema}.inbox WHERE consumer = $1 AND id = $2 RETURNING 1";

/// Returns the current role and then the session's first one, to which the transaction changes.
const RESET_ROLE: &str =
    "SELECT pg_catalog.current_setting('role'), pg_catalog.set_config('role', NULL, true)";
const SET_ROLE: &str = "SELECT pg_catalog.set_config('role', $1, true)";

const ACTION: &str = "record the event in the inbox";

impl Outbox {
    /// Records in `tx` that `consumer` handles the event, and returns whether this is the first
    /// time. If not, skip the handler and commit.
    ///
    /// Waits while another transaction that recorded the same event is open.
    ///
    /// # Errors
    /// `Transient` when the connection was lost or the wait was cut short.
    pub fn first_time<'a>(
        &self,
        tx: impl OutboxTransaction<'a>,
        consumer: &'a ConsumerName,
        id: EventId,
    ) -> BoxFuture<'a, Result<bool>> {
        Box::pin(record_event(tx.into_driver(), self.names.fill(FIRST_TIME), consumer.as_str(), id))
    }
}

async fn record_event(tx: Driver<'_>, sql: String, consumer: &str, id: EventId) -> Result<bool> {
    match tx {
        Driver::TokioPostgres(tx, _) => {
            let params: [Param<'_>; 2] = [(&consumer, Type::TEXT), (id.as_uuid(), Type::UUID)];
            Ok(!query_rows(tx.client(), &sql, &params).await.map_err(failed(ACTION))?.is_empty())
        }
        #[cfg(feature = "sqlx")]
        Driver::Sqlx(tx) => {
            let query = sqlx::query(sqlx::AssertSqlSafe(sql)).bind(consumer).bind(id.as_uuid());
            let row = query.fetch_optional(tx).await;
            Ok(row.map_err(|error| crate::error::from_sqlx_error(ACTION, error))?.is_some())
        }
    }
}

/// The inbox's table in a handler's transaction.
struct Rows<'a> {
    tx: &'a Transaction<'a>,
    outbox: Outbox,
}

impl Rows<'_> {
    async fn query(&self, sql: &str, params: &[Param<'_>]) -> Result<Vec<Row>> {
        let sql = self.outbox.names.fill(sql);
        query_rows(self.tx.client(), &sql, params).await.map_err(failed(ACTION))
    }

    /// A handler may change to a role that has no right to the inbox. Its deferred triggers must
    /// run in that role again.
    async fn finish(&mut self, attempt: &Attempt) -> Result<()> {
        let roles = self.query(RESET_ROLE, &[]).await?;
        let roles = only_row(&roles)?;
        let (of_handler, of_session): (&str, &str) = (roles.cell(0)?, roles.cell(1)?);
        attempt.finish(self).await?;
        if of_handler != of_session {
            self.query(SET_ROLE, &[(&of_handler, Type::TEXT)]).await?;
        }
        Ok(())
    }
}

impl InboxRows for Rows<'_> {
    fn add_id<'a>(&'a mut self, consumer: &'a str, id: EventId) -> RowChange<'a> {
        Box::pin(record_event(
            self.tx.into_driver(),
            self.outbox.names.fill(FIRST_TIME),
            consumer,
            id,
        ))
    }

    fn remove_mark<'a>(&'a mut self, mark: &'a Mark) -> RowChange<'a> {
        Box::pin(async move {
            let params: [Param<'_>; 2] =
                [(&mark.name, Type::TEXT), (MARK_ID.as_uuid(), Type::UUID)];
            Ok(!self.query(REMOVE_MARK, &params).await?.is_empty())
        })
    }
}

/// An inbox in the same database as the handler's own tables.
///
/// New code uses `postrider_app::Inbox` instead.
#[derive(Debug, Clone)]
pub struct PostgresInbox {
    store: PostgresStore,
    options: InboxOptions,
}

impl PostgresInbox {
    /// Creates an inbox with these options.
    ///
    /// # Errors
    /// `Permanent` if `dedup_window` is shorter than `broker_horizon`: a late redelivery would be
    /// handled twice.
    pub fn new(store: PostgresStore, options: InboxOptions) -> Result<Self> {
        options.check()?;
        Ok(Self { store, options })
    }

    /// Runs `handler` once per event. Its writes, the events that it appends and the event's id in
    /// the inbox share one transaction. The store's `statement_timeout` limits that whole
    /// transaction.
    ///
    /// # Errors
    /// Those of `handler`, after which the event counts as not handled, and the store's own. If the
    /// connection is lost during the commit, the next delivery shows whether it was handled.
    ///
    /// # Cancellation
    /// A dropped call rolls back, unless the commit was sent.
    pub async fn handle<T, E>(
        &self,
        consumer: &ConsumerName,
        id: EventId,
        handler: impl for<'a> FnOnce(&'a Transaction<'_>) -> BoxFuture<'a, Result<T, E>>
        + Send
        + 'static,
    ) -> Result<Handled<T>, E>
    where
        T: Send,
        E: From<Error> + Send + 'static,
    {
        let attempt = Attempt::new(consumer.as_str(), id);
        repeat_while_unfinished(attempt, handler, tokio::time::sleep, |mut attempt, handler| {
            let outbox = self.store.outbox();
            self.store.transaction(move |tx| {
                Box::pin(async move {
                    let mut rows = Rows { tx, outbox };
                    match attempt.claim(&mut rows).await? {
                        Claim::Won => {}
                        Claim::Repeated => return Ok(Handled::Before),
                        Claim::Unfinished => {
                            return Err(Interruption::Unfinished(attempt, handler));
                        }
                    }
                    let value = handler(tx).await.map_err(Interruption::Failed)?;
                    rows.finish(&attempt).await?;
                    Ok(Handled::Now(value))
                })
            })
        })
        .await
    }

    /// Deletes up to `batch` ids that are older than `dedup_window`, and returns how many. If you
    /// know when the oldest message in the broker was sent, pass it as `oldest_redeliverable`:
    /// newer ids are then kept, whatever the database's clock says.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn prune(
        &self,
        consumer: &ConsumerName,
        oldest_redeliverable: Option<Timestamp>,
        batch: u32,
    ) -> Result<u64> {
        let window_ms = self.options.dedup_window.as_secs_f64() * 1_000.0;
        let oldest_ms = oldest_redeliverable.map(|time| to_i64(time.as_millis()));
        let params: [Param<'_>; 4] = [
            (&consumer.as_str(), Type::TEXT),
            (&window_ms, Type::FLOAT8),
            (&oldest_ms, Type::INT8),
            (&i64::from(batch), Type::INT8),
        ];
        let action = "delete old inbox entries";
        let rows = self.store.query_with_policies(action, PRUNE, &params).await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }
}
