//! Stores each consumer's delivery state (its checkpoint, and which rows it has received) in the
//! database, and counts its pending events.
//!
//! Invariant: one statement checks the lease and writes all that a checkpoint changes, or nothing.

use postrider_core::store::{moved_back_error, to_i64, to_timestamp};
use postrider_core::{ConsumerName, ConsumerProgress, Error, HeldLease, Position, Result, Tally};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{Snapshot, WalPosition};
use postrider_postgres_session::{Param, ReadCell, only_row, to_column};
use postrider_store_postgres::tables::{
    COUNTED, Database, fence, parse_progress, progress_columns,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::delivery::{
    Baseline, CheckpointWrite, DeliveryState, PartialCatchUp, PartialTransaction,
};
use crate::xids::Xids;

/// The columns of consumer `k`'s checkpoint and those that say which rows it has received, in the
/// order that [`read_delivered`] expects.
///
/// A baseline whose `xmax` is above the cluster's own came with a dump, after the cluster was
/// restored to an earlier state. Its transaction ids will be assigned again, so it gets the system
/// identifier 0 and counts as another cluster's.
macro_rules! delivered {
    () => {
        "c.position, b.snapshot::text, b.lsn::text, b.seq,
            CASE WHEN pg_snapshot_xmax(b.snapshot) > pg_snapshot_xmax(pg_current_snapshot())
                THEN 0 ELSE b.system END,
            b.timeline, b.publication, b.partial_xid::text, b.partial_seq, b.floor,
            ARRAY(SELECT a.block FROM {schema}.wal_after AS a WHERE a.outbox = {outbox_text}
                AND a.consumer = k.consumer ORDER BY a.block),
            ARRAY(SELECT a.xids FROM {schema}.wal_after AS a WHERE a.outbox = {outbox_text}
                AND a.consumer = k.consumer ORDER BY a.block),
            ARRAY(SELECT r.snapshot::text FROM {schema}.wal_recovery AS r
                WHERE r.outbox = {outbox_text} AND r.consumer = k.consumer ORDER BY r.number),
            ARRAY(SELECT r.floor FROM {schema}.wal_recovery AS r
                WHERE r.outbox = {outbox_text} AND r.consumer = k.consumer ORDER BY r.number),
            ARRAY(SELECT r.seq FROM {schema}.wal_recovery AS r
                WHERE r.outbox = {outbox_text} AND r.consumer = k.consumer ORDER BY r.number)"
    };
}
/// The number of columns in `delivered!`.
const DELIVERED_COLUMNS: usize = 15;

/// Joins the tables that `delivered!` reads to a consumer `k`.
macro_rules! join_state {
    () => {
        "LEFT JOIN {schema}.checkpoint AS c ON c.outbox = {outbox_text}
            AND c.consumer = k.consumer AND c.partition = 'wal'
        LEFT JOIN {schema}.wal_base AS b ON b.outbox = {outbox_text} AND b.consumer = k.consumer"
    };
}

const LOAD: &str =
    concat!("SELECT ", delivered!(), " FROM (SELECT $1::text AS consumer) AS k ", join_state!());

/// Stores a [`CheckpointWrite`]. It locks the lease's row against a takeover, then the checkpoint's
/// row, and writes the other tables only if the checkpoint did not move back.
///
/// It writes nothing if the position was read from another copy of the database (`known` is false).
/// That is so if the position has another system identifier or timeline, or lies beyond the end of
/// the log, or if the stored checkpoint is below `$26`, the checkpoint that this process knows to
/// have been stored.
const ADVANCE: &str = concat!(
    "WITH ",
    fence!(),
    ", place AS MATERIALIZED (
        SELECT s.system_identifier = $8 AND $10::text::pg_lsn <= pg_current_wal_insert_lsn()
            AND ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer = $9
            AND ($26::bytea IS NULL OR EXISTS (SELECT FROM {schema}.checkpoint AS c
                WHERE c.outbox = {outbox_text} AND c.consumer = $5 AND c.partition = $2
                    AND substring(c.position FOR 8) = substring($26 FOR 8)
                    AND substring(c.position FROM 12) >= substring($26 FROM 12)))
            AS known
        FROM pg_control_system() AS s),
    moved AS (
        INSERT INTO {schema}.checkpoint AS c
            (outbox, consumer, partition, position, published, lease_group, filtered)
        SELECT {outbox_text}, $5, $2, $6, $7, $1, $27
        FROM fence CROSS JOIN place WHERE place.known
        ON CONFLICT (outbox, consumer, partition) DO UPDATE SET position = excluded.position,
            published = c.published + CASE
                WHEN substring(c.position FOR 8) = substring(excluded.position FOR 8)
                    AND substring(c.position FROM 12) = substring(excluded.position FROM 12)
                THEN 0 ELSE excluded.published END,
            filtered = c.filtered + CASE
                WHEN substring(c.position FOR 8) = substring(excluded.position FOR 8)
                    AND substring(c.position FROM 12) = substring(excluded.position FROM 12)
                THEN 0 ELSE excluded.filtered END,
            lease_group = excluded.lease_group, updated_at = clock_timestamp()
        WHERE c.position IS NULL
            OR substring(c.position FOR 8) <> substring(excluded.position FOR 8)
            OR substring(c.position FROM 12) <= substring(excluded.position FROM 12)
        RETURNING 1),
    based AS (
        INSERT INTO {schema}.wal_base AS b (outbox, consumer, snapshot, lsn, seq, system, timeline,
            publication, partial_xid, partial_seq, floor)
        SELECT {outbox_text}, $5, $11::text::pg_snapshot, $12::text::pg_lsn, $13, $8, $14, $15,
            $16::text::xid8, $17, $24
        FROM moved WHERE $11::text IS NOT NULL
        ON CONFLICT (outbox, consumer) DO UPDATE SET snapshot = excluded.snapshot,
            lsn = excluded.lsn, seq = excluded.seq, system = excluded.system,
            timeline = excluded.timeline, publication = excluded.publication,
            partial_xid = excluded.partial_xid, partial_seq = excluded.partial_seq,
            floor = excluded.floor
        RETURNING 1),
    parted AS (
        UPDATE {schema}.wal_base AS b SET partial_xid = $16::text::xid8, partial_seq = $17
        FROM moved
        WHERE b.outbox = {outbox_text} AND b.consumer = $5 AND $11::text IS NULL AND $18
        RETURNING 1),
    written AS (
        INSERT INTO {schema}.wal_after AS a (outbox, consumer, block, xids)
        SELECT {outbox_text}, $5, n.block, n.xids
        FROM moved CROSS JOIN unnest($19::bigint[], $20::bytea[]) AS n (block, xids)
        ON CONFLICT (outbox, consumer, block) DO UPDATE SET xids = excluded.xids),
    gone AS (
        DELETE FROM {schema}.wal_after AS a USING moved
        WHERE a.outbox = {outbox_text} AND a.consumer = $5 AND $11::text IS NOT NULL
            AND a.block <> ALL ($19)),
    recovered AS (
        INSERT INTO {schema}.wal_recovery AS r (outbox, consumer, number, snapshot, seq, floor)
        SELECT {outbox_text}, $5, $21, $22::text::pg_snapshot, $23, $25 FROM moved
        WHERE $22::text IS NOT NULL
        ON CONFLICT (outbox, consumer, number) DO UPDATE
            SET snapshot = excluded.snapshot, seq = excluded.seq, floor = excluded.floor),
    ended AS (
        DELETE FROM {schema}.wal_recovery AS r USING moved
        WHERE r.outbox = {outbox_text} AND r.consumer = $5
            AND r.number >= $21 + ($22::text IS NOT NULL)::integer)
    SELECT (SELECT count(*) FROM fence), (SELECT known FROM place), (SELECT count(*) FROM moved),
        (SELECT count(*) FROM based) + (SELECT count(*) FROM parted)"
);

