//! Stores each consumer's checkpoints and totals, and counts its pending events.
//!
//! Invariant: a checkpoint never moves back, names a position that this database knows, and moves
//! in the statement that checks its lease. Also, published + filtered + parked + dropped + pending
//! = appended.

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{moved_back_error, still_active_error, to_i64, to_timestamp};
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, Error, GroupName, HeldLease,
    PartitionId, Position, Result, Successor, Tally,
};
use postrider_postgres_session::{Frequency, Param, ReadCell, only_row, to_column};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::leases::fence;
use crate::positions::FeedPosition;

const READ: &str = "SELECT position, published,
        (extract(epoch FROM updated_at) * 1000)::bigint
    FROM {schema}.checkpoint
    WHERE outbox = {outbox_text} AND consumer = $1 AND partition = $2 AND position IS NOT NULL";

/// Moves a checkpoint. Locks the lease's row against a take-over, and then compares the checkpoint
/// under its own row lock.
///
/// A position whose tick does not exist is refused. It was read before this database was restored
/// from an older copy, so as a checkpoint it could skip events that were appended since.
const ADVANCE: &str = concat!(
    "WITH ",
    fence!(),
    ", place AS MATERIALIZED (
        SELECT $9 OR EXISTS (SELECT FROM {schema}.{outbox_tick} AS t WHERE t.stamp = $8) AS known),
    moved AS (
        INSERT INTO {schema}.checkpoint AS c
            (outbox, consumer, partition, position, published, lease_group, filtered)
        SELECT {outbox_text}, $5, $2, $6, $7, $1, $10
        FROM fence CROSS JOIN place WHERE place.known
        ON CONFLICT (outbox, consumer, partition) DO UPDATE SET position = excluded.position,
            published = c.published + CASE WHEN c.position IS NOT DISTINCT FROM excluded.position
                THEN 0 ELSE excluded.published END,
            filtered = c.filtered + CASE WHEN c.position = excluded.position
                THEN 0 ELSE excluded.filtered END,
            lease_group = excluded.lease_group, updated_at = clock_timestamp()
        WHERE c.position IS NULL OR c.position <= excluded.position
        RETURNING 1)
    SELECT (SELECT count(*) FROM fence), (SELECT known FROM place), (SELECT count(*) FROM moved)"
);

/// Marks a partition as finished and starts its successors. Locks the lease's row against a
/// take-over.
///
/// Each dead letter moves to the successor that has its key, because no relay leases the old
/// partition any more, and the key's later events must wait behind the letter. A letter without a
/// readable key moves to the first successor.
const FINISH: &str = concat!(
    "WITH ",
    fence!(),
    ", successor AS (
        SELECT * FROM unnest($6::text[], $7::bytea[], $8::integer[], $9::integer[])
            WITH ORDINALITY AS h (partition, position, index, count, place)),
    begun AS (
        INSERT INTO {schema}.checkpoint AS c (outbox, consumer, partition, position)
        SELECT {outbox_text}, $5, successor.partition, successor.position
        FROM fence CROSS JOIN successor
        ON CONFLICT (outbox, consumer, partition) DO UPDATE SET position = excluded.position
        WHERE c.position IS NULL),
    ended AS (
        INSERT INTO {schema}.checkpoint AS c (outbox, consumer, partition, ended)
        SELECT {outbox_text}, $5, $2, true FROM fence
        ON CONFLICT (outbox, consumer, partition) DO UPDATE SET ended = true,
            updated_at = clock_timestamp()
        WHERE NOT c.ended),
    handed_on AS (
        UPDATE {schema}.dead_letter AS d SET partition = successor.partition FROM fence, successor
        WHERE d.outbox = {outbox_text} AND d.consumer = $5 AND d.partition = $2
            AND CASE WHEN d.key IS NULL THEN successor.place = 1
                ELSE {schema}.partition_of(d.key, successor.count) = successor.index END)
    SELECT count(*) FROM fence"
);

/// Locks nothing.
const FILTERED: &str = "SELECT consumer, sum(filtered)::bigint FROM {schema}.checkpoint
    WHERE outbox = {outbox_text} AND filtered > 0 GROUP BY 1";

