//! Deletes expired documents, and events that every consumer has passed.
//!
//! Invariant: no event beyond the slowest consumer's checkpoint is deleted, and nothing is deleted
//! from a partition in which a consumer has no checkpoint. The newest event stays, because the next
//! event's `seq` and time are derived from it.

use async_trait::async_trait;
use postrider_core::{DeadLetterId, HeldLease, Pruned, Result, Retention, RetentionPolicy};
use rusqlite::{Connection, Transaction};

use crate::clock::to_ms;
use crate::leases::{copy, fence};
use crate::partitions::{self, Partition};
use crate::row_position::{RowPosition, read_head};
use crate::statements::prepare;
use crate::{SqliteStore, documents, positions};

/// Each known consumer's checkpoint in one partition. A consumer without a row has not started
/// there.
const CHECKPOINTS: &str = "SELECT n.consumer, c.position, ifnull(c.ended, 0)
    FROM (SELECT DISTINCT consumer FROM main.postrider_checkpoint) n
    LEFT JOIN main.postrider_checkpoint c ON c.consumer = n.consumer AND c.partition = ?1";

/// Implements [`Retention::find_holding_letter`].
fn find_holding_letter(tx: &Connection) -> Result<Option<DeadLetterId>> {
    let sql = "SELECT min(number) FROM main.postrider_dead_letter
        WHERE state = 'parked' AND substr(malformed, 1, 19) = '[letters.oversize] '";
    let number = prepare(tx, "read the dead letters", sql)?
        .read_row([], |row| row.get::<_, Option<i64>>(0))?;
    Ok(number.map(|number| DeadLetterId::new(number.unsigned_abs())))
}

/// Returns the `seq` that every consumer has passed in a partition, or `None` without consumers.
fn find_slowest(tx: &Connection, partition: &Partition) -> Result<Option<i64>> {
    let action = "find the slowest consumer";
    let rows = prepare(tx, action, CHECKPOINTS)?.read_all([partition.id().as_str()], |row| {
        Ok((row.get::<_, Option<Vec<u8>>>(1)?, row.get::<_, bool>(2)?))
    })?;
    let mut passed = Vec::new();
    for row in rows {
        passed.push(match row {
            (_, true) => i64::MAX,
            (Some(position), false) => positions::decode_stored_seq(tx, &position)?,
            (None, false) => 0,
        });
    }
    Ok(passed.into_iter().min())
}

/// Counts up to `most` of a partition's oldest events, up to the `seq` `to`. Also returns the
/// position of the last one counted.
fn count_oldest(
    tx: &Connection,
    partition: &Partition,
    to: i64,
    most: i64,
) -> Result<(i64, RowPosition)> {
    let sql = "SELECT count(*), ifnull(max(at_ms), 0), ifnull(max(seq), 0) FROM (
            SELECT at_ms, seq FROM main.postrider_outbox
            WHERE partition = ?1 AND seq <= ?2 ORDER BY seq LIMIT ?3)";
    prepare(tx, "find events to prune", sql)?.read_row((partition.number, to, most), |row| {
        Ok((row.get(0)?, RowPosition { at_ms: row.get(1)?, seq: row.get(2)? }))
    })
}

/// Deletes a partition's events up to `last`, and makes `last` its horizon. `last` must have been
/// found under the same write lock.
fn delete_events(tx: &Transaction<'_>, partition: &Partition, last: RowPosition) -> Result<()> {
    let action = "prune the outbox";
    let sql = "DELETE FROM main.postrider_outbox WHERE partition = ?1 AND seq <= ?2";
    prepare(tx, action, sql)?.execute((partition.number, last.seq))?;
    let sql =
        "UPDATE main.postrider_partition SET horizon_ms = ?2, horizon_seq = ?3 WHERE number = ?1";
    prepare(tx, action, sql)?.execute((partition.number, last.at_ms, last.seq))?;
    Ok(())
}

pub(crate) fn prune(tx: &Transaction<'_>, policy: &RetentionPolicy, now_ms: i64) -> Result<Pruned> {
    let mut pruned = Pruned::default();
    let newest = read_head(tx)?.unwrap_or_default();
    // An event may be pruned if it is older than `keep` and is not the newest.
    let old = positions::find_last_before(tx, now_ms.saturating_sub(to_ms(policy.keep)) + 1)?;
    let old = if find_holding_letter(tx)?.is_some() { 0 } else { old.min(newest.seq - 1) };
    let mut left = i64::from(policy.batch.max(1));
    for partition in partitions::list_all(tx)? {
        let Some(passed) = find_slowest(tx, &partition)? else { break };
        let (mut count, mut last) = count_oldest(tx, &partition, old.min(passed), left + 1)?;
        if count > left {
            pruned.more = true;
            (count, last) = count_oldest(tx, &partition, old.min(passed), left)?;
        }
        if count > 0 && !policy.dry_run {
            delete_events(tx, &partition, last)?;
        }
        left -= count;
        pruned.events += count.unsigned_abs();
    }
    let horizons = partitions::list_all(tx)?.into_iter().map(|partition| partition.horizon);
    let lowest = horizons.filter(|horizon| *horizon != RowPosition::default()).min();
    pruned.horizon = lowest.map(RowPosition::to_position);
    Ok(pruned)
}

#[async_trait]
impl Retention for SqliteStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        let lease = lease.map(copy);
        let policy = *policy;
        let now_ms = self.inner.clock.wall_ms();
        self.write_tx(move |tx| {
            if let Some(lease) = &lease {
                fence(tx, lease)?;
            }
            let mut pruned = prune(tx, &policy, now_ms)?;
            if !policy.dry_run {
                let batch = policy.batch.max(1);
                pruned.more |= documents::remove_expired(tx, batch, now_ms)? >= batch as usize;
            }
            Ok(pruned)
        })
        .await
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        self.read_tx(|tx| find_holding_letter(tx)).await
    }
}
