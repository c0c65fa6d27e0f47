//! Checkpoints: the durable positions of consumers. Every event up to a checkpoint is confirmed,
//! filtered or a dead letter.
//!
//! Invariant: a checkpoint never moves back, and is only written under a held lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;

use crate::{
    ConsumerName, GroupName, HeldLease, PartitionId, Position, Result, Successor, Timestamp,
};

/// What happened to the records between two checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tally {
    /// The number of events that the sink confirmed.
    pub published: u64,
    /// The number of events that became dead letters (parked, waiting or skipped).
    pub parked: u64,
    /// The number of events that the consumer's filter left out.
    pub filtered: u64,
}

/// One move of a checkpoint, for [`Checkpoints::advance_together`].
#[derive(Debug, Clone)]
pub struct Advance {
    /// The lease of the checkpoint's partition.
    pub lease: Arc<HeldLease>,
    /// The new position.
    pub to: Position,
    /// What happened to the records since the last checkpoint.
    pub tally: Tally,
}

/// A consumer's durable position in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Every event up to this position is confirmed, filtered or a dead letter.
    pub position: Position,
    /// The number of events confirmed since the consumer started, including dead letters that were
    /// sent again and confirmed.
    pub published: u64,
    /// When the checkpoint was written, in the database's time.
    pub updated_at: Timestamp,
}

/// One consumer's progress in one partition, for `status` and `consumers list`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsumerProgress {
    /// The consumer.
    pub consumer: ConsumerName,
    /// The partition.
    pub partition: PartitionId,
    /// The consumer's checkpoint in this partition.
    pub checkpoint: Checkpoint,
    /// The number of records after the checkpoint. A large number may be an estimate; see the
    /// store's documentation.
    pub pending: u64,
    /// The append time of the oldest record after the checkpoint.
    pub oldest_pending_at: Option<Timestamp>,
    /// The number of the consumer's dead letters in this partition: parked, waiting, requeued and
    /// skipped.
    pub parked: u64,
    /// The number of dead letters that an operator dropped.
    pub dropped: u64,
    /// Whether the partition has ended and the consumer has finished it.
    pub ended: bool,
}

/// Stores the checkpoints of all consumers, in the source's own database.
#[async_trait]
pub trait Checkpoints: Send + Sync {
    /// Returns the consumer's checkpoint, if it has one.
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>>;

    /// Moves the checkpoint to `to` and adds the counts of `tally` to the consumer's totals, in one
    /// fenced write. Creates the checkpoint if there is none.
    ///
    /// Moving the checkpoint to its current position succeeds and leaves the totals unchanged, so a
    /// write with an unknown outcome can be repeated.
    ///
    /// # Errors
    /// `Fenced` if another relay has taken over the lease; nothing is written then. `Permanent` if
    /// `to` is before the checkpoint.
    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()>;

    /// Moves a consumer's checkpoints of several partitions in one write, and returns the
    /// partitions whose checkpoint is now at its new position. Each move is fenced by its own
    /// lease, and all leases have the same group and holder.
    ///
    /// A store may leave out any move, and must leave out one that [`advance`](Self::advance) would
    /// refuse. The caller repeats such a move alone, which gives the reason. After an error it
    /// repeats all of them. The default implementation leaves out all.
    async fn advance_together(&self, _: &ConsumerName, _: &[Advance]) -> Result<Vec<PartitionId>> {
        Ok(Vec::new())
    }

    /// Returns how many events each consumer's filter has left out, over all partitions including
    /// ended partitions. A consumer without filtered events is not listed.
    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>>;

    /// Describes each possible loss of events that a checkpoint has passed, and that no operator
    /// has cleared. Only a store in which events can have a time to live has any.
    async fn list_losses(&self) -> Result<Vec<String>> {
        Ok(Vec::new())
    }

    /// Forgets the consumer's possible losses, and returns whether it had any.
    async fn clear_losses(&self, _: &ConsumerName) -> Result<bool> {
        Ok(false)
    }

    /// Ends the consumer's work on the lease's partition: marks it finished and creates the
    /// successors' checkpoints, in one fenced write. Idempotent.
    ///
    /// # Errors
    /// `Fenced` as in [`advance`](Self::advance).
    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()>;

    /// Finishes background work that needs the lease, such as copying checkpoints elsewhere. A
    /// relay calls this before it releases a lease. Checkpoints are durable without this work, so
    /// its failures are only logged.
    async fn flush(&self) {}

    /// Returns the progress of every consumer in every partition.
    async fn progress(&self) -> Result<Vec<ConsumerProgress>>;

    /// Removes a consumer with its checkpoints and dead letters. Returns whether it existed.
    ///
    /// # Errors
    /// `Transient` while a relay holds a lease under which it recently moved the consumer's
    /// checkpoint. The leases of the group `idle` do not count, because the caller knows that none
    /// of its relays has the consumer.
    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool>;
}
