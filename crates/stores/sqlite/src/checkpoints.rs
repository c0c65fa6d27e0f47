//! Stores each consumer's checkpoints and totals, and counts its pending events.
//!
//! Invariant: a checkpoint never moves back, and moves in the IMMEDIATE transaction that has
//! checked its lease. Also, published + filtered + parked + dropped + pending = appended.

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{
    find_successor, moved_back_error, still_active_error, to_i64, to_timestamp,
};
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, GroupName, HeldLease, Key,
    PartitionId, Position, Result, Successor, Tally,
};
use rusqlite::{Connection, Transaction};

use crate::error::map_error;
use crate::leases::{find_lease, is_newest};
use crate::statements::prepare;
use crate::{SqliteStore, partitions, positions};

/// Adds to a consumer's totals, whether it has a position yet or not.
pub(crate) fn count(
    tx: &Connection,
    consumer: &str,
    partition: &str,
    published: u64,
    dropped: u64,
    now_ms: i64,
) -> Result<()> {
    let sql = "INSERT INTO main.postrider_checkpoint
            (consumer, partition, published, dropped, updated_ms)
        VALUES (?1, ?2, ?3, ?4, ?5)
        ON CONFLICT (consumer, partition) DO UPDATE SET
            published = published + excluded.published, dropped = dropped + excluded.dropped";
    prepare(tx, "update the consumer's counters", sql)?
        .execute((consumer, partition, to_i64(published), to_i64(dropped), now_ms))
        .map(drop)
}

fn find(tx: &Connection, consumer: &str, partition: &str) -> Result<Option<Checkpoint>> {
    let sql = "SELECT position, published, updated_ms FROM main.postrider_checkpoint
        WHERE consumer = ?1 AND partition = ?2";
    let found: Option<(Option<Vec<u8>>, i64, i64)> = prepare(tx, "read the checkpoint", sql)?
        .find_row((consumer, partition), |row| row.try_into())?;
    let Some((Some(position), published, updated_ms)) = found else { return Ok(None) };
    Ok(Some(Checkpoint {
        position: Position::from_bytes(&position)?,
        published: published.unsigned_abs(),
        updated_at: to_timestamp(updated_ms),
    }))
}

/// Moves a checkpoint, unless it would move back. It runs under the write lock that has checked the
/// lease, so neither can change in between.
const ADVANCE: &str = "INSERT INTO main.postrider_checkpoint
        (consumer, partition, position, published, lease_group, updated_ms, filtered)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)
    ON CONFLICT (consumer, partition) DO UPDATE SET position = excluded.position,
        published = published + iif(position IS excluded.position, 0, excluded.published),
        filtered = filtered + iif(position IS excluded.position, 0, excluded.filtered),
        lease_group = excluded.lease_group, updated_ms = excluded.updated_ms
    WHERE position IS NULL OR position <= excluded.position";

/// Runs [`ADVANCE`]. Returns false if the checkpoint would move back.
fn try_advance(
    tx: &Transaction<'_>,
    lease: &HeldLease,
    consumer: &ConsumerName,
    to: &Position,
    tally: Tally,
    now_ms: i64,
) -> Result<bool> {
    let moved = prepare(tx, "move the checkpoint", ADVANCE)?.execute((
        consumer.as_str(),
        lease.partition().as_str(),
        to.as_bytes(),
        to_i64(tally.published),
        lease.group().as_str(),
        now_ms,
        to_i64(tally.filtered),
    ))?;
    Ok(moved > 0)
}

fn finish(
    tx: &Transaction<'_>,
    lease: &HeldLease,
    consumer: &str,
    successors: &[Successor],
    now_ms: i64,
) -> Result<()> {
    let action = "finish the partition";
    let partition = lease.partition().as_str();
    for successor in successors {
        successor.from.to_ulid()?;
        tx.execute(
            "INSERT INTO main.postrider_checkpoint (consumer, partition, position, updated_ms)
             VALUES (?1, ?2, ?3, ?4)
             ON CONFLICT (consumer, partition) DO UPDATE SET position = excluded.position
             WHERE position IS NULL",
            (consumer, successor.partition.as_str(), successor.from.as_bytes(), now_ms),
        )
        .map_err(map_error(action))?;
    }
    tx.execute(
        "INSERT INTO main.postrider_checkpoint (consumer, partition, ended, updated_ms)
         VALUES (?1, ?2, 1, ?3)
         ON CONFLICT (consumer, partition) DO UPDATE SET ended = 1, updated_ms = excluded.updated_ms
         WHERE ended = 0",
        (consumer, partition, now_ms),
    )
    .map_err(map_error(action))?;
    let sql = "SELECT DISTINCT key FROM main.postrider_dead_letter
               WHERE consumer = ?1 AND partition = ?2";
    // `None` is an unreadable key.
    let keys: Vec<Option<String>> = prepare(tx, "read the dead letters' keys", sql)?
        .read_all((consumer, partition), |row| row.get(0))?;
    for key in keys {
        let key = key.map(Key::new).transpose()?;
        let Some(target) = find_successor(successors, key.as_ref()) else { continue };
        let sql = "UPDATE main.postrider_dead_letter SET partition = ?4
            WHERE consumer = ?1 AND partition = ?2 AND key IS ?3";
        let key = key.as_ref().map(Key::as_str);
        let values = (consumer, partition, key, target.partition.as_str());
        prepare(tx, "move the dead letters to the new partitions", sql)?.execute(values)?;
    }
    Ok(())
}

