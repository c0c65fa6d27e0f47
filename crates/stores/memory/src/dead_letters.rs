//! The dead letters of each consumer and partition.
//!
//! Invariant: a key's queue holds exactly its dead letters that are not skipped, oldest first. So
//! finding blocked keys and released events does not scan the others.

use async_trait::async_trait;
use postrider_core::store::{CountedBy, StateChange, count_fitting};
use postrider_core::{
    AttemptLog, BatchLimit, Checkpoint, ConsumerName, DeadLetter, DeadLetterFilter, DeadLetterHead,
    DeadLetterId, DeadLetterState, DeadLetters, HeldLease, Key, NewDeadLetter, PartitionId,
    Position, Result,
};

use crate::MemoryStore;
use crate::tables::ConsumerRow;

#[async_trait]
impl DeadLetters for MemoryStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        let now = self.inner.clock.now();
        let mut tables = self.inner.tables();
        tables.fence(lease)?;
        // This creates the consumer's row, which holds back retention.
        tables.consumer_row_mut(consumer, lease.partition());
        let mut added = 0;
        for letter in letters {
            if let Some(id) = tables.letters.add(consumer, lease.partition(), letter, now) {
                tables.letters.logs.insert(id, letter.log.clone());
                added += 1;
            }
        }
        Ok(added)
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        let tables = self.inner.tables();
        let Some(index) = tables.letters.find_index(consumer, partition) else {
            return Ok(Vec::new());
        };
        Ok(keys.iter().filter(|key| index.queues.contains_key(*key)).cloned().collect())
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        let tables = self.inner.tables();
        Ok(tables.letters.find_index(consumer, partition).map_or(0, |index| index.blocking))
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let tables = self.inner.tables();
        let row = tables.consumer_row(consumer, partition).and_then(ConsumerRow::checkpoint);
        let passed = |letter: &&DeadLetter| {
            let position = letter.entry.position().as_bytes();
            let covers = |checkpoint: &Checkpoint| position <= checkpoint.position.as_bytes();
            tables.letters.inherited.contains(&letter.id) || row.as_ref().is_some_and(covers)
        };
        let released = tables.letters.list_released(consumer, partition, after);
        let mut page: Vec<_> =
            released.into_iter().filter(passed).take(limit.records.max(1)).collect();
        page.truncate(count_fitting(&page, limit.bytes, |letter| letter.entry.cost_bytes()));
        Ok(page.into_iter().cloned().collect())
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        let is_counted = counted_by == CountedBy::Removal;
        let mut tables = self.inner.tables();
        tables.fence(lease)?;
        for id in ids {
            let ours = tables.letters.by_id.get(id).is_some_and(|letter| {
                letter.consumer == *consumer && letter.partition == *lease.partition()
            });
            if ours {
                tables.letters.take(*id);
                tables.consumer_row_mut(consumer, lease.partition()).published +=
                    u64::from(is_counted);
            }
        }
        Ok(())
    }

    async fn refuse(
        &self,
        lease: &HeldLease,
        id: DeadLetterId,
        state: DeadLetterState,
        reason: &str,
        attempts: u32,
        log: &AttemptLog,
    ) -> Result<()> {
        state.check_refused()?;
        let now = self.inner.clock.now();
        let mut tables = self.inner.tables();
        tables.fence(lease)?;
        let letter = tables.letters.by_id.get(&id);
        if letter.is_none_or(|letter| letter.partition != *lease.partition()) {
            return Ok(());
        }
        if !log.as_slice().is_empty() {
            tables.letters.logs.insert(id, log.clone());
        }
        tables.letters.change(id, |letter| {
            // If an operator has skipped the letter meanwhile, it stays skipped.
            if letter.state != DeadLetterState::Skipped {
                letter.state = state;
            }
            letter.reason = reason.to_owned();
            letter.attempts = letter.attempts.saturating_add(attempts);
            letter.updated_at = now;
        });
        Ok(())
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let tables = self.inner.tables();
        let later = |letter: &&DeadLetter| after.is_none_or(|after| letter.id > after);
        Ok(tables.letters.select(filter).filter(later).take(limit).cloned().collect())
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let tables = self.inner.tables();
        let later = |letter: &&DeadLetter| after.is_none_or(|after| letter.id > after);
        Ok(tables.letters.select(filter).filter(later).take(limit).map(Into::into).collect())
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        Ok(self.inner.tables().letters.select(filter).count() as u64)
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        Ok(self.inner.tables().letters.logs.get(&id).cloned().unwrap_or_default())
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let now = self.inner.clock.now();
        Ok(self.inner.tables().letters.change_state(filter, StateChange::REQUEUE, now))
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let now = self.inner.clock.now();
        Ok(self.inner.tables().letters.change_state(filter, StateChange::SKIP, now))
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        let mut tables = self.inner.tables();
        let ids: Vec<DeadLetterId> = tables.letters.select(filter).map(|l| l.id).collect();
        for id in &ids {
            if let Some(letter) = tables.letters.take(*id) {
                tables.consumer_row_mut(&letter.consumer, &letter.partition).dropped += 1;
            }
        }
        Ok(ids.len() as u64)
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        let tables = self.inner.tables();
        let index = tables.letters.find_index(consumer, partition);
        let id = index.and_then(|index| index.by_position.get(position));
        Ok(id.map(|id| tables.letters.by_id[id].clone()))
    }
}
