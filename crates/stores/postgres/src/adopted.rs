//! Queries and warnings for a table of the application that is read as an outbox.
//!
//! Invariant: an outbox that Postrider created gets none of these warnings.

use postrider_core::{Level, Notice, Result};
use postrider_postgres_session::{Connections, Param, ReadCell, only_row};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::error::{read_finding, read_notice};
use crate::names::Names;
use crate::{PostgresStore, codes};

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

/// Has a row if the server counts more deletes (`$1`) than the rows that ticks have seen can
/// explain; see `adopted/each/notes.sql`. It counts rows only if numbers are missing and
/// something was deleted. Takes a reader's lock.
const DELETED_UNSEEN: &str = "SELECT format('about %s rows of %s were deleted before the relay '
        || 'could read them, so their events are lost', n.lost, a.source),
    format('read the table from the log, with kind = \"postgres-wal\", or delete rows only after '
        || 'their delivery. A DELETE that was rolled back can look the same. To end this report, '
        || 'run SELECT %I.adopt_table(%L, %L, %L, %L)',
        {schema_text}::text, a.source, a.mapping, a.columns::text, a.outbox)
    FROM (SELECT * FROM {schema}.{outbox_tick} ORDER BY stamp DESC LIMIT 1) AS t
    JOIN {schema}.key_digest AS k ON k.outbox = {outbox_text} AND k.stamp = t.stamp
    JOIN {schema}.adopted AS a ON a.outbox = k.outbox
    CROSS JOIN LATERAL (SELECT least(k.unseen, $1 - k.earlier_deletes + count(*) - k.seen) AS lost
        FROM (SELECT FROM {schema}.{outbox} AS l WHERE k.unseen > 0 AND $1 > k.earlier_deletes
            AND l.seq <= t.seq_hi
            AND (l.xid IS NULL OR l.seq <= t.floor OR pg_visible_in_snapshot(l.xid, t.snap))
            LIMIT 100000) AS present) AS n
    WHERE k.since IS NOT NULL AND n.lost > 0";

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

    /// Reports rows of an adopted table that were deleted before the feed saw them.
    pub(crate) async fn find_deleted_rows(&self) -> Result<Option<Notice>> {
        if !self.inner.is_adopted {
            return Ok(None);
        }
        let action = "look for deleted rows";
        let found: Result<_> = async {
            // The deletes are counted first, so that no row counts as both deleted and present.
            let rows = self.query(action, "SELECT {schema}.count_deletes({outbox_text})", &[]);
            let deletes: Option<i64> = only_row(&rows.await?)?.cell(0)?;
            let rows =
                self.query_with_policies(action, DELETED_UNSEEN, &[(&deletes, Type::INT8)]).await?;
            rows.first().map(|row| read_finding(codes::POSTGRES_DELETED_ROWS, row)).transpose()
        }
        .await;
        match found {
            // A reader lacks the rights, and other checks report a table that can't be read.
            Err(error) if !error.is_retryable() => Ok(None),
            Err(error) if error.code() == Some(codes::ADOPTED_MAPPING) => Ok(None),
            found => found,
        }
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