const POSITIONS: &str = "SELECT c.consumer, c.position FROM {schema}.checkpoint AS c
    WHERE c.outbox = {outbox_text} AND c.partition = 'wal' AND c.position IS NOT NULL
    ORDER BY c.consumer";

const READ_PROGRESS: &str = concat!(
    "SELECT ",
    delivered!(),
    ", ",
    progress_columns!(),
    ", (SELECT s.system_identifier FROM pg_control_system() AS s)
    FROM {schema}.checkpoint AS k ",
    join_state!(),
    " WHERE k.outbox = {outbox_text} AND k.partition = 'wal' AND k.position IS NOT NULL
    ORDER BY k.consumer"
);

/// Counts one consumer's undelivered rows, and finds the time of the oldest. It takes the rows that
/// the baseline does not see, and leaves out those that are delivered all the same: the rows of the
/// transactions in `$3` to `$6`, and of partial catch-ups. Above the baseline's `last_seq` it
/// counts only `$11` rows, and estimates the rest from `seq`.
///
/// Rows are looked up by the pair (xid, seq), because after a bulk load the planner expects every
/// row to match a single `xid`. Each scan has an order and a limit that the planner can't evaluate,
/// so that it uses the index even without statistics.
const PENDING: &str = "WITH after AS MATERIALIZED (
        SELECT a.block, a.bits FROM unnest($3::bigint[], $4::bytea[]) AS a (block, bits)),
    recovery AS MATERIALIZED (
        SELECT r.snap::pg_snapshot AS snap, r.seq, r.floor
        FROM unnest($7::text[], $8::bigint[], $9::bigint[]) AS r (snap, seq, floor)),
    newer AS MATERIALIZED (
        SELECT o.xid, o.seq, o.created_at FROM {schema}.{outbox} AS o
        WHERE o.seq > $2 ORDER BY o.seq LIMIT (SELECT $11)),
    uncounted AS MATERIALIZED (
        SELECT (SELECT o.seq FROM {schema}.{outbox} AS o ORDER BY o.seq DESC LIMIT 1) - max(n.seq)
            AS rows, max(n.created_at) AS after
        FROM newer AS n HAVING count(*) >= $11),
    beyond AS (
        SELECT * FROM newer
        UNION ALL
        SELECT o.xid, o.seq, o.created_at
        FROM pg_snapshot_xip($1::text::pg_snapshot) AS x
        CROSS JOIN LATERAL (SELECT o.xid, o.seq, o.created_at FROM {schema}.{outbox} AS o
            WHERE (o.xid, o.seq) > (x, $10) AND (o.xid, o.seq) <= (x, $2)
            ORDER BY o.xid, o.seq LIMIT (SELECT 9223372036854775807)) AS o
        UNION ALL
        SELECT * FROM (SELECT o.xid, o.seq, o.created_at FROM {schema}.{outbox} AS o
            WHERE o.xid >= pg_snapshot_xmax($1::text::pg_snapshot) AND o.seq <= $2 AND o.seq > $10
            ORDER BY o.xid, o.seq LIMIT (SELECT 9223372036854775807)) AS late)
    SELECT count(*) + coalesce((SELECT u.rows FROM uncounted AS u), 0),
        (extract(epoch FROM coalesce(min(b.created_at), (SELECT u.after FROM uncounted AS u
            WHERE u.rows > 0))) * 1000000)::bigint / 1000
    FROM beyond AS b LEFT JOIN after AS a ON a.block = b.xid::text::bigint >> 16
    WHERE coalesce(get_bit(a.bits, (b.xid::text::bigint & 65535)::integer), 0) = 0
        AND NOT coalesce(b.xid = $5::text::xid8 AND b.seq <= $6, false)
        AND NOT EXISTS (SELECT FROM recovery AS r
            WHERE b.seq <= r.seq
                AND (b.seq <= r.floor OR pg_visible_in_snapshot(b.xid, r.snap)))";

