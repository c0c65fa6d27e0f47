//! Detects and locks out relays of release 1516d68, which leave `filter` to the publication.
//!
//! Invariant: before a filter applies in the relay alone, the publications get a comment that such
//! a relay refuses. That relay checks the comment after it has connected and before it reads, so it
//! can still send a row only if it is connected already.

use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_connect::error::failed;
use postrider_postgres_session::{Connection, Connections, ReadCell, only_row, query_pinned};
use postrider_store_postgres::tables::Names;
use tokio_postgres::types::Type;

/// The suffix of a publication's comment that makes relays of release 1516d68 refuse it.
pub(crate) const COMMENT_SUFFIX: &str = "; the relay applies filters";

/// How many times the check for a relay of release 1516d68 runs before it reports one. The server's
/// process can hold a slot for a moment after a current relay has left it.
const POLL_ATTEMPTS: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Takes the advisory lock that a session holds while it reads slot `$1`. The lock is shared and
/// never awaited. The number is "post" in ASCII.
const ANNOUNCE: &str = "SELECT pg_try_advisory_lock_shared(1886352244, hashtext($1))";

/// SQL for whether a slot of the outbox has a reader that does not hold the lock of [`ANNOUNCE`]. A
/// slot that is being created counts as having no reader.
macro_rules! is_connected {
    () => {
        "EXISTS (SELECT FROM {schema}.change_state AS s
        JOIN pg_replication_slots AS r ON r.slot_name = s.state ->> 'slot'
        WHERE s.outbox = {outbox_text} AND s.relation = 0
            AND r.active AND r.confirmed_flush_lsn IS NOT NULL AND r.database = current_database()
            AND hashtext(r.slot_name::text)::oid NOT IN (SELECT l.objid FROM pg_locks AS l
                WHERE l.locktype = 'advisory' AND l.classid = 1886352244 AND l.objsubid = 2))"
    };
}

/// Fails while a relay of release 1516d68 is connected.
pub(crate) const REFUSE: &str = concat!(
    "DO $do$
BEGIN
    IF ",
    is_connected!(),
    "
    THEN
        RAISE 'a relay of an earlier release is connected, and would send rows that a filter'
            ' excludes; upgrade it, then run postrider init' USING ERRCODE = 'object_in_use';
    END IF;
END
$do$"
);

/// Takes an advisory lock that lasts as long as `control` is open. The lock shows `init` that the
/// reader of `slot` applies filters itself, unlike a relay of release 1516d68.
pub(crate) async fn announce(control: &Connection, slot: &str) -> Result<()> {
    let taken = query_pinned(&control.client, ANNOUNCE, &[(&slot, Type::TEXT)]).await;
    taken.map(drop).map_err(failed("announce the reader"))
}

pub(crate) async fn is_connected(connections: &Connections, names: &Names) -> Result<bool> {
    let sql = names.fill(concat!("SELECT ", is_connected!()));
    for _ in 0..POLL_ATTEMPTS {
        let rows = connections.query("look for relays of earlier releases", &sql, &[]).await?;
        if !only_row(&rows)?.cell::<bool>(0)? {
            return Ok(false);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}