/// Expands to the eight columns of the checkpoint `c` that `parse_progress` reads.
#[macro_export]
macro_rules! __progress_columns {
    () => {
        "c.consumer, c.partition, c.position, c.published, c.dropped, c.ended,
        (extract(epoch FROM c.updated_at) * 1000)::bigint,
        (SELECT count(*) FROM {schema}.dead_letter AS d WHERE d.outbox = c.outbox
            AND d.consumer = c.consumer AND d.partition = c.partition)"
    };
}
pub use __progress_columns as progress_columns;

/// Reads each consumer's progress in each partition of the feed. It also returns the last tick
/// whose records are all at or before the checkpoint. If that tick was pruned, it returns the
/// oldest remaining tick. `last_stamp` is the last tick of the partition's generation, or NULL if
/// that generation is the newest.
const READ_PROGRESS: &str = concat!(
    "SELECT ",
    progress_columns!(),
    ", coalesce(b.stamp, o.stamp), coalesce(b.seq_lo, o.seq_lo),
        (SELECT t.stamp FROM {schema}.generation AS g
            JOIN {schema}.generation AS n ON n.outbox = g.outbox AND n.number = g.number + 1
            CROSS JOIN LATERAL (SELECT t.stamp FROM {schema}.{outbox_tick} AS t
                WHERE t.stamp >= n.after_stamp ORDER BY t.stamp LIMIT 1) AS t
            WHERE g.outbox = c.outbox
                AND g.partitions::text = substring(c.partition FROM '/([0-9]+)$')) AS last_stamp
    FROM {schema}.checkpoint AS c
    CROSS JOIN LATERAL (SELECT ('x' || encode(substring(c.position FOR 8), 'hex'))::bit(64)::bigint
            AS stamp, ('x' || encode(substring(c.position FROM 9), 'hex'))::bit(64)::bigint AS seq)
        AS p
    CROSS JOIN (SELECT stamp, seq_lo FROM {schema}.{outbox_tick} ORDER BY stamp LIMIT 1) AS o
    LEFT JOIN LATERAL (SELECT t.stamp, t.seq_lo FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp < p.stamp OR t.stamp = p.stamp AND p.seq <> 0 AND p.seq >= t.seq_hi
        ORDER BY t.stamp DESC LIMIT 1) AS b ON true
    WHERE c.outbox = {outbox_text} AND c.position IS NOT NULL AND c.partition <> 'wal'
    ORDER BY c.consumer, c.partition"
);

