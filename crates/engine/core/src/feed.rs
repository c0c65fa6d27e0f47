//! The read side of a SQL store's outbox.
//!
//! Invariant: every feed keeps the contract that is stated on [`Feed`]. The store suite of
//! `postrider-conformance` checks each clause.

use std::sync::Arc;

use async_trait::async_trait;

use crate::{
    BatchLimit, ConsumerName, Entry, Error, LaterEvents, ListedPartition, PartitionId, Position,
    Result, Successor, Timestamp,
};

/// One page of a feed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedPage {
    /// The entries, in feed order. A short page does not mean that the reader is at the head;
    /// [`Feed::is_head`] decides that.
    pub entries: Vec<Entry>,
    /// Where the next read starts: the last entry's position, or a later position if the partition
    /// is idle.
    pub position: Position,
    /// The successors, if the partition has ended and this page reaches its end.
    pub ended: Option<Vec<Successor>>,
}

/// An ordered, partitioned view of committed events, which is safe to read while writers commit.
///
/// 1. No committed event is ever skipped, whatever the order of commits. A reader never waits for
///    an open transaction and never blocks a writer.
/// 2. A record's position never changes, and no record ever appears before one that was already
///    read.
/// 3. A transaction that committed before another began comes first. For one key, feed order is
///    commit order.
/// 4. Positions are ULIDs, ordered bytewise within a partition. A read starts after a position.
#[async_trait]
pub trait Feed: Send + Sync {
    /// See [`Source::identity`](crate::Source::identity).
    fn identity(&self) -> String;

    /// See [`Source::partitions`](crate::Source::partitions).
    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>>;

    /// Returns every partition that the feed has or had, ordered by number.
    ///
    /// The default implementation works for numbered partitions. It finds each change in their
    /// number by following the successor of partition 0.
    async fn list_partitions(&self) -> Result<Vec<ListedPartition>> {
        let first = self.partitions(&ConsumerName::new("postrider-list")?).await?;
        let mut next = first.into_iter().next();
        let mut counts: Vec<u32> = Vec::new();
        while let Some(id) = next {
            let count = id.to_numbers().map(|(_, count)| count);
            counts.push(count.filter(|count| Some(count) > counts.last()).ok_or_else(|| {
                Error::unsupported(format!(
                    "cannot list the partitions: this store's numbering is not supported (found \
                     partition {id})"
                ))
            })?);
            let head = self.head(&id).await?;
            let last = self.read(&id, &head, BatchLimit { records: 1, bytes: 1 }).await?;
            next = last.ended.into_iter().flatten().next().map(|successor| successor.partition);
        }
        Ok(ListedPartition::list_generations(&counts))
    }

    /// Returns a special partition id under which `read` and `head` show all partitions as a single
    /// partition that never ends. That id has no lease and no checkpoint. Returns `None` if the
    /// feed has no order across partitions.
    fn whole(&self) -> Option<PartitionId> {
        None
    }

    /// Reads the page that follows `after`.
    ///
    /// # Errors
    /// `Permanent` if the position is beyond the head, is below the retention horizon, or names
    /// neither a record nor a point in time. The text names the horizon. [`Position::START`] is
    /// always accepted.
    async fn read(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage>;

    /// Reads the oldest page that is left, for a reader who keeps its own position. Only a feed in
    /// which events expire, or which caches pages, needs to know that such a reader begins now.
    async fn read_oldest(&self, partition: &PartitionId, limit: BatchLimit) -> Result<FeedPage> {
        self.read(partition, &Position::START, limit).await
    }

    /// Returns whether a reader at `position` has certainly passed every event that a reader at
    /// `other` has. A feed whose positions have no order must override this method.
    fn is_at_or_after(&self, position: &Position, other: &Position) -> bool {
        position.as_bytes() >= other.as_bytes()
    }

    /// Returns whether retention has deleted an event after a position that [`read`](Self::read)
    /// accepts all the same. A reader without a checkpoint calls this after each read. Only a feed
    /// that needs a further request to find out leaves this check out of `read`.
    async fn has_pruned_after(&self, _: &PartitionId, _after: &Position) -> Result<bool> {
        Ok(false)
    }

    /// Returns whether events may have expired between `after` and the position that a read from
    /// there has reached. Only a store in which events can have a time to live ever says so.
    fn may_have_expired(&self, _after: &Position, _reached: &Position) -> bool {
        false
    }

    /// Returns whether `page`, read after `after`, shows that nothing more follows for now. A feed
    /// that skips data other than events, such as documents, may return an empty page before it
    /// reaches the head.
    fn is_head(&self, page: &FeedPage, after: &Position) -> bool {
        let _ = after;
        page.entries.is_empty()
    }

    /// Returns the newest position that `read` accepts now.
    async fn head(&self, partition: &PartitionId) -> Result<Position>;

    /// Returns a position that follows every event committed so far; see
    /// [`Source::mark`](crate::Source::mark). A feed whose positions have no order must override
    /// this method.
    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.head(partition).await
    }

    /// Returns whether the record at `position` comes after `mark`, a position that
    /// [`mark`](Self::mark) has returned.
    fn is_after_mark(&self, position: &Position, mark: &Position) -> bool {
        position.as_bytes() > mark.as_bytes()
    }

    /// Returns whether a single run must move its checkpoint on towards `reached`, although no
    /// record lies between, because the next run would pay to read that part again.
    fn must_checkpoint(&self, _from: &Position, _reached: &Position, _mark: &Position) -> bool {
        false
    }

    /// Returns the position that precedes all records appended at or after `time`.
    ///
    /// # Errors
    /// `Permanent` for a time below the retention horizon. A time after the head returns the head.
    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position>;

    /// Formats a position for people: short, on one line. Nothing parses this text.
    fn describe(&self, position: &Position) -> String {
        position.to_string()
    }

    /// Waits until there may be new records. Never returns if this process cannot detect new
    /// records. The wake-up is only a hint, so readers also poll. Cancel-safe.
    async fn changed(&self) {
        std::future::pending().await
    }

    /// Works like [`changed`](Self::changed), but returns at once if this process already knows of
    /// a record after `after`. Cancel-safe.
    async fn changed_after(&self, after: &Position) {
        let _ = after;
        self.changed().await;
    }

    /// Returns whether [`changed_after`](Self::changed_after) polls the store for all readers of
    /// this process. If so, readers do not need to poll.
    fn watches(&self) -> bool {
        false
    }

    /// Returns the delayed events, which enter this feed when they are due. Returns `None` if the
    /// store refuses delayed events.
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>>;
}
