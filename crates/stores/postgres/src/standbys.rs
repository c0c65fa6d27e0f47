//! Keeps retention from cancelling a dump or a report on a standby.
//!
//! A standby replays the exclusive lock that empties a segment. A query that holds the segment then
//! stops the replay, and is cancelled. With `hot_standby_feedback`, the primary learns of it.
//! Invariant: a segment is emptied only after every standby with `hot_standby_feedback` has
//! reported that none of its queries began before this pruning.

use std::time::Duration;

use postrider_core::{Notice, Result};
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;

use crate::PostgresStore;

/// How long to wait for the standbys' next reports. By default (`wal_receiver_status_interval`), a
/// standby reports every ten seconds.
const REPORT_TIMEOUT: Duration = Duration::from_secs(12);
const POLL: Duration = Duration::from_millis(100);

/// Lists the connected standbys. `oldest` is the oldest transaction that a standby's queries need,
/// or NULL without `hot_standby_feedback`. Every role may see these columns.
const STANDBYS: &str = "WITH standby AS (
        SELECT r.application_name AS name, coalesce(r.backend_xmin, s.xmin) AS oldest
        FROM pg_stat_replication AS r JOIN pg_stat_activity AS a USING (pid)
        LEFT JOIN pg_replication_slots AS s ON s.active_pid = r.pid
        WHERE a.datid IS NULL)";

impl PostgresStore {
    /// Names the standby with the oldest query.
    pub(crate) async fn find_blocking_standby(&self) -> Result<Option<Notice>> {
        let action = "check whether retention waits for a standby";
        if !self.can_see_standbys().await? {
            return Ok(None);
        }
        let sql = format!(
            "{STANDBYS} SELECT name FROM standby WHERE oldest IS NOT NULL ORDER BY age(oldest) DESC"
        );
        let rows = self.query(action, &sql, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let code = crate::codes::POSTGRES_STANDBY_BUSY;
        let text = format!("retention keeps waiting for standby {:?}", row.cell::<&str>(0)?);
        Ok(Some(code.notice(text).with_remedy(code.remedy)))
    }

    /// Returns whether the role may read `pg_stat_replication`. A hosted service may forbid that,
    /// and retention must then work without it.
    async fn can_see_standbys(&self) -> Result<bool> {
        let sql =
            "SELECT has_function_privilege('pg_catalog.pg_stat_get_wal_senders()', 'EXECUTE')";
        only_row(&self.query("check the right to list standbys", sql, &[]).await?)?.cell(0)
    }

    /// Waits until no standby has a query that began before this call. Returns `false` on a
    /// timeout.
    pub(crate) async fn wait_for_standbys(&self) -> Result<bool> {
        if !self.can_see_standbys().await? {
            return Ok(true);
        }
        let action = "look for queries on standbys";
        // Draw a new transaction id. A standby reports a later one only after all its older queries
        // have ended.
        let sql = format!(
            "{STANDBYS} SELECT pg_current_xact_id()::xid::text FROM standby
            WHERE oldest IS NOT NULL"
        );
        let rows = self.query(action, &sql, &[]).await?;
        let Some(xid) = rows.first().map(|row| row.cell::<&str>(0)).transpose()? else {
            return Ok(true);
        };
        let params: [Param<'_>; 1] = [(&xid, Type::TEXT)];
        let sql = format!("{STANDBYS} SELECT name FROM standby WHERE age(oldest) >= age($1::xid)");
        let until = Instant::now() + REPORT_TIMEOUT;
        loop {
            let rows = self.query(action, &sql, &params).await?;
            let Some(row) = rows.first() else { return Ok(true) };
            if Instant::now() > until {
                tracing::warn!(
                    event = "retention_waits_for_standby",
                    standby = ?row.cell::<&str>(0)?,
                    "old events stay while a standby lags, or a long transaction is open"
                );
                return Ok(false);
            }
            sleep(POLL).await;
        }
    }

    /// Returns a notice for each standby that does not report its queries to the primary.
    #[cfg(feature = "kind")]
    pub(crate) async fn list_silent_standbys(&self) -> Result<Vec<Notice>> {
        if !self.can_see_standbys().await? {
            return Ok(Vec::new());
        }
        let sql = format!(
            "{STANDBYS} SELECT DISTINCT name FROM standby
            WHERE oldest IS NULL AND name NOT IN ('pg_basebackup', 'pg_receivewal') LIMIT 20"
        );
        let describe = |row: &tokio_postgres::Row| {
            let text = format!("standby {:?} does not report its queries", row.cell::<&str>(0)?);
            let code = crate::codes::POSTGRES_STANDBY_FEEDBACK;
            Ok(code
                .notice(format!("{text}, so retention can cancel a dump there"))
                .with_remedy(code.remedy))
        };
        self.query("list the standbys", &sql, &[]).await?.iter().map(describe).collect()
    }
}