/// Counts the pending events after each [`ResumePoint`]. `$1` is the lowest `seq_lo` of their
/// ticks: the sequence's value just before a tick took its snapshot. One pass reads the rows above
/// `$1`, and the late rows below it, whose transactions were still open at one of those ticks.
///
/// A consumer has passed a row if the snapshot of its last complete tick sees the row, or if the
/// row is at or below that tick's `floor`, the sequence number up to which an anchor has marked all
/// rows as committed. If its checkpoint lies inside a tick, it has also passed that tick's rows up
/// to the checkpoint's `seq`. Rows that are in no tick yet count for the newest generation.
///
/// The statement is shaped for the planner. Both scans have an `ORDER BY` and a `LIMIT` that the
/// planner can't evaluate, so it uses the indexes even with missing or old statistics. Late rows
/// are looked up by `(xid, seq)`, which only one index has, and not at all for a tick whose `floor`
/// is its end. `hashed` hashes a key once for each number of partitions, not once for each
/// checkpoint.
///
/// Only the first `$8` rows are counted exactly. The rest is estimated from the sequence numbers
/// and shared equally among the partitions, because counting a backlog of millions would time out.
const PENDING: &str = "WITH standing AS MATERIALIZED (
        SELECT s.*, b.snap AS before_snap, b.seq_hi AS before_hi, b.floor AS before_floor,
            b.seq_lo AS before_lo, b.own AS before_own,
            w.snap AS within_snap, w.seq_hi AS within_hi, w.floor AS within_floor,
            e.snap AS last_snap, e.seq_hi AS last_hi, e.floor AS last_floor
        FROM unnest($2::integer[], $3::integer[], $4::bigint[], $5::bigint[], $6::bigint[],
                $7::bigint[]) WITH ORDINALITY
            AS s (index, count, before_stamp, stamp, seq, last_stamp, place)
        JOIN {schema}.{outbox_tick} AS b ON b.stamp = s.before_stamp
        LEFT JOIN {schema}.{outbox_tick} AS w ON w.stamp = s.stamp AND w.stamp > b.stamp
        LEFT JOIN {schema}.{outbox_tick} AS e ON e.stamp = s.last_stamp),
    newer AS MATERIALIZED (
        SELECT o.xid, o.seq, o.created_at, o.key FROM {schema}.{outbox} AS o
        WHERE o.seq > $1 ORDER BY o.seq LIMIT (SELECT $8)),
    uncounted AS MATERIALIZED (
        SELECT max(n.seq) AS after,
            (SELECT o.seq FROM {schema}.{outbox} AS o ORDER BY o.seq DESC LIMIT 1) AS up_to
        FROM newer AS n HAVING count(*) >= $8),
    beyond AS (
        SELECT * FROM newer
        UNION ALL
        SELECT late.xid, late.seq, late.created_at, late.key
        FROM (SELECT e.x, min(s.before_floor) AS floor FROM standing AS s
            CROSS JOIN LATERAL (
                SELECT pg_snapshot_xip(s.before_snap) AS x
                UNION ALL
                SELECT x::text::xid8 FROM generate_series(
                    pg_snapshot_xmax(s.before_snap)::text::bigint,
                    s.before_own::text::bigint - 1) AS x) AS e
            WHERE s.before_floor < s.before_hi GROUP BY e.x) AS open
        CROSS JOIN LATERAL (
            SELECT o.xid, o.seq, o.created_at, o.key FROM {schema}.{outbox} AS o
            WHERE (o.xid, o.seq) > (open.x, open.floor) AND (o.xid, o.seq) <= (open.x, $1)
            ORDER BY o.xid, o.seq LIMIT (SELECT 9223372036854775807)) AS late),
    hashed AS MATERIALIZED (SELECT b.xid, b.seq, b.created_at, counts.count,
            {schema}.partition_of(b.key, counts.count) AS index
        FROM beyond AS b CROSS JOIN (SELECT DISTINCT count FROM standing) AS counts)
    SELECT s.place, count(h.seq) + s.rest,
        (extract(epoch FROM coalesce(min(h.created_at), CASE WHEN s.rest > 0 THEN
            (SELECT o.created_at FROM {schema}.{outbox} AS o WHERE o.seq > s.before_lo
                ORDER BY o.seq LIMIT 1) END)) * 1000000)::bigint / 1000
    FROM (SELECT s.*, coalesce((SELECT greatest(0, least(u.up_to, s.last_hi)
                - greatest(u.after, s.before_lo)) / s.count FROM uncounted AS u), 0) AS rest
            FROM standing AS s) AS s
        LEFT JOIN hashed AS h ON s.count = h.count AND s.index = h.index
        AND NOT (h.seq <= s.before_floor
            OR h.seq <= s.before_hi AND pg_visible_in_snapshot(h.xid, s.before_snap))
        AND NOT (s.within_snap IS NOT NULL AND h.seq <= s.seq AND (h.seq <= s.within_floor
            OR h.seq <= s.within_hi AND pg_visible_in_snapshot(h.xid, s.within_snap)))
        AND (s.last_snap IS NULL OR h.seq <= s.last_floor
            OR h.seq <= s.last_hi AND pg_visible_in_snapshot(h.xid, s.last_snap))
    GROUP BY s.place, s.rest, s.before_lo";

/// How many pending events are counted exactly; the rest is estimated. Counting this many takes the
/// server about half a second.
pub const COUNTED: i64 = 100_000;

