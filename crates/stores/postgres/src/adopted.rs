//! Queries and warnings for a table of the application that is read as an outbox.
//!
//! Invariant: an outbox that Postrider created gets none of these warnings.

use postrider_core::{Level, Notice, Result};
use postrider_postgres_session::{Connections, Param};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::error::read_notice;
use crate::names::Names;

/// Lists the warnings about an adopted table. Reads only the catalogue, so it blocks no writer.
const WARNINGS: &str = "SELECT {schema}.adopted_warnings($1, $2)";

/// Has a row if the outbox is a table that was adopted under schema version 12. It repeats
/// `is_from_version_12` of `version_12.sql`, which a relay may have no right to call. Locks
/// nothing.
const FROM_VERSION_12: &str = "SELECT 1 FROM pg_proc AS p
    JOIN pg_namespace AS n ON n.oid = p.pronamespace
    WHERE n.nspname = {schema_text} AND p.proname = {outbox_text} || '_read'
        AND oidvectortypes(p.proargtypes) = 'bigint, bigint, integer, bigint'
        AND 'bytea_output=hex' <> ALL (p.proconfig)";

/// Returns whether the outbox is a table that was adopted under schema version 12. Its rows must
/// still give the same events, so they are decoded in the session's time zone and with that
/// version's rules for headers.
///
/// # Errors
/// `Transient` when the server can't be asked.
pub async fn is_from_version_12(connections: &Connections, names: &Names) -> Result<bool> {
    let sql = names.fill(FROM_VERSION_12);
    Ok(!connections.query("check an adopted table", &sql, &[]).await?.is_empty())
}

/// Raises PR010, with the remedy, if an adopted table can't be read. Takes a reader's lock.
const CHECK: &str = "SELECT {schema}.{outbox_check}(NULL)";

impl PostgresStore {
    /// Runs a statement that reads the outbox's rows. The store's other statements fail if row
    /// security would filter their rows. For an adopted table the policies apply instead, because
    /// they may show all rows to the relay.
    pub(crate) async fn query_events(
        &self,
        action: &'static str,
        sql: &str,
        params: &[Param<'_>],
    ) -> Result<Vec<Row>> {
        if !self.inner.is_adopted {
            return self.query(action, sql, params).await;
        }
        let rows = self.query_with_policies(action, sql, params).await;
        if rows.as_ref().is_err_and(|error| !error.is_retryable()) {
            // If the application has altered its table, the server's error would blame Postrider's
            // tables. The check either names the real cause, or adapts the view to a renamed
            // column, so that the second attempt succeeds.
            self.query(action, CHECK, &[]).await?;
            return self.query_with_policies(action, sql, params).await;
        }
        rows
    }

    /// Returns one sentence for each guarantee that is weaker because the feed reads an adopted
    /// table. Empty for an outbox that Postrider created.
    ///
    /// # Errors
    /// `Transient` when the server can't be asked.
    pub async fn adopted_warnings(&self) -> Result<Vec<String>> {
        self.read_adopted_warnings(false).await.map(Notice::into_texts)
    }

    /// Returns the warnings about an adopted table. `log` says whether the table is read from the
    /// write-ahead log instead of as a feed.
    pub(crate) async fn read_adopted_warnings(&self, log: bool) -> Result<Vec<Notice>> {
        if !self.inner.is_adopted {
            return Ok(Vec::new());
        }
        let params: [Param<'_>; 2] = [(&self.inner.names.outbox(), Type::TEXT), (&log, Type::BOOL)];
        let rows = self.query("check an adopted table", WARNINGS, &params).await?;
        rows.iter().map(|row| read_notice(row, |level| level != Level::Problem)).collect()
    }
}
