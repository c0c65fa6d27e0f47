//! The inbox: an event's effect exactly once, however often it is delivered.
//!
//! Invariant: an id is forgotten only when the broker can no longer deliver it again.

use futures_util::future::BoxFuture;
use postrider_core::store::{handler_rolled_back_error, to_i64};
use postrider_core::{ConsumerName, Error, EventId, Handled, InboxOptions, Result, Timestamp};
use postrider_postgres_session::{Param, ReadCell, only_row, query_rows};
use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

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

async fn read_xid(tx: &Transaction<'_>) -> Result<i64> {
    let rows = query_rows(tx.client(), "SELECT pg_catalog.txid_current()", &[]).await;
    only_row(&rows.map_err(failed(ACTION))?)?.cell(0)
}

/// Fails if the handler has rolled back. It reads no table, so the handler may change its role.
async fn check_kept(tx: &Transaction<'_>, xid: i64) -> Result<()> {
    let params: [Param<'_>; 1] = [(&xid, Type::INT8)];
    let rows = query_rows(tx.client(), "SELECT pg_catalog.txid_status($1)", &params).await;
    match only_row(&rows.map_err(failed(ACTION))?)?.cell::<&str>(0)? {
        "aborted" => Err(handler_rolled_back_error()),
        _ => Ok(()),
    }
}

/// An inbox in the same database as the handler's own tables.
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
        let outbox = self.store.outbox();
        let consumer = consumer.clone();
        self.store
            .transaction(move |tx| {
                Box::pin(async move {
                    if outbox.first_time(tx, &consumer, id).await? {
                        let xid = read_xid(tx).await?;
                        let value = handler(tx).await?;
                        check_kept(tx, xid).await?;
                        Ok(Handled::Now(value))
                    } else {
                        Ok(Handled::Before)
                    }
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