/// A row of [`CHECKPOINTS`].
type CheckpointRow = (String, String, Vec<u8>, i64, i64, bool, i64, i64);

const CHECKPOINTS: &str = "SELECT c.consumer, c.partition, c.position, c.published, c.dropped,
        c.ended, c.updated_ms,
        (SELECT count(*) FROM main.postrider_dead_letter d
         WHERE d.consumer = c.consumer AND d.partition = c.partition)
    FROM main.postrider_checkpoint c WHERE c.position IS NOT NULL ORDER BY c.consumer, c.partition";

fn compute_progress(tx: &Connection, row: CheckpointRow) -> Result<ConsumerProgress> {
    let (consumer, partition, position, published, dropped, ended, updated_ms, parked) = row;
    let action = "count the pending events";
    let id = PartitionId::new(partition)?;
    let mut pending = 0i64;
    let mut oldest_ms = None;
    if !ended {
        let partition = partitions::find(tx, &id)?;
        let after = positions::decode_stored_seq(tx, &position)?;
        let sql = "SELECT count(*), (SELECT at_ms FROM main.postrider_outbox
                WHERE partition = ?1 AND seq > ?2 ORDER BY seq LIMIT 1)
            FROM main.postrider_outbox WHERE partition = ?1 AND seq > ?2";
        (pending, oldest_ms) = prepare(tx, action, sql)?
            .read_row((partition.number, after), |row| Ok((row.get(0)?, row.get(1)?)))?;
    }
    Ok(ConsumerProgress {
        consumer: ConsumerName::new(consumer)?,
        partition: id,
        checkpoint: Checkpoint {
            position: Position::from_bytes(&position)?,
            published: published.unsigned_abs(),
            updated_at: to_timestamp(updated_ms),
        },
        pending: pending.unsigned_abs(),
        oldest_pending_at: oldest_ms.map(to_timestamp),
        parked: parked.unsigned_abs(),
        dropped: dropped.unsigned_abs(),
        ended,
    })
}

#[async_trait]
impl Checkpoints for SqliteStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        let consumer = consumer.clone();
        let partition = partition.clone();
        self.read_tx(move |tx| find(tx, consumer.as_str(), partition.as_str())).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        to.to_ulid()?;
        let consumer = consumer.clone();
        let to = to.clone();
        self.write_fenced(lease, move |tx, lease, now_ms| {
            if !try_advance(tx, lease, &consumer, &to, tally, now_ms)? {
                return Err(moved_back_error(consumer.as_str(), lease.partition(), &to));
            }
            Ok(())
        })
        .await
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        let consumer = consumer.clone();
        let advances = advances.to_vec();
        let now_ms = self.inner.clock.wall_ms();
        self.write_tx(move |tx| {
            let mut moved = Vec::new();
            for Advance { lease, to, tally } in &advances {
                to.to_ulid()?;
                if is_newest(tx, lease)? && try_advance(tx, lease, &consumer, to, *tally, now_ms)? {
                    moved.push(lease.partition().clone());
                }
            }
            Ok(moved)
        })
        .await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.read_tx(|tx| {
            let sql = "SELECT consumer, sum(filtered) FROM main.postrider_checkpoint
                WHERE filtered > 0 GROUP BY consumer";
            let sums: Vec<(String, i64)> = prepare(tx, "count the filtered events", sql)?
                .read_all([], |row| row.try_into())?;
            sums.into_iter()
                .map(|(name, sum)| Ok((ConsumerName::new(name)?, sum.unsigned_abs())))
                .collect()
        })
        .await
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        let consumer = consumer.clone();
        let successors = successors.to_vec();
        self.write_fenced(lease, move |tx, lease, now_ms| {
            finish(tx, lease, consumer.as_str(), &successors, now_ms)
        })
        .await
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        self.read_tx(|tx| {
            let rows = prepare(tx, "read the consumers' progress", CHECKPOINTS)?
                .read_all([], |row| row.try_into())?;
            rows.into_iter().map(|row| compute_progress(tx, row)).collect()
        })
        .await
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let consumer = consumer.clone();
        let clock = self.inner.clock.clone();
        let idle = idle.map(GroupName::to_string).unwrap_or_default();
        self.write_tx(move |tx| remove(tx, consumer.as_str(), &idle, &clock.lease_time())).await
    }
}

fn remove(
    tx: &Transaction<'_>,
    consumer: &str,
    idle: &str,
    time: &crate::clock::LeaseTime,
) -> Result<bool> {
    let action = "remove the consumer";
    let sql = "SELECT lease_group, partition FROM main.postrider_checkpoint
        WHERE consumer = ?1 AND lease_group <> ?2";
    let advanced: Vec<(String, String)> = prepare(tx, action, sql)?
        .read_all([consumer, idle], |row| Ok((row.get(0)?, row.get(1)?)))?;
    for (group, partition) in advanced {
        if find_lease(tx, &group, &partition, time)?.is_some_and(|lease| !lease.remaining.is_zero())
        {
            return Err(still_active_error(consumer, &partition));
        }
    }
    let sql = "DELETE FROM main.postrider_rate WHERE consumer = ?1";
    tx.execute(sql, [consumer]).map_err(map_error(action))?;
    let mut deleted = 0;
    for sql in [
        "DELETE FROM main.postrider_checkpoint WHERE consumer = ?1",
        "DELETE FROM main.postrider_dead_letter WHERE consumer = ?1",
    ] {
        deleted += tx.execute(sql, [consumer]).map_err(map_error(action))?;
    }
    Ok(deleted > 0)
}
