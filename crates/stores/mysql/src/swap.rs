//! Replaces a procedure on MySQL without a moment in which its callers find it missing.
//!
//! MySQL has no `CREATE OR REPLACE`. So one session holds the procedure's metadata lock, while a
//! second queues `DROP`, and a third queues `CREATE` behind it. The server grants both before it
//! lets a waiting caller load the procedure.
//!
//! Invariant: a session that drops the procedure also creates it, if the third one has not.

use std::time::Duration;

use postrider_core::Result;
use tokio::time::{Instant, sleep};

use crate::config::MySqlConfig;
use crate::connections::{Pool, Session};
use crate::error::{LOCK_TIMEOUT, has_number};
use crate::migrate::{ATTEMPTS, PAUSE, open_transaction_error};
use crate::row::Row;
use crate::script::{BEGIN, format_creation};

/// How often the holder looks whether a session has queued its statement.
const POLL: Duration = Duration::from_millis(2);
/// How long it looks. By then, the session has given up its wait of one second.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// The state of a session that has queued its statement.
const QUEUED: &str = "Waiting for stored procedure metadata lock";

/// Replaces the procedure `name`, which loses its grants. Callers wait for a second at most.
pub(crate) async fn swap_procedure(
    holder: &mut Session<'_>,
    config: &MySqlConfig,
    name: &str,
    definer: &str,
) -> Result<()> {
    let pool = holder.create_pool(config, 2);
    for _ in 0..ATTEMPTS {
        match try_swap(holder, &pool, name, &format_creation(name, definer)).await {
            Err(error) if has_number(&error, LOCK_TIMEOUT) => sleep(PAUSE).await,
            result => return result,
        }
    }
    Err(open_transaction_error())
}

async fn try_swap(holder: &mut Session<'_>, pool: &Pool, name: &str, create: &str) -> Result<()> {
    let (mut dropper, dropper_id) = connect(pool).await?;
    let (mut creator, creator_id) = connect(pool).await?;
    let replace =
        format!("DROP PROCEDURE postrider_{name}; SET SESSION lock_wait_timeout = 300; {create}");
    holder.run(&format!("START TRANSACTION; SHOW CREATE PROCEDURE postrider_{name}")).await?;
    let queue_creation = async {
        wait_until_queued(holder, dropper_id).await?;
        let release = async {
            wait_until_queued(holder, creator_id).await?;
            holder.run("ROLLBACK").await
        };
        // If the creation fails, the dropper's own takes its place.
        tokio::join!(creator.run(create), release).1
    };
    let (replaced, released) = tokio::join!(dropper.run(&replace), queue_creation);
    released.and(replaced).map(drop)
}

/// Returns a session with a script's settings, and its id. It is closed after use.
async fn connect(pool: &Pool) -> Result<(Session<'_>, u64)> {
    let mut session = pool.take("replace a procedure").await?;
    session.retire();
    session.run(BEGIN).await?;
    let id = session.query_one("SELECT CONNECTION_ID()", Vec::new()).await?.read_count(0)?;
    Ok((session, id))
}

/// Waits until a session waits for the procedure's lock, or has given up.
async fn wait_until_queued(holder: &mut Session<'_>, id: u64) -> Result<()> {
    let is_queued = |row: &Row| {
        row.read_count(0).is_ok_and(|other| other == id)
            && row.read_text(6).is_ok_and(|state| state == QUEUED)
    };
    let until = Instant::now() + QUEUE_TIMEOUT;
    // MySQL 9 fails a query of `information_schema.processlist` while any session runs a statement
    // with an emoji or with binary data.
    while !holder.run("SHOW PROCESSLIST").await?.iter().any(is_queued) && Instant::now() < until {
        sleep(POLL).await;
    }
    Ok(())
}