fn parse_xid(xid: &str) -> Result<u64> {
    xid.parse().map_err(|_| Error::corrupt("a stored transaction id is not a number"))
}

fn read_baseline(row: &Row) -> Result<Option<Baseline>> {
    let Some(snapshot) = row.cell::<Option<&str>>(1)? else { return Ok(None) };
    Ok(Some(Baseline {
        snapshot: Snapshot::parse(snapshot)?,
        lsn: Lsn::parse(row.cell(2)?)?,
        last_seq: row.cell(3)?,
        system: i64::cast_unsigned(row.cell(4)?),
        timeline: row.cell::<i32>(5)?.unsigned_abs(),
        publication: row.cell(6)?,
        restored_seq: row.cell(9)?,
    }))
}

/// Reads the columns of `delivered!`, which come first in the row.
fn read_delivered(row: &Row) -> Result<DeliveryState> {
    let position = row.cell::<Option<&[u8]>>(0)?.map(Position::from_bytes).transpose()?;
    let partial = |xid: &str| -> Result<PartialTransaction> {
        Ok(PartialTransaction { xid: parse_xid(xid)?, seq: row.cell(8)? })
    };
    let mut complete_xids = Xids::default();
    for (block, bytes) in row.cell::<Vec<i64>>(10)?.iter().zip(row.cell::<Vec<&[u8]>>(11)?) {
        complete_xids.decode_block(block.unsigned_abs(), bytes)?;
    }
    let catch_up = |((snapshot, restored_seq), seq): ((&str, i64), i64)| {
        Ok(PartialCatchUp { snapshot: Snapshot::parse(snapshot)?, restored_seq, seq })
    };
    let partial_catch_ups = row.cell::<Vec<&str>>(12)?.into_iter().zip(row.cell::<Vec<i64>>(13)?);
    let partial_catch_ups = partial_catch_ups.zip(row.cell::<Vec<i64>>(14)?);
    Ok(DeliveryState {
        checkpoint: position.as_ref().map(WalPosition::decode).transpose()?,
        baseline: read_baseline(row)?,
        complete_xids,
        partial: row.cell::<Option<&str>>(7)?.map(partial).transpose()?,
        partial_catch_ups: partial_catch_ups.map(catch_up).collect::<Result<_>>()?,
    })
}

