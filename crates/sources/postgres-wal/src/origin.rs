//! Notices checkpoints that came from another database's log, for both sources that read a log.
//!
//! Invariant: LSNs and transaction ids that came with a dump are never compared with this server's.
//! Equal system identifiers prove nothing, because the clones of a cluster share theirs.

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::ReadCell;
use postrider_postgres_session::log::WalPosition;
use postrider_store_postgres::tables::Database;
use tokio_postgres::types::Type;

/// The position of a checkpoint that was written in another database's log, and came here with a
/// dump, for example. No cluster has the system identifier 0.
pub const COPIED: WalPosition = WalPosition { system: 0, timeline: 0, lsn: Lsn(0), ordinal: 0 };

/// Moves the checkpoints to `$1` if they were loaded from a dump, or lie beyond the end of the log.
/// Their baselines and dead letters then count as another cluster's, and their seals are deleted,
/// so that no mirror is used for them.
///
/// A dump shows in the row of `log_origin`, whose `xmin` then differs from the id stored in it. The
/// statement writes only at the first call in a database, and locks only the rows that it writes.
/// Of two concurrent calls, the first deletes the loaded row and the second waits.
const MARK_COPIED: &str = "WITH loaded AS (
        DELETE FROM {schema}.log_origin AS o
        WHERE o.outbox = {outbox_text} AND o.xmin <> o.own::xid RETURNING 1),
    noted AS (
        INSERT INTO {schema}.log_origin (outbox)
        SELECT f.outbox FROM {schema}.feed AS f WHERE f.outbox = {outbox_text} AND NOT EXISTS (
            SELECT FROM {schema}.log_origin AS o
            WHERE o.outbox = f.outbox AND o.xmin = o.own::xid)),
    copied AS (
        UPDATE {schema}.checkpoint AS c SET position = $1
        WHERE c.outbox = {outbox_text} AND c.partition = 'wal' AND c.position <> $1
            AND (EXISTS (SELECT FROM loaded) OR substring(c.position FROM 12 FOR 7)
                > substring(int8send((pg_current_wal_insert_lsn() - '0/0')::bigint) FROM 2))
        RETURNING c.consumer),
    based AS (
        UPDATE {schema}.wal_base AS b SET system = 0 FROM copied
        WHERE b.outbox = {outbox_text} AND b.consumer = copied.consumer),
    parked AS (
        UPDATE {schema}.dead_letter AS d
        SET position = overlay(d.position PLACING int8send(0) FROM 1)
        FROM copied, pg_control_system() AS s
        WHERE d.outbox = {outbox_text} AND d.consumer = copied.consumer AND d.partition = 'wal'
            AND substring(d.position FOR 8) = int8send(s.system_identifier)),
    unsealed AS (
        DELETE FROM {schema}.wal_seal AS w USING copied
        WHERE w.outbox = {outbox_text} AND w.consumer = copied.consumer)
    SELECT consumer FROM copied";

/// Moves each checkpoint that was not written in this database's log to [`COPIED`]. Call it before
/// a checkpoint is read for use.
///
/// # Errors
/// Any error of the database.
pub async fn mark_copied_checkpoints(store: &Database) -> Result<()> {
    let position = COPIED.encode()?;
    let params = [(&position.as_bytes() as _, Type::BYTEA)];
    for row in store.query("check the checkpoints' origin", MARK_COPIED, &params).await? {
        let sink: &str = row.cell(0)?;
        tracing::warn!(
            event = "wal_checkpoint_copied",
            sink,
            "the checkpoint came with a copy of the database, so its position in the log is not \
             used"
        );
    }
    Ok(())
}
