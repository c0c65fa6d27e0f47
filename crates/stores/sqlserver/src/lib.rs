//! Outbox, feed and everything a relay keeps, in Microsoft SQL Server and Azure SQL. This crate
//! calls the procedures in `schema/`, which docs/design/sqlserver.md describes.
//!
//! Invariant: an event gets its position when it is first read, after its transaction has committed
//! and under the lock of its partition. So no committed event is skipped.

mod address;
mod advice;
mod append;
mod bounds;
mod checkpoints;
mod config;
mod connection_string;
mod connections;
mod dead_letter_rows;
mod dead_letters;
mod documents;
#[cfg(feature = "entra")]
mod entra;
mod error;
mod feed;
mod history;
mod inbox;
mod keywords;
#[cfg(feature = "kind")]
pub mod kind;
mod later;
mod leases;
mod migrate;
mod names;
mod page_size;
mod records;
mod retention;
mod row;
mod scripts;
mod sql;
mod table;
mod tls;
mod tokens;
#[cfg(feature = "kind")]
mod tool_script;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use postrider_core::{Error, Result};
use tiberius::Row;
use tokio::sync::Notify;

pub use append::Outbox;
pub use config::{Auth, SqlServerConfig};
#[cfg(feature = "entra")]
pub use entra::entra_tokens;
pub use error::sqlserver_error;
pub use inbox::SqlServerInbox;
pub use migrate::{SCHEMA_VERSION, schema_sql};
pub use postrider_core::SchemaOnOpen;
pub use postrider_transport::TlsConfig;
pub use table::TableConfig;
pub use tiberius;
pub use tokens::AccessTokens;

use connections::{Connections, Param, Purpose, ResultSets};
use names::SchemaName;

/// The driver's client type for the store's connections, which use TCP on Tokio.
pub type SqlServerClient = connections::Session;

/// The outbox of one schema. Cloning shares its connections.
#[derive(Clone)]
pub struct SqlServerStore {
    inner: Arc<Inner>,
}

struct Inner {
    connections: Connections,
    names: SchemaName,
    identity: String,
    table: Option<table::TableFeed>,
    page_size: page_size::PageSize,
    /// Held while a large event is fetched, so that the partitions do not all fetch one at the same
    /// moment.
    large_read: tokio::sync::Mutex<()>,
    new_events: Notify,
}

impl std::fmt::Debug for SqlServerStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SqlServerStore {{ {} }}", self.inner.connections.name())
    }
}

impl SqlServerStore {
    /// Connects and checks the tables' version. Upgrades older tables or refuses them, as the
    /// settings say.
    ///
    /// # Errors
    /// `Corrupt` for newer, incompatible tables; `Permanent` for impossible options, missing tables
    /// or a refused login; `Transient` when the server can't be reached.
    #[inline(never)]
    pub fn open(options: SqlServerConfig) -> BoxFuture<'static, Result<Self>> {
        // The future is boxed, so that its code is compiled in this crate and not in each caller.
        Box::pin(async move {
            options.check()?;
            let connections = Connections::new(&options)?;
            let names = SchemaName::new(&options.schema);
            let id = migrate::open(&connections, &options, &names).await?;
            let table = table::TableFeed::open(&connections, &options, &names).await?;
            let identity = format!("sqlserver:{id}{}", table.as_ref().map_or("", |it| &it.suffix));
            let inner = Inner {
                connections,
                names,
                identity,
                table,
                page_size: page_size::PageSize::new(),
                large_read: tokio::sync::Mutex::new(()),
                new_events: Notify::default(),
            };
            Ok(Self { inner: Arc::new(inner) })
        })
    }

    /// Wakes this process's readers. Call it after committing an append; otherwise they see the
    /// events at their next poll.
    pub fn ring(&self) {
        self.inner.new_events.notify_waiters();
    }

    /// Opens a connection to the store's database for the caller. As on the store's own
    /// connections, an error rolls back the whole open transaction.
    ///
    /// # Errors
    /// As [`SqlServerStore::open`].
    pub async fn connect(&self) -> Result<SqlServerClient> {
        self.inner.connections.connect_unpooled().await
    }

    /// Runs `work` in one transaction on a pooled connection. If `work` succeeds, commits and wakes
    /// this process's readers. Use it to save a business row with its event.
    ///
    /// # Errors
    /// The errors of `work`, and the store's own. An error of the server rolls the transaction
    /// back. If `work` ignores such an error, nothing is saved, and the result is `Permanent`.
    ///
    /// # Cancellation
    /// A dropped call is rolled back, unless the commit was under way.
    pub async fn transaction<T, E: From<Error>>(
        &self,
        work: impl for<'c> FnOnce(&'c mut SqlServerClient) -> BoxFuture<'c, Result<T, E>> + Send,
    ) -> Result<T, E> {
        let value = self.inner.connections.run_in_transaction(work).await?;
        self.ring();
        Ok(value)
    }

    /// Runs a batch whose last result always has a row, and returns that row.
    async fn read_row(&self, action: &'static str, sql: &str, params: &[Param<'_>]) -> Result<Row> {
        take_last_row(action, self.run(action, sql, params).await?)
    }

    /// Runs a batch, and returns the rows of its first result.
    async fn select(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        Ok(self.run(action, sql, params).await?.into_iter().next().unwrap_or_default())
    }

    /// Runs one ordinary batch in this store's schema.
    async fn run(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<ResultSets> {
        self.run_for(Purpose::Ordinary, action, sql, params).await
    }

    /// Runs one batch in this store's schema.
    async fn run_for(
        &self,
        purpose: Purpose,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<ResultSets> {
        let sql = self.inner.names.fill(&sql::insert_check(sql));
        self.inner.connections.run_for(purpose, action, &sql, params).await
    }
}

/// Returns the row of a batch whose last result always has one.
fn take_last_row(action: &'static str, mut sets: ResultSets) -> Result<Row> {
    let row = sets.pop().and_then(|set| set.into_iter().next());
    row.ok_or_else(|| error::short_answer_error(action))
}
