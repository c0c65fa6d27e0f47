//! Implements `Checkpoints` on documents in the lease container.
//!
//! Invariant: a checkpoint is written in the same batch that checks its lease, and it never moves
//! back. Positions in one partition are compared by the number of events read up to them
//! (`FeedPosition::ordinal`). A reader of the HTTP feed that starts again counts anew, so a lower
//! number is accepted if the position is later all the same.

pub(crate) mod document;
pub(crate) mod progress;

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{moved_back_error, still_active_error};
use postrider_core::{
    Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, Error, GroupName, HeldLease, Notice,
    PartitionId, Position, Result, Successor, Tally,
};

use crate::CosmosStore;
use crate::checkpoints::document::{
    CheckpointDocument, CheckpointUpdate, StoredSuccessor, decode, encode, list_checkpoints,
};
use crate::control::{MAX_BATCH_OPERATIONS, Versioned, Write, WriteOutcome};
use crate::feed::expiry::POSSIBLE_LOSS;
use crate::feed::position::FeedPosition;
use crate::leases::{TRIES, contention_error};

fn is_moved_back(from: &FeedPosition, to: &FeedPosition) -> bool {
    from.ordinal() > to.ordinal() && !to.is_at_or_after(from)
}

impl CosmosStore {
    /// Stores and returns the successors of a consumer's partition, before any dead letter moves to
    /// them. If successors are already stored, returns those even if the service has split the feed
    /// range further, because dead letters may have moved to them already. A stored successor that
    /// was split ends when it is read, and gets its own successors.
    async fn decide_successors(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<Vec<Successor>> {
        let partition = lease.partition().as_str();
        let control = &self.inner.control;
        let mut writer = self.begin_fenced_write(lease);
        loop {
            let mut change = CheckpointUpdate::read(control, consumer.as_str(), partition).await?;
            let stored = &mut change.checkpoint.successors;
            if !stored.is_empty() {
                let read = |StoredSuccessor { partition, from }: &StoredSuccessor| {
                    Ok(Successor { partition: partition.parse()?, from: decode(from)? })
                };
                return stored.iter().map(read).collect();
            }
            for successor in successors {
                let partition = successor.partition.to_string();
                stored.push(StoredSuccessor { partition, from: encode(&successor.from) });
            }
            if writer.write(vec![change.write(control)?]).await? {
                return Ok(successors.to_vec());
            }
        }
    }
}

#[async_trait]
impl Checkpoints for CosmosStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        let id = CheckpointDocument::new(consumer.as_str(), partition.as_str()).id();
        let Some(found) = self.inner.control.read::<CheckpointDocument>(&id).await? else {
            return Ok(None);
        };
        let Some(position) = found.body.decode_position()? else { return Ok(None) };
        let published = found.body.published;
        let updated_at = found.written_at;
        Ok(Some(Checkpoint { position, published, updated_at }))
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let target = FeedPosition::read(to)?;
        let partition = lease.partition().as_str();
        let control = &self.inner.control;
        let id = CheckpointDocument::new(consumer.as_str(), partition).id();
        let mut writer = self.begin_fenced_write(lease);
        loop {
            let mut change = match self.inner.checkpoints.take(&id) {
                Some((checkpoint, etag)) => CheckpointUpdate { checkpoint, etag: Some(etag) },
                None => CheckpointUpdate::read(control, consumer.as_str(), partition).await?,
            };
            let checkpoint = &mut change.checkpoint;
            let previous = checkpoint.decode_position()?;
            let mut is_loss = false;
            match &previous {
                Some(at) => {
                    is_loss =
                        self.passes_loss(checkpoint, &FeedPosition::read(at)?, &target).await?
                }
                None => checkpoint.began = self.estimate_now_cheaply().await?.as_millis() / 1_000,
            }
            let is_new_loss = is_loss && !checkpoint.has_loss;
            checkpoint.has_loss |= is_loss;
            match &previous {
                // This call repeats a write whose response was lost, so don't add to `published`
                // and `filtered` again.
                Some(current) if current == to => {}
                Some(current) if is_moved_back(&FeedPosition::read(current)?, &target) => {
                    return Err(moved_back_error(consumer.as_str(), lease.partition(), to));
                }
                _ => {
                    checkpoint.published = checkpoint.published.saturating_add(tally.published);
                    checkpoint.filtered = checkpoint.filtered.saturating_add(tally.filtered);
                }
            }
            checkpoint.position = Some(encode(to));
            // If the service splits a feed range and merges it again before the consumer has
            // finished it, reading continues in that range. Its stored successors must then start
            // at the new checkpoint.
            checkpoint.successors.iter_mut().for_each(|successor| successor.from = encode(to));
            checkpoint.group = Some(lease.group().as_str().to_owned());
            let next = checkpoint.clone();
            let written = writer.write_returning_etags(vec![change.write(control)?]).await?;
            if let Some(etag) = written.and_then(|etags| etags.into_iter().next()) {
                self.inner.checkpoints.store(id, next, etag);
                if is_new_loss {
                    // Released logs have the field `keys`, and 0 says that their number is unknown.
                    let (partition, keys) = (lease.partition(), 0);
                    tracing::warn!(
                        event = "cosmos_events_possibly_expired", %partition, keys,
                        "{POSSIBLE_LOSS}"
                    );
                }
                return Ok(());
            }
        }
    }

    async fn list_losses(&self) -> Result<Vec<String>> {
        self.describe_losses().await.map(Notice::into_texts)
    }

    async fn clear_losses(&self, consumer: &ConsumerName) -> Result<bool> {
        let control = &self.inner.control;
        let mut is_cleared = false;
        for _ in 0..TRIES {
            let mut left = list_checkpoints(control, Some(consumer)).await?;
            left.retain(|found| found.body.has_loss);
            if left.is_empty() {
                return Ok(is_cleared);
            }
            for Versioned { body, etag, .. } in left {
                // The write needs no lease, because it replaces only the version that was read.
                let checkpoint = CheckpointDocument { has_loss: false, ..body };
                control
                    .write(&[CheckpointUpdate { checkpoint, etag: Some(etag) }.write(control)?])
                    .await?;
            }
            is_cleared = true;
        }
        Err(contention_error("clear a loss"))
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let mut sums = BTreeMap::new();
        for found in list_checkpoints(&self.inner.control, None).await? {
            let CheckpointDocument { consumer, filtered, .. } = found.body;
            if filtered > 0 {
                let sum: &mut u64 = sums.entry(ConsumerName::new(consumer)?).or_default();
                *sum = sum.saturating_add(filtered);
            }
        }
        Ok(sums)
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        for successor in successors {
            FeedPosition::read(&successor.from)?;
        }
        let successors = &self.decide_successors(lease, consumer, successors).await?;
        self.move_dead_letters_to_successors(lease, consumer, successors).await?;
        let partition = lease.partition().as_str();
        let control = &self.inner.control;
        let mut writer = self.begin_fenced_write(lease);
        loop {
            let mut writes = Vec::new();
            let mut own = CheckpointUpdate::read(control, consumer.as_str(), partition).await?;
            for successor in successors {
                let next = successor.partition.as_str();
                let mut change = CheckpointUpdate::read(control, consumer.as_str(), next).await?;
                if change.checkpoint.position.is_none() {
                    change.checkpoint.position = Some(encode(&successor.from));
                    change.checkpoint.began = own.checkpoint.began;
                    writes.push(change.write(control)?);
                }
            }
            own.checkpoint.ended = true;
            writes.push(own.write(control)?);
            if writer.write(writes).await? {
                return Ok(());
            }
        }
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let all = self.list_progress().await?;
        self.report_expiry(&all);
        Ok(all.into_iter().map(|(progress, _)| progress).collect())
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let control = &self.inner.control;
        let found = list_checkpoints(control, Some(consumer)).await?;
        for checkpoint in &found {
            let Some(group) = &checkpoint.body.group else { continue };
            let is_idle = idle.is_some_and(|idle| idle.as_str() == group);
            if !is_idle && self.is_lease_alive(group, &checkpoint.body.partition).await? {
                return Err(still_active_error(consumer.as_str(), &checkpoint.body.partition));
            }
        }
        let letters = self.discard_dead_letters(consumer).await?;
        for _ in 0..TRIES {
            // Delete the checkpoints of ended partitions last. Otherwise, after an interrupted
            // removal, a consumer of the same name would read those partitions again besides their
            // successors. They can't stay either: such a consumer would skip the ended partitions,
            // and so never reach their successors.
            let mut left = list_checkpoints(control, Some(consumer)).await?;
            left.sort_by_key(|checkpoint| checkpoint.body.ended);
            if left.is_empty() {
                return Ok(letters > 0 || !found.is_empty());
            }
            for chunk in left.chunks(MAX_BATCH_OPERATIONS) {
                let deletes =
                    chunk.iter().map(|one| Write::Delete(one.body.id(), one.etag.clone()));
                if let WriteOutcome::Stale = control.write(&deletes.collect::<Vec<_>>()).await? {
                    break;
                }
            }
        }
        Err(Error::transient(format!(
            "another process updated consumer {consumer} during its removal"
        ))
        .with_remedy("stop its relays first"))
    }
}
