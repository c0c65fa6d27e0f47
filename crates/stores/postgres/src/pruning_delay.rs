//! Records since when retention has waited for a dump or a long query, here or on a standby.
//!
//! The record is a lease that expires when the wait becomes a problem, and is never renewed.
//! Invariant: `status` and `run --once` judge a wait by that one row, whichever process began it.

use std::sync::PoisonError;
use std::time::Duration;

use postrider_core::{Notice, PruningDelay, Result};
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::{PostgresStore, codes};

/// The shortest and the longest wait that is no problem yet. In between, it is the retention's own
/// time, during which the outbox at most doubles. The longest leaves room for a nightly dump.
const MIN_TOLERATED_WAIT: Duration = Duration::from_secs(120);
const MAX_TOLERATED_WAIT: Duration = Duration::from_secs(12 * 3_600);

/// Begins a wait for `$2` that expires after `$1` seconds, or continues the current one. Returns
/// whether the wait has expired. It locks only the wait's row.
const RECORD_WAIT: &str = "INSERT INTO {schema}.lease AS l
        (outbox, group_name, partition, holder, epoch, released, expires_at)
    VALUES ({outbox_text}, 'postrider/standbys', 'retention', $2, 1, false,
        clock_timestamp() + $1 * interval '1 second')
    ON CONFLICT (outbox, group_name, partition) DO UPDATE
        SET released = false, holder = excluded.holder,
            expires_at = CASE WHEN l.released THEN excluded.expires_at ELSE l.expires_at END
    RETURNING l.expires_at < now()";

/// Selects the lease of a wait that has not ended.
const IS_WAIT: &str =
    "outbox = {outbox_text} AND group_name = 'postrider/standbys' AND NOT released";

/// Who keeps retention from emptying a segment.
#[derive(Clone, Copy)]
pub(crate) enum Blocker {
    /// A standby that lags, or has a long query.
    Standby,
    /// A session of this server that uses the segment.
    Session,
}

impl Blocker {
    fn as_str(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Session => "session",
        }
    }

    fn explain(self) -> &'static str {
        match self {
            Self::Standby => {
                "a standby lags, or a long transaction is open here or there; let it end"
            }
            Self::Session => "a dump or a long transaction uses them; let it end",
        }
    }
}

impl PostgresStore {
    /// Records who has delayed this pruning, or that nobody has.
    pub(crate) async fn record_delay(&self, by: Option<Blocker>, keep: Duration) -> Result<()> {
        let action = "record whether retention waits";
        let mut delay = None;
        if let Some(blocker) = by {
            let seconds = keep.clamp(MIN_TOLERATED_WAIT, MAX_TOLERATED_WAIT).as_secs_f64();
            let params: [Param<'_>; 2] =
                [(&seconds, Type::FLOAT8), (&blocker.as_str(), Type::TEXT)];
            let is_overdue = only_row(&self.query(action, RECORD_WAIT, &params).await?)?.cell(0)?;
            delay = Some(PruningDelay { reason: blocker.explain(), is_overdue });
        } else {
            let sql = format!("UPDATE {{schema}}.lease SET released = true WHERE {IS_WAIT}");
            self.query(action, &sql, &[]).await?;
        }
        *self.inner.pruning_delay.lock().unwrap_or_else(PoisonError::into_inner) = delay;
        Ok(())
    }

    /// Returns the problem, if retention has waited for too long.
    pub(crate) async fn find_overdue_pruning(&self) -> Result<Option<Notice>> {
        let sql =
            format!("SELECT holder FROM {{schema}}.lease WHERE {IS_WAIT} AND expires_at < now()");
        let rows = self.query("check whether retention waits", &sql, &[]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        if row.cell::<&str>(0)? == Blocker::Standby.as_str() {
            return self.find_blocking_standby().await;
        }
        let code = codes::POSTGRES_RETENTION_BLOCKED;
        let text = "retention keeps waiting for a dump or a long transaction that uses the outbox";
        Ok(Some(code.notice(text).with_remedy(code.remedy)))
    }
}
