//! Stores each consumer's checkpoints and totals.
//!
//! Invariant: a checkpoint never moves back and is only written under the newest epoch.

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{moved_back_error, still_active_error};
use postrider_core::ulid::Ulid;
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, GroupName, HeldLease,
    PartitionId, Position, Result, Successor, Tally,
};

use crate::MemoryStore;
use crate::tables::ConsumerRow;

#[async_trait]
impl Checkpoints for MemoryStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        let tables = self.inner.tables();
        Ok(tables.consumer_row(consumer, partition).and_then(ConsumerRow::checkpoint))
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let to = to.to_ulid()?;
        let now = self.inner.clock.now();
        let mut tables = self.inner.tables();
        tables.fence(lease)?;
        if let Some(row) = tables.consumer_row(consumer, lease.partition())
            && row.position.is_some_and(|from| to < from)
        {
            return Err(moved_back_error(consumer.as_str(), lease.partition(), &to.into()));
        }
        let row = tables.consumer_row_mut(consumer, lease.partition());
        if row.position != Some(to) {
            row.published += tally.published;
            row.filtered += tally.filtered;
        }
        row.position = Some(to);
        row.updated_at = now;
        row.advanced_under = Some((lease.group().clone(), lease.epoch()));
        Ok(())
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        let mut moved = Vec::new();
        for Advance { lease, to, tally } in advances {
            if self.advance(lease, consumer, to, *tally).await.is_ok() {
                moved.push(lease.partition().clone());
            }
        }
        Ok(moved)
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let tables = self.inner.tables();
        let sums = tables.consumers.iter().map(|(consumer, rows)| {
            (consumer.clone(), rows.values().map(|row| row.filtered).sum::<u64>())
        });
        Ok(sums.filter(|(_, sum)| *sum > 0).collect())
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        let now = self.inner.clock.now();
        let starts = successors.iter().map(|successor| successor.from.to_ulid());
        let starts: Vec<Ulid> = starts.collect::<Result<_>>()?;
        let mut tables = self.inner.tables();
        tables.fence(lease)?;
        for (successor, from) in successors.iter().zip(starts) {
            let row = tables.consumer_row_mut(consumer, &successor.partition);
            if row.position.is_none() {
                row.position = Some(from);
                row.updated_at = now;
            }
        }
        let row = tables.consumer_row_mut(consumer, lease.partition());
        if !row.ended {
            row.ended = true;
            row.updated_at = now;
        }
        tables.letters.move_to_successors(consumer, lease.partition(), successors);
        Ok(())
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let tables = self.inner.tables();
        let outbox = self.inner.outbox();
        let mut progress = Vec::new();
        for (consumer, consumers) in &tables.consumers {
            for (partition, row) in consumers {
                let Some(checkpoint) = row.checkpoint() else { continue };
                let (pending, oldest_pending_at) = match (row.ended, row.position) {
                    (false, Some(after)) => outbox.partition(partition)?.pending(after),
                    (true, _) | (false, None) => (0, None),
                };
                progress.push(ConsumerProgress {
                    consumer: consumer.clone(),
                    partition: partition.clone(),
                    checkpoint,
                    pending,
                    oldest_pending_at,
                    parked: tables.letters.count(consumer, partition),
                    dropped: row.dropped,
                    ended: row.ended,
                });
            }
        }
        Ok(progress)
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let now = self.inner.clock.elapsed();
        let mut tables = self.inner.tables();
        for (partition, row) in tables.consumers.get(consumer).into_iter().flatten() {
            if let Some((group, epoch)) = &row.advanced_under
                && Some(group) != idle
                && let Some(lease) = tables.find_lease(group, partition)
                && lease.epoch == *epoch
                && !lease.remaining(now).is_zero()
            {
                return Err(still_active_error(consumer.as_str(), partition.as_str()));
            }
        }
        tables.rates.remove(consumer);
        let known = tables.consumers.remove(consumer).is_some();
        Ok(tables.letters.remove(consumer) || known)
    }
}

impl ConsumerRow {
    pub(crate) fn checkpoint(&self) -> Option<Checkpoint> {
        self.position.map(|position| Checkpoint {
            position: position.into(),
            published: self.published,
            updated_at: self.updated_at,
        })
    }
}
