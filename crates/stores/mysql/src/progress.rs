//! Counts each consumer's pending events, in the feed and in the outbox.
//!
//! Invariant: the count writes nothing and reads one snapshot, so an event that is moving from the
//! outbox to the feed is counted once.

use std::collections::HashMap;

use postrider_core::ulid::Ulid;
use postrider_core::{Checkpoint, ConsumerProgress, Result, Timestamp};

use crate::connections::Session;
use crate::row::{Row, values};
use crate::state::{KEY_HASH, State, count_events, to_number};

/// Pending events are counted exactly up to this number. Above it, the count is extrapolated.
const EXACT_UP_TO: u64 = 100_000;

/// A number of events, and the time of the oldest.
type Pending = (u64, Option<Timestamp>);

pub(crate) fn read_checkpoint(row: &Row) -> Result<Checkpoint> {
    Ok(Checkpoint {
        position: row.read_position(0)?.into(),
        published: row.read_count(1)?,
        updated_at: row.read_time(2)?,
    })
}

pub(crate) async fn read_progress(mut session: Session<'_>) -> Result<Vec<ConsumerProgress>> {
    session.retire();
    session.run("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ").await?;
    session.begin().await?;
    let state = State::read(&mut session).await?;
    let unnumbered = count_in_outbox(&mut session, state.count_open()).await?;
    let sql = "SELECT position, published, updated_ms, consumer, partition_id, dropped, ended,
            (SELECT COUNT(*) FROM postrider_dead_letters d
            WHERE d.consumer = c.consumer AND d.partition_id = c.partition_id)
        FROM postrider_checkpoints c WHERE position IS NOT NULL ORDER BY consumer, partition_id";
    let mut all = Vec::new();
    for row in session.run(sql).await? {
        let partition = row.read_name(4)?;
        let number = to_number(&partition)?;
        let after = row.read_position(0)?;
        let ended = row.read_flag(6)?;
        let in_feed = if ended || after == state.head {
            Pending::default()
        } else {
            count_in_feed(&mut session, number, after, state.head).await?
        };
        let in_outbox = unnumbered.get(&u64::from(number)).copied().unwrap_or_default();
        all.push(ConsumerProgress {
            consumer: row.read_name(3)?,
            partition,
            checkpoint: read_checkpoint(&row)?,
            pending: in_feed.0.saturating_add(in_outbox.0),
            oldest_pending_at: in_feed.1.or(in_outbox.1),
            parked: row.read_count(7)?,
            dropped: row.read_count(5)?,
            ended,
        });
    }
    session.end("COMMIT").await?;
    Ok(all)
}

/// Estimates the count for the range `first..=newest`, given the exact `count` for `first..=last`.
fn extrapolate(count: u64, [first, last, newest]: [u64; 3]) -> u64 {
    count.saturating_mul(newest.saturating_sub(first) + 1) / (last.saturating_sub(first) + 1)
}

async fn count_in_feed(
    session: &mut Session<'_>,
    number: u32,
    after: Ulid,
    head: Ulid,
) -> Result<Pending> {
    let sql = format!(
        "SELECT n, oldest, newest, appended_ms FROM (
            SELECT COUNT(*) AS n, MIN(position) AS oldest, MAX(position) AS newest FROM (
                SELECT position FROM postrider_feed FORCE INDEX (by_partition)
                WHERE partition_number = ? AND position > ? ORDER BY position LIMIT {EXACT_UP_TO}) f
        ) t JOIN postrider_feed ON position = oldest"
    );
    let rows = session.query(&sql, values![number, after.to_bytes()]).await?;
    let Some(row) = rows.first() else { return Ok(Pending::default()) };
    let count = row.read_count(0)?;
    let span = [row.read_position(1)?, row.read_position(2)?, head].map(count_events);
    let count = if count < EXACT_UP_TO { count } else { extrapolate(count, span) };
    Ok((count, Some(row.read_time(3)?)))
}

/// Counts the events that are still in the outbox, by the `partition_number` that they will get in
/// the feed. `open` is the current number of partitions.
async fn count_in_outbox(session: &mut Session<'_>, open: u32) -> Result<HashMap<u64, Pending>> {
    let sql = format!(
        "SELECT part, COUNT(*), MIN(appended_ms), MIN(MIN(number)) OVER (),
            MAX(MAX(number)) OVER (), (SELECT MAX(number) FROM postrider_outbox)
        FROM (SELECT {open} + {KEY_HASH} % {open} AS part, number, appended_ms
            FROM postrider_outbox ORDER BY number LIMIT {EXACT_UP_TO}) o GROUP BY part"
    );
    let mut counts = HashMap::new();
    for row in session.run(&sql).await? {
        let span = [row.read_count(3)?, row.read_count(4)?, row.read_count(5)?];
        let pending = (extrapolate(row.read_count(1)?, span), Some(row.read_time(2)?));
        counts.insert(row.read_count(0)?, pending);
    }
    Ok(counts)
}