/// Deletes a consumer's checkpoints, dead letters, rate reservations and rows in the `wal_*`
/// tables. Deletes nothing if a relay outside the group `$2` still holds a lease under which one of
/// those checkpoints was written. Locks the rows of those leases, so that none is acquired or
/// renewed meanwhile. If a relay writes later, it starts a new checkpoint, as for a new consumer.
const REMOVE: &str = "WITH advanced AS MATERIALIZED (
        SELECT l.partition, NOT l.released AND l.expires_at > clock_timestamp() AS runs
        FROM {schema}.checkpoint AS c
        JOIN {schema}.lease AS l ON l.outbox = c.outbox AND l.group_name = c.lease_group
            AND l.partition = c.partition
        WHERE c.outbox = {outbox_text} AND c.consumer = $1 AND l.group_name <> $2
        FOR UPDATE OF l),
    at_work AS MATERIALIZED (SELECT min(partition) AS partition FROM advanced WHERE runs),
    forgotten AS (
        DELETE FROM {schema}.checkpoint AS c USING at_work
        WHERE c.outbox = {outbox_text} AND c.consumer = $1 AND at_work.partition IS NULL
        RETURNING 1),
    dropped AS (
        DELETE FROM {schema}.dead_letter AS d USING at_work
        WHERE d.outbox = {outbox_text} AND d.consumer = $1 AND at_work.partition IS NULL
        RETURNING 1){further_deletes}
    SELECT at_work.partition,
        (SELECT count(*) FROM forgotten) + (SELECT count(*) FROM dropped)
    FROM at_work";

/// The tables in which the reader of the log keeps more of a consumer's checkpoint.
const LOG_TABLES: [&str; 4] = ["wal_base", "wal_after", "wal_recovery", "wal_seal"];

/// Reads the columns of `progress_columns!`, starting at column `first`. The caller must count the
/// pending events.
pub fn parse_progress(row: &Row, first: usize) -> Result<ConsumerProgress> {
    Ok(ConsumerProgress {
        consumer: ConsumerName::new(row.cell::<&str>(first)?)?,
        partition: PartitionId::new(row.cell::<&str>(first + 1)?)?,
        checkpoint: Checkpoint {
            position: Position::from_bytes(row.cell(first + 2)?)?,
            published: row.cell::<i64>(first + 3)?.unsigned_abs(),
            updated_at: to_timestamp(row.cell(first + 6)?),
        },
        pending: 0,
        oldest_pending_at: None,
        parked: row.cell::<i64>(first + 7)?.unsigned_abs(),
        dropped: row.cell::<i64>(first + 4)?.unsigned_abs(),
        ended: row.cell(first + 5)?,
    })
}

/// A consumer's checkpoint in a partition that it has not finished. It also has two ticks from
/// [`READ_PROGRESS`]: the last that the consumer has read completely, and the partition's last.
struct ResumePoint {
    /// Which row of [`READ_PROGRESS`] this is.
    row_index: usize,
    index: i32,
    count: i32,
    position: FeedPosition,
    before_stamp: i64,
    before_lo: i64,
    last_stamp: Option<i64>,
}

fn list_resume_points(rows: &[Row], consumers: &[ConsumerProgress]) -> Result<Vec<ResumePoint>> {
    let mut points = Vec::new();
    for (row_index, (row, progress)) in rows.iter().zip(consumers).enumerate() {
        let numbers = if progress.ended { None } else { progress.partition.to_numbers() };
        let Some((index, count)) = numbers else { continue };
        points.push(ResumePoint {
            row_index,
            index: i32::try_from(index).unwrap_or(i32::MAX),
            count: i32::try_from(count).unwrap_or(i32::MAX),
            position: FeedPosition::decode(&progress.checkpoint.position)?,
            before_stamp: row.cell(8)?,
            before_lo: row.cell(9)?,
            last_stamp: row.cell(10)?,
        });
    }
    Ok(points)
}