/// Loads a consumer's checkpoint, and which rows it has received. Both are empty for an unknown
/// consumer.
pub(crate) async fn load(store: &Database, consumer: &ConsumerName) -> Result<DeliveryState> {
    let params: [Param<'_>; 1] = [(&consumer.as_str(), Type::TEXT)];
    let rows = store.query("read the delivery state", LOAD, &params).await?;
    rows.first().map_or_else(|| Ok(DeliveryState::default()), read_delivered)
}

/// Stores `write` atomically, and adds `tally` to the consumer's counts of events, unless the
/// checkpoint was already at that position. `from` is the last checkpoint that this process knows
/// to be stored.
///
/// # Errors
/// `Fenced` if the lease was taken over, or the position is from another copy of this database.
/// `Permanent` if the stored checkpoint is beyond the position.
///
/// # Cancellation
/// A dropped call may or may not have taken effect. It can be repeated, with the same write or with
/// a write that was planned since.
pub(crate) async fn advance(
    store: &Database,
    lease: &HeldLease,
    consumer: &ConsumerName,
    from: Option<WalPosition>,
    write: &CheckpointWrite,
    tally: Tally,
) -> Result<()> {
    // On the move to a new cluster after a dump, `from` is not checked: an earlier attempt with an
    // unknown outcome may have replaced it.
    let from = from.filter(|from| from.system == write.to.system);
    let from = from.map(|from| from.encode()).transpose()?;
    let from = from.as_ref().map(Position::as_bytes);
    let position = write.to.encode()?;
    let timeline = |number: u32| i32::try_from(number).unwrap_or(i32::MAX);
    let baseline = write.baseline.as_ref();
    let catch_up = write.catch_up.as_ref();
    let (numbers, blocks): (Vec<i64>, Vec<&[u8]>) =
        write.blocks.iter().map(|(number, bytes)| (to_i64(*number), bytes.as_slice())).unzip();
    let params: [Param<'_>; 23] = [
        (&consumer.as_str(), Type::TEXT),
        (&position.as_bytes(), Type::BYTEA),
        (&to_i64(tally.published), Type::INT8),
        (&write.to.system.cast_signed(), Type::INT8),
        (&timeline(write.to.timeline), Type::INT4),
        (&write.to.lsn.to_string(), Type::TEXT),
        (&baseline.map(|baseline| baseline.snapshot.to_string()), Type::TEXT),
        (&baseline.map(|baseline| baseline.lsn.to_string()), Type::TEXT),
        (&baseline.map(|baseline| baseline.last_seq), Type::INT8),
        (&baseline.map(|baseline| timeline(baseline.timeline)), Type::INT4),
        (&baseline.map(|baseline| baseline.publication.as_str()), Type::TEXT),
        (&write.partial.map(|part| part.xid.to_string()), Type::TEXT),
        (&write.partial.map(|part| part.seq), Type::INT8),
        (&write.stores_partial, Type::BOOL),
        (&numbers, Type::INT8_ARRAY),
        (&blocks, Type::BYTEA_ARRAY),
        (&i32::try_from(write.catch_ups_kept).unwrap_or(i32::MAX), Type::INT4),
        (&catch_up.map(|one| one.snapshot.to_string()), Type::TEXT),
        (&catch_up.map(|one| one.seq), Type::INT8),
        (&baseline.map(|baseline| baseline.restored_seq), Type::INT8),
        (&catch_up.map(|one| one.restored_seq), Type::INT8),
        (&from, Type::BYTEA),
        (&to_i64(tally.filtered), Type::INT8),
    ];
    let rows = store.query_under("move the checkpoint", lease, ADVANCE, &params).await?;
    let row = only_row(&rows)?;
    if !row.cell::<bool>(1)? {
        return Err(Error::fenced(format!(
            "position {position} is unknown to this database, which is another copy after a \
             restore or failover; reading restarts at the stored checkpoint"
        )));
    }
    if row.cell::<i64>(2)? == 0 {
        return Err(moved_back_error(consumer.as_str(), lease.partition(), &position));
    }
    if write.stores_partial && row.cell::<i64>(3)? == 0 {
        return Err(Error::corrupt(format!(
            "consumer {consumer} has no row in the table `wal_base`"
        ))
        .with_remedy("check whether Postrider's tables were changed by hand"));
    }
    Ok(())
}

/// Reads the position of each consumer of the log.
pub(crate) async fn read_positions(store: &Database) -> Result<Vec<(ConsumerName, WalPosition)>> {
    let rows = store.query("read the consumers' positions", POSITIONS, &[]).await?;
    let parse = |row: &Row| {
        let position = Position::from_bytes(row.cell(1)?)?;
        Ok((ConsumerName::new(row.cell::<&str>(0)?)?, WalPosition::decode(&position)?))
    };
    rows.iter().map(parse).collect()
}

/// Counts one consumer's pending rows in the cluster `system`.
async fn count(store: &Database, delivered: &DeliveryState, system: u64) -> Result<Row> {
    let baseline = delivered.baseline.as_ref();
    let snapshot = baseline.map(|baseline| baseline.snapshot.to_string());
    let seq = baseline.map_or(i64::MIN, |baseline| baseline.last_seq);
    let restored_seq = baseline.map_or(i64::MIN, |baseline| baseline.restored_seq);
    let xids = &delivered.complete_xids;
    let (blocks, partial) = match baseline {
        Some(baseline) if baseline.system == system => (xids.list_bitmaps(), delivered.partial),
        _ => (Vec::new(), None),
    };
    let numbers = to_column(&blocks, |(number, _)| to_i64(*number));
    let bitmaps = Vec::from_iter(blocks.into_iter().map(|(_, bitmap)| bitmap));
    let partial_xid = partial.map(|part| part.xid.to_string());
    let partial_seq = partial.map(|part| part.seq);
    let snapshots = to_column(&delivered.partial_catch_ups, |one| one.snapshot.to_string());
    let seqs = to_column(&delivered.partial_catch_ups, |one| one.seq);
    let restored_seqs = to_column(&delivered.partial_catch_ups, |one| one.restored_seq);
    let params: [Param<'_>; 11] = [
        (&snapshot, Type::TEXT),
        (&seq, Type::INT8),
        (&numbers, Type::INT8_ARRAY),
        (&bitmaps, Type::BYTEA_ARRAY),
        (&partial_xid, Type::TEXT),
        (&partial_seq, Type::INT8),
        (&snapshots, Type::TEXT_ARRAY),
        (&seqs, Type::INT8_ARRAY),
        (&restored_seqs, Type::INT8_ARRAY),
        (&restored_seq, Type::INT8),
        (&COUNTED, Type::INT8),
    ];
    let rows = store.query_events("count pending events", PENDING, &params).await?;
    let row = rows.into_iter().next();
    row.ok_or_else(|| Error::corrupt("the count of pending events returned no row"))
}

/// Reads the progress of each consumer of the log, with its pending events.
pub(crate) async fn read_progress(store: &Database) -> Result<Vec<ConsumerProgress>> {
    let mut progress = Vec::new();
    for row in store.query_often("read the consumers' progress", READ_PROGRESS, &[]).await? {
        let system = row.cell::<i64>(DELIVERED_COLUMNS + 8)?.cast_unsigned();
        let pending = count(store, &read_delivered(&row)?, system).await?;
        progress.push(ConsumerProgress {
            pending: pending.cell::<i64>(0)?.unsigned_abs(),
            oldest_pending_at: pending.cell::<Option<i64>>(1)?.map(to_timestamp),
            ..parse_progress(&row, DELIVERED_COLUMNS)?
        });
    }
    Ok(progress)
}
