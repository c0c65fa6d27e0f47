//! The handle with which an application appends events in its own transactions.
//!
//! Invariant: it holds no connection; it writes only through the transaction that it is given.

use futures_util::future::BoxFuture;
use postrider_core::{EventId, NewEvent, OnDuplicate, Result};
use postrider_postgres_session::Session;

use crate::PostgresStore;
use crate::append::{append_in, cancel_in};
#[cfg(feature = "sqlx")]
use crate::append_sqlx::{append_sqlx, cancel_sqlx};
use crate::config::{PayloadType, PostgresConfig};
use crate::driver::{Driver, OutboxTransaction};
use crate::names::Names;

/// A handle for appending to an outbox, for applications that do not read it. The default is the
/// outbox `postrider.outbox`.
///
/// It holds no connection and checks nothing. If the outbox is missing, the first append fails.
///
/// ```no_run
/// # async fn f(client: &mut postrider_store_postgres::tokio_postgres::Client,
/// #     event: postrider_core::NewEvent) -> Result<(), Box<dyn std::error::Error>> {
/// use postrider_store_postgres::Outbox;
///
/// let mut tx = client.transaction().await?;
/// // … the change that the event reports, in the same transaction …
/// Outbox::default().append(&mut tx, &[event]).await?;
/// tx.commit().await?;
/// # Ok(()) }
/// ```
///
/// New code uses `postrider_app::Outbox` instead.
#[derive(Debug, Clone)]
pub struct Outbox {
    pub(crate) names: Names,
    keeps_prepared: bool,
}

impl Default for Outbox {
    fn default() -> Self {
        let names = Names::new("postrider", "outbox", PayloadType::default());
        Self { names, keeps_prepared: false }
    }
}

impl Outbox {
    /// Creates a handle for the outbox of that name in that schema. The names are always quoted.
    ///
    /// # Errors
    /// `Permanent` for a name that no outbox can have.
    pub fn new(schema: &str, outbox: &str) -> Result<Self> {
        PostgresConfig::new("").schema(schema).outbox(outbox).check_names()?;
        Ok(Self { names: Names::new(schema, outbox, PayloadType::default()), ..Self::default() })
    }

    /// Keeps the statements of an append prepared in the cache of each `deadpool` connection, so
    /// that the server parses and plans them only once.
    ///
    /// Do not use it behind a pooler that mixes up prepared statements, such as PgBouncer in
    /// transaction mode without `max_prepared_statements`. It changes nothing for other
    /// transactions: those of the store and of `sqlx` prepare by themselves, and a plain
    /// `tokio-postgres` client has no cache.
    #[must_use]
    pub fn keep_prepared(self) -> Self {
        Self { keeps_prepared: true, ..self }
    }

    /// Appends events in the given order and returns their ids; they appear in the feed when `tx`
    /// commits and never if it does not.
    ///
    /// Until then the events' keys are locked: another transaction that appends under one of them
    /// waits, so that a key's order in the feed is the order of its commits. Two transactions that
    /// each append twice, under the same keys in opposite order, can wait for each other; the
    /// server then ends one of them, with `Transient`.
    ///
    /// # Errors
    /// `Permanent` for an id that was appended before, too many events, a value that the outbox
    /// refuses, a transaction that is READ ONLY or has failed; `Transient` for a deadlock, a lost
    /// connection, or a prepared statement that was removed. PostgreSQL fails the whole transaction
    /// with the call: roll it back, or to a savepoint, and nothing of the call stays.
    ///
    /// # Cancellation
    /// A dropped future may leave some of the events in the transaction: roll it back, as dropping
    /// it does.
    pub fn append<'a>(
        &'a self,
        tx: impl OutboxTransaction<'a>,
        events: &'a [NewEvent],
    ) -> BoxFuture<'a, Result<Vec<EventId>>> {
        self.append_with(tx, events, OnDuplicate::Fail)
    }

    /// Appends like [`append`](Self::append), with a choice for ids that were appended before.
    pub fn append_with<'a>(
        &'a self,
        tx: impl OutboxTransaction<'a>,
        events: &'a [NewEvent],
        on_duplicate: OnDuplicate,
    ) -> BoxFuture<'a, Result<Vec<EventId>>> {
        tx.into_driver().append(self, events, on_duplicate)
    }

    /// Cancels an event that waits for its `not_before` time, and frees its id, when `tx` commits.
    /// Returns `false` if no event with this id waits, for example because it has entered the
    /// outbox.
    ///
    /// # Errors
    /// `Permanent` for an event that another role appended; otherwise as [`append`](Self::append).
    pub fn cancel<'a>(
        &'a self,
        tx: impl OutboxTransaction<'a>,
        id: EventId,
    ) -> BoxFuture<'a, Result<bool>> {
        tx.into_driver().cancel(&self.names, id)
    }
}

impl<'a> Driver<'a> {
    fn cancel(self, names: &'a Names, id: EventId) -> BoxFuture<'a, Result<bool>> {
        match self {
            Self::TokioPostgres(tx, _) => {
                Box::pin(cancel_in(Session { client: tx.client(), cache: None }, names, id))
            }
            #[cfg(feature = "sqlx")]
            Self::Sqlx(tx) => Box::pin(cancel_sqlx(tx, names, id)),
        }
    }

    fn append(
        self,
        Outbox { names, keeps_prepared }: &'a Outbox,
        events: &'a [NewEvent],
        on_duplicate: OnDuplicate,
    ) -> BoxFuture<'a, Result<Vec<EventId>>> {
        match self {
            Self::TokioPostgres(tx, cache) => {
                let cache = if *keeps_prepared { cache } else { None };
                let session = Session { client: tx.client(), cache };
                Box::pin(append_in(session, names, events, on_duplicate))
            }
            #[cfg(feature = "sqlx")]
            Self::Sqlx(tx) => Box::pin(append_sqlx(tx, names, events, on_duplicate)),
        }
    }
}

impl PostgresStore {
    /// Returns a handle to this store's outbox, for appending on other connections.
    pub fn outbox(&self) -> Outbox {
        Outbox { names: self.inner.names.clone(), keeps_prepared: false }
    }
}
