//! Detects that no tick can be created, and finds the session that prevents it.
//!
//! Invariant: a stall is reported only while the same tick stays the newest one.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::split_routine_message;
use tokio::time::Instant;

use crate::PostgresStore;

/// How long ticks may be blocked before reads fail. The server ends an idle session that holds the
/// tick lock after 5 s.
const REPORT_AFTER: Duration = Duration::from_secs(10);

/// Describes the session that holds the tick lock, or else one that waits for it, which also blocks
/// others. Always returns one row, and takes no lock.
const TICK_LOCK_HOLDER: &str = "SELECT 'the tick lock is blocked by ' || coalesce((
    SELECT {schema}.describe_holder(l.pid)
    FROM pg_locks AS l JOIN pg_database AS d ON d.oid = l.database
    WHERE d.datname = current_database() AND l.relation = {outbox_tick_lock_text}::regclass
        AND l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')
    ORDER BY l.granted DESC LIMIT 1), 'another session; look for it in pg_locks')";

/// Describes the oldest open writer, if committed rows wait for it. Blocks no writer.
const OPEN_WRITER: &str = "SELECT 'events wait for the open transaction of '
        || {schema}.describe_holder(l.pid)
    FROM unnest({schema}.{outbox_drawing}()) AS d (id)
    JOIN pg_locks AS l ON l.virtualtransaction = d.id
    LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
    WHERE EXISTS (SELECT FROM {schema}.{outbox} AS o WHERE o.seq >
        (SELECT t.seq_hi FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1))
    ORDER BY age(a.backend_xid) DESC NULLS FIRST LIMIT 1";

/// Why a tick was not made.
#[derive(Clone, Copy)]
pub(crate) enum StallCause {
    /// Another session holds the tick lock.
    TickLock,
    /// An adopted table without transaction ids has an open writer.
    OpenWriter,
}

#[derive(Default)]
struct StallState {
    /// The newest tick, and when the next one was first prevented.
    since: Option<(i64, Instant)>,
    reason: Option<String>,
}

/// Tracks for how long ticks have been prevented.
#[derive(Default)]
pub(crate) struct StallMonitor(Mutex<StallState>);

impl StallMonitor {
    /// Records an attempt to make the tick after `newest`. Asks the server for the cause once ticks
    /// have been prevented for [`REPORT_AFTER`].
    pub(crate) async fn record(
        &self,
        newest: i64,
        cause: Option<StallCause>,
        store: &PostgresStore,
    ) -> Result<()> {
        let since = self.lock().since.filter(|(stamp, _)| *stamp == newest);
        let (Some(cause), Some((_, since))) = (cause, since) else {
            *self.lock() =
                StallState { since: cause.map(|_| (newest, Instant::now())), reason: None };
            return Ok(());
        };
        if since.elapsed() >= REPORT_AFTER {
            let sql = match cause {
                StallCause::TickLock => TICK_LOCK_HOLDER,
                StallCause::OpenWriter => OPEN_WRITER,
            };
            let rows = store.query_with_policies("find what prevents ticks", sql, &[]).await?;
            self.lock().reason = rows.first().and_then(|row| row.try_get(0).ok());
        }
        Ok(())
    }

    /// Returns a `Transient` error with the cause while ticks are stalled.
    pub(crate) fn check(&self) -> Result<()> {
        match &self.lock().reason {
            Some(reason) => {
                let (problem, remedy) = split_routine_message(reason);
                Err(Error::transient(format!("create a tick: {problem}")).with_remedy(remedy))
            }
            None => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, StallState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
