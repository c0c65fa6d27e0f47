//! The store's tables, for the sources that keep their checkpoints and dead letters in them.
//!
//! Applications do not need this module. The store owns the tables and all their migrations. A
//! source that uses them follows two rules:
//!
//! - It names a table only by a placeholder that [`Names::fill`] quotes.
//! - A write under a lease begins with `fence!`, selects `count(*) FROM fence` as its first
//!   column, and runs through [`Database::query_under`].

use postrider_core::{Error, HeldLease, Notice, Result};
use postrider_postgres_connect::Address;
use postrider_postgres_session::{
    Connections, Frequency, Param, ReadCell, only_row, quote_literal,
};
use tokio_postgres::Row;

pub use crate::adopted::is_from_version_12;
pub use crate::checkpoints::{COUNTED, parse_progress, progress_columns};
pub use crate::leases::fence;
pub use crate::names::Names;
pub use crate::remove::Removal;
use crate::{PostgresConfig, PostgresStore, codes};

/// Lists the relay's tables that the connected role may not fully read and write.
const DENIED_TABLES: &str = "SELECT string_agg(c.relname::text, ', ' ORDER BY c.relname),
        current_user::text
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = {schema_text} AND c.relname IN ('lease', 'relay', 'checkpoint',
            'dead_letter', 'wal_base', 'wal_after', 'wal_recovery', 'wal_seal')
        AND NOT (has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'INSERT')
            AND has_table_privilege(c.oid, 'UPDATE') AND has_table_privilege(c.oid, 'DELETE'))";

/// A store, with access to its tables.
pub struct Database(pub PostgresStore);

impl Database {
    /// Returns the store's pool.
    pub fn connections(&self) -> &Connections {
        &self.0.inner.connections
    }

    /// Returns the names of the outbox's tables.
    pub fn names(&self) -> &Names {
        &self.0.inner.names
    }

    /// Fills in the names of one statement and runs it.
    pub async fn query(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        self.0.query(action, sql, params).await
    }

    /// Like [`Self::query`], and keeps the statement prepared.
    pub async fn query_often(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        self.0.query_often(action, sql, params).await
    }

    /// Runs a statement that reads the outbox's rows, which may be those of an adopted table.
    pub async fn query_events(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        self.0.query_events(action, sql, params).await
    }

    /// Runs a statement under a lease, with `params` from `$5` on. Fails with `Fenced` if the lease
    /// is no longer held, or was granted before a failover or restore. The statement stays
    /// prepared, because the readers of the log write their checkpoints with it.
    pub async fn query_under(
        &self,
        action: &'static str,
        lease: &HeldLease,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        self.0.query_under_with(action, lease, sql, params, Frequency::Often).await
    }

    /// Refuses a schema that has only the outbox, and so lacks the tables of the log's readers.
    pub async fn check_features(&self) -> Result<()> {
        if self.0.has_all_features().await? {
            return Ok(());
        }
        Err(Error::permanent("only the outbox is installed, and reading the log needs more tables")
            .with_remedy(
                "run `postrider init --full`, or apply the script of `postrider init --sql`",
            )
            .with_code(codes::SOURCE_SCHEMA))
    }

    /// Creates a tick of the feed if one is due.
    pub async fn tick(&self) -> Result<()> {
        self.0.refresh_head().await.map(drop)
    }

    /// Returns a sentence for each upgrade and repair that opening this store has made.
    pub fn list_changes(&self) -> Vec<String> {
        self.0.inner.changes.clone()
    }

    /// Returns the warnings about an adopted table that is read from the log.
    pub async fn adopted_warnings(&self) -> Result<Vec<Notice>> {
        self.0.read_adopted_warnings(true).await
    }
}

/// Parses the address in `options`.
pub fn parse_address(options: &PostgresConfig) -> Result<Address> {
    options.address()
}

/// Returns the names of the outbox that `options` would create.
pub fn build_names(options: &PostgresConfig) -> Names {
    Names::new(&options.schema, &options.outbox, options.payload)
}

/// Refuses a role that may not write a checkpoint: it would deliver everything again and again.
pub async fn check_relay_rights(connections: &Connections, names: &Names) -> Result<()> {
    let rows =
        connections.query("check the relay's privileges", &names.fill(DENIED_TABLES), &[]).await?;
    let row = only_row(&rows)?;
    let Some(tables) = row.cell::<Option<&str>>(0)? else { return Ok(()) };
    let grant = names.fill("{schema}.grant_relay");
    Err(Error::permanent(format!("the role may not read and write {tables}"))
        .with_remedy(format!(
            "as the outbox's owner run SELECT {grant}({})",
            quote_literal(row.cell(1)?)
        ))
        .with_code(codes::POSTGRES_RIGHTS))
}