#[async_trait]
impl Checkpoints for PostgresStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        let params: [Param<'_>; 2] =
            [(&consumer.as_str(), Type::TEXT), (&partition.as_str(), Type::TEXT)];
        let rows = self.query("read the checkpoint", READ, &params).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(Checkpoint {
            position: Position::from_bytes(row.cell(0)?)?,
            published: row.cell::<i64>(1)?.unsigned_abs(),
            updated_at: to_timestamp(row.cell(2)?),
        }))
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let position = FeedPosition::decode(to)?;
        let params: [Param<'_>; 6] = [
            (&consumer.as_str(), Type::TEXT),
            (&to.as_bytes(), Type::BYTEA),
            (&to_i64(tally.published), Type::INT8),
            (&position.stamp, Type::INT8),
            (&to.to_ulid()?.is_plain_time(), Type::BOOL),
            (&to_i64(tally.filtered), Type::INT8),
        ];
        let action = "move the checkpoint";
        let rows = self.query_under_with(action, lease, ADVANCE, &params, Frequency::Often).await?;
        if !only_row(&rows)?.cell::<bool>(1)? {
            return Err(Error::fenced(format!(
                "position {to} is unknown to this database, which was restored from an older \
                 copy; reading restarts at the stored checkpoint"
            )));
        }
        if only_row(&rows)?.cell::<i64>(2)? == 0 {
            return Err(moved_back_error(consumer.as_str(), lease.partition(), to));
        }
        Ok(())
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        self.write_round(consumer, advances).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let rows = self.query("count the filtered events", FILTERED, &[]).await?;
        let read = |row: &Row| {
            Ok((ConsumerName::new(row.cell::<&str>(0)?)?, row.cell::<i64>(1)?.unsigned_abs()))
        };
        rows.iter().map(read).collect()
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        let mut indexes = Vec::<Option<i32>>::new();
        let mut counts = Vec::<Option<i32>>::new();
        for successor in successors {
            successor.from.to_ulid()?;
            let numbers = successor.partition.to_numbers();
            indexes.push(numbers.and_then(|(index, _)| i32::try_from(index).ok()));
            counts.push(numbers.and_then(|(_, count)| i32::try_from(count).ok()));
        }
        let params: [Param<'_>; 5] = [
            (&consumer.as_str(), Type::TEXT),
            (&to_column(successors, |next| next.partition.as_str()), Type::TEXT_ARRAY),
            (&to_column(successors, |next| next.from.as_bytes()), Type::BYTEA_ARRAY),
            (&indexes, Type::INT4_ARRAY),
            (&counts, Type::INT4_ARRAY),
        ];
        self.query_under("finish the partition", lease, FINISH, &params).await.map(drop)
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let rows = self.query("read the consumers' progress", READ_PROGRESS, &[]).await?;
        let mut consumers =
            rows.iter().map(|row| parse_progress(row, 0)).collect::<Result<Vec<_>>>()?;
        let points = list_resume_points(&rows, &consumers)?;
        if let Some(lowest) = points.iter().map(|point| point.before_lo).min() {
            // This is a separate statement, because the planner needs the value of `lowest` to
            // choose a good plan.
            let params: [Param<'_>; 8] = [
                (&lowest, Type::INT8),
                (&to_column(&points, |point| point.index), Type::INT4_ARRAY),
                (&to_column(&points, |point| point.count), Type::INT4_ARRAY),
                (&to_column(&points, |point| point.before_stamp), Type::INT8_ARRAY),
                (&to_column(&points, |point| point.position.stamp), Type::INT8_ARRAY),
                (&to_column(&points, |point| point.position.seq), Type::INT8_ARRAY),
                (&to_column(&points, |point| point.last_stamp), Type::INT8_ARRAY),
                (&COUNTED, Type::INT8),
            ];
            for row in self.query_events("count pending events", PENDING, &params).await? {
                let ordinal = usize::try_from(row.cell::<i64>(0)?).unwrap_or(0);
                let Some(point) = points.get(ordinal.wrapping_sub(1)) else { continue };
                consumers[point.row_index].pending = row.cell::<i64>(1)?.unsigned_abs();
                consumers[point.row_index].oldest_pending_at =
                    row.cell::<Option<i64>>(2)?.map(to_timestamp);
            }
        }
        Ok(consumers)
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let idle = idle.map_or("", GroupName::as_str);
        let params: [Param<'_>; 2] = [(&consumer.as_str(), Type::TEXT), (&idle, Type::TEXT)];
        let mut tables = vec!["sink_rate"];
        if self.has_all_features().await? {
            tables.extend(LOG_TABLES);
        }
        let condition =
            "t.outbox = {outbox_text} AND t.consumer = $1 AND at_work.partition IS NULL";
        let deletes = tables.iter().map(|table| {
            format!(
                ", from_{table} AS (
                DELETE FROM {{schema}}.{table} AS t USING at_work WHERE {condition})"
            )
        });
        let sql = REMOVE.replace("{further_deletes}", &String::from_iter(deletes));
        let rows = self.query("remove the consumer", &sql, &params).await?;
        if let Some(partition) = only_row(&rows)?.cell::<Option<&str>>(0)? {
            return Err(still_active_error(consumer.as_str(), partition));
        }
        Ok(only_row(&rows)?.cell::<i64>(1)? > 0)
    }
}
