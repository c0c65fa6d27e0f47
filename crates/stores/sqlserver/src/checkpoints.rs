//! Stores checkpoints, with the totals that prove that no event was lost.
//!
//! Invariant: a checkpoint never moves back, and moves only in a transaction that locks the lease's
//! row. Also, published + filtered + parked + dropped + pending = appended.

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{
    LeaseKey, moved_back_error, still_active_error, to_i64, to_timestamp, unknown_partition_error,
};
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, GroupName, HeldLease,
    PartitionId, Position, Result, Successor, Tally,
};
use serde::Serialize;
use tiberius::Row;

use crate::connections::{Param, Purpose};
use crate::names::check_no_trailing_space;
use crate::row::{get_number, get_optional_number, get_optional_text, get_position, get_text};
use crate::{SqlServerStore, sql, take_last_row};

/// A successor as `checkpoint_finish.sql` reads it.
#[derive(Serialize)]
struct SuccessorRow<'a> {
    n: usize,
    p: &'a str,
    i: u32,
    c: u32,
}

/// A move of a checkpoint as `checkpoint_round.sql` reads it.
#[derive(Serialize)]
struct MoveRow<'a> {
    place: usize,
    partition: &'a str,
    epoch: i64,
    published: i64,
    filtered: i64,
}

fn decode_progress(row: &Row) -> Result<ConsumerProgress> {
    let count = |at, what| -> Result<u64> {
        Ok(get_optional_number(row, at, what)?.unwrap_or(0).unsigned_abs())
    };
    Ok(ConsumerProgress {
        consumer: ConsumerName::new(get_text(row, 0, "consumer")?)?,
        partition: PartitionId::new(get_text(row, 1, "partition")?)?,
        checkpoint: Checkpoint {
            position: get_position(row, 2, "position")?,
            published: count(3, "published")?,
            updated_at: to_timestamp(get_number(row, 6, "updated_ms")?),
        },
        dropped: count(4, "dropped")?,
        ended: get_number(row, 5, "ended")? != 0,
        parked: count(7, "parked")?,
        pending: count(8, "pending")?,
        oldest_pending_at: get_optional_number(row, 9, "oldest_ms")?.map(to_timestamp),
    })
}

#[async_trait]
impl Checkpoints for SqlServerStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        check_no_trailing_space("consumer", consumer.as_str())?;
        let params: [Param<'_>; 2] = [&consumer.as_str(), &partition.as_str()];
        let rows = self.select("read the checkpoint", sql::CHECKPOINT_READ, &params).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(Checkpoint {
            position: get_position(row, 0, "position")?,
            published: get_number(row, 1, "published")?.unsigned_abs(),
            updated_at: to_timestamp(get_number(row, 2, "updated_ms")?),
        }))
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        to.to_ulid()?;
        check_no_trailing_space("consumer", consumer.as_str())?;
        let LeaseKey { group, partition, holder, epoch } = LeaseKey::from_lease(lease);
        let published = to_i64(tally.published);
        let params: [Param<'_>; 8] = [
            &group,
            &partition,
            &holder,
            &epoch,
            &consumer.as_str(),
            &to.as_bytes(),
            &published,
            &to_i64(tally.filtered),
        ];
        let action = "move the checkpoint";
        let sets = self.run_for(Purpose::Fenced, action, sql::CHECKPOINT_ADVANCE, &params).await?;
        if get_number(&take_last_row(action, sets)?, 0, "moved")? == 0 {
            return Err(moved_back_error(consumer.as_str(), lease.partition(), to));
        }
        Ok(())
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        check_no_trailing_space("consumer", consumer.as_str())?;
        let Some(Advance { lease: first, .. }) = advances.first() else { return Ok(Vec::new()) };
        let mut positions = Vec::with_capacity(16 * advances.len());
        let mut moves = Vec::with_capacity(advances.len());
        for (place, Advance { lease, to, tally }) in advances.iter().enumerate() {
            positions.extend(to.to_ulid()?.to_bytes());
            let LeaseKey { partition, epoch, .. } = LeaseKey::from_lease(lease);
            let [published, filtered] = [tally.published, tally.filtered].map(to_i64);
            moves.push(MoveRow { place, partition, epoch, published, filtered });
        }
        let moves = serde_json::to_string(&moves).expect("texts always serialise");
        let LeaseKey { group, holder, .. } = LeaseKey::from_lease(first);
        let params: [Param<'_>; 5] = [&group, &holder, &consumer.as_str(), &moves, &positions];
        let action = "move the checkpoints";
        let sets = self.run_for(Purpose::Fenced, action, sql::CHECKPOINT_ROUND, &params).await?;
        sets.iter().flatten().map(|row| PartitionId::new(get_text(row, 0, "partition")?)).collect()
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let sets = self.run("count the filtered events", sql::CHECKPOINT_FILTERED, &[]).await?;
        let read = |row: &Row| {
            let consumer = ConsumerName::new(get_text(row, 0, "consumer")?)?;
            Ok((consumer, get_number(row, 1, "filtered")?.unsigned_abs()))
        };
        sets.iter().flatten().map(read).collect()
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        check_no_trailing_space("consumer", consumer.as_str())?;
        let mut positions = Vec::with_capacity(16 * successors.len());
        let mut next = Vec::with_capacity(successors.len());
        for (n, successor) in successors.iter().enumerate() {
            positions.extend(successor.from.to_ulid()?.to_bytes());
            let numbers = successor.partition.to_numbers();
            let (i, c) = numbers.ok_or_else(|| unknown_partition_error(&successor.partition))?;
            next.push(SuccessorRow { n, p: successor.partition.as_str(), i, c });
        }
        let next = serde_json::to_string(&next).expect("texts always serialise");
        let LeaseKey { group, partition, holder, epoch } = LeaseKey::from_lease(lease);
        let params: [Param<'_>; 7] =
            [&group, &partition, &holder, &epoch, &consumer.as_str(), &next, &positions];
        let action = "finish the partition";
        self.run_for(Purpose::Fenced, action, sql::CHECKPOINT_FINISH, &params).await.map(drop)
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let action = "read the consumers' progress";
        let sets = match &self.inner.table {
            Some(table) => {
                self.inner.connections.run(action, &table.statements.progress, &[]).await?
            }
            None => self.run(action, sql::CHECKPOINT_PROGRESS, &[]).await?,
        };
        sets.iter().flatten().map(decode_progress).collect()
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let params: [Param<'_>; 2] = [&consumer.as_str(), &idle.map_or("", GroupName::as_str)];
        let row = self.read_row("remove the consumer", sql::CHECKPOINT_REMOVE, &params).await?;
        if let Some(partition) = get_optional_text(&row, 0, "busy")? {
            return Err(still_active_error(consumer.as_str(), partition));
        }
        Ok(get_number(&row, 1, "gone")? > 0)
    }
}
