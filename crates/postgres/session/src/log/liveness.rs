//! Checks on a second connection whether a server process is still working.
//!
//! Invariant: a process that is working is waited for without limit. A process that is gone, or
//! that waits for its client while the client waits for it, is noticed within seconds, even if TCP
//! reports no error.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{Error, Result};
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;

use crate::connections::Connections;
use crate::statement::{Param, ReadCell};

/// How long a connection may be silent before its server process is checked.
pub const SILENCE: Duration = Duration::from_secs(4);
/// The timeout for one check.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The pause before the second check. Data that the process sent just before the first check has
/// arrived by then.
const RECHECK_AFTER: Duration = Duration::from_secs(1);

/// How many times, and at what interval, to poll whether a process has ended: one second in all.
const END_POLLS: u32 = 50;
const END_POLL_EVERY: Duration = Duration::from_millis(20);

/// Returns whether process `$1` waits for its client, or for more log to send. Takes no locks.
const IS_WAITING: &str = "SELECT coalesce(a.wait_event_type, '') IN ('Client', 'Activity')
    FROM pg_stat_activity AS a WHERE a.pid = $1";

/// Checks that the server process `pid`, from which data is expected, is alive.
///
/// # Errors
/// `Transient` if the process is gone or idle at two checks in a row, or if the server does not
/// answer.
pub fn check_backend(connections: &Connections, pid: i32) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let lost = || Error::transient("the server has stopped sending data; reconnecting");
        let mut outcome = Err(lost());
        for is_last in [false, true] {
            let params = [(&pid as _, Type::INT4)];
            let asked = connections.query("check a server process", IS_WAITING, &params);
            outcome = match timeout(ANSWER_WITHIN, asked).await {
                Err(_) => return Err(lost()),
                Ok(Ok(rows)) => match rows.first().map(|row| row.cell::<bool>(0)).transpose()? {
                    Some(false) => return Ok(()),
                    Some(true) | None => Err(lost()),
                },
                Ok(Err(error)) => Err(error),
            };
            if !is_last {
                sleep(RECHECK_AFTER).await;
            }
        }
        outcome
    })
}

/// Waits for `work`, which expects data from the server process `pid`, for as long as that process
/// is working.
///
/// # Errors
/// The errors of `work` and of [`check_backend`].
pub async fn watch_backend<T>(
    connections: &Connections,
    pid: i32,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut work = pin!(work);
    loop {
        if let Ok(done) = timeout(SILENCE, &mut work).await {
            return done;
        }
        tokio::select! {
            biased;
            done = &mut work => return done,
            checked = check_backend(connections, pid) => checked?,
        }
    }
}

/// Terminates the server process if it still reads the slot, and waits briefly until it is gone. A
/// role may always terminate its own processes.
pub async fn end_reader(connections: &Connections, slot: &str, pid: i32) -> Result<()> {
    let sql = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots
        WHERE slot_name = $1 AND active_pid = $2 AND database = current_database()";
    let params: [Param<'_>; 2] = [(&slot, Type::TEXT), (&pid, Type::INT4)];
    for _ in 0..END_POLLS {
        if connections.query("end a lost connection", sql, &params).await?.is_empty() {
            break;
        }
        tokio::time::sleep(END_POLL_EVERY).await;
    }
    Ok(())
}

/// Describes the oldest open write transaction, as a clause to append to a message. The text is
/// empty if there is no such transaction.
pub async fn describe_oldest_writer(connections: &Connections) -> Result<String> {
    // Ordered by transaction id: the start time of another role's transaction is hidden.
    let sql = "SELECT format('; the oldest is that of process %s in database %s%s', a.pid,
            a.datname, ', begun at ' || a.xact_start), age(a.backend_xid)
        FROM pg_stat_activity AS a WHERE a.backend_xid IS NOT NULL
        UNION ALL SELECT format('; the oldest was prepared as %L in database %s at %s', p.gid,
            p.database, p.prepared), age(p.transaction)
        FROM pg_prepared_xacts AS p ORDER BY 2 DESC LIMIT 1";
    let rows = connections.query("look for open transactions", sql, &[]).await?;
    rows.first().map_or_else(|| Ok(String::new()), |row| row.cell(0))
}
