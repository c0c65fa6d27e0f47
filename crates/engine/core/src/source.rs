//! The traits through which a relay reads events.
//!
//! Invariant: a reader that is opened at the same position returns the same records in the same
//! order. The exception is a table's snapshot, whose rows are read again with new positions.

use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;

use crate::{
    Batch, BatchLimit, ConsumerName, Duty, DutyTurn, LaterEvents, PartitionId, Position, Result,
    Timestamp,
};

/// Where a reader begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartFrom {
    /// At the oldest record that has not been pruned.
    Oldest,
    /// At the head, so that only events committed from now on are read.
    Now,
    /// At the first record that was appended at or after this time.
    Time(Timestamp),
    /// After a position, usually a checkpoint.
    After(Position),
}

/// A partition that continues an ended partition, and the position where its readers begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// The new partition.
    pub partition: PartitionId,
    /// The position after which a consumer begins once it has finished the old partition.
    pub from: Position,
}

/// The result of [`Reader::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Entries in feed order, or a position that moved without any entries.
    Batch(Batch),
    /// The partition was split or replaced and has no more entries. A consumer writes the
    /// successors' checkpoints once all earlier events are confirmed.
    Ended(Vec<Successor>),
}

/// What a relay reads: a store's feed, a write-ahead log or a change feed.
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns a name for the source's data, at most 255 bytes, for logs, checkpoints and reports.
    /// The name differs between two databases, and changes when a database is recreated. Restoring
    /// a backup keeps the name.
    fn identity(&self) -> String;

    /// Returns the partitions that `consumer` has to read now, in a stable order. When the consumer
    /// finishes a partition, its successors replace it in this list.
    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>>;

    /// Opens a reader. Any number of readers may be open, on any partition.
    ///
    /// Unless `from` is a position, the reader first returns its start position without entries.
    /// The consumer saves that position as its checkpoint. So [`StartFrom::Now`] stays the same
    /// moment after a restart, and retention waits for the consumer from the start.
    ///
    /// # Errors
    /// `Permanent` if the position is beyond the head, from another source, or below the retention
    /// horizon. The text names the horizon.
    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>>;

    /// Returns whether a process can save a consumer's start in a partition that another process
    /// delivers. A log cannot, because it has one reader at a time.
    fn can_start_aside(&self) -> bool {
        false
    }

    /// Returns the delayed events that wait to enter this source, if the source supports them.
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>>;

    /// Returns a mark: a position that follows every event committed in `partition` so far. Only
    /// [`has_passed`](Self::has_passed) can interpret the mark. A relay needs both methods for
    /// `run_once`.
    async fn mark(&self, partition: &PartitionId) -> Result<Position>;

    /// Returns whether a consumer at `checkpoint` has nothing left to read before `mark`. For a
    /// partition that ended before the mark, the answer is always false, because its successors
    /// replace it.
    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool>;

    /// Takes a single run's turn at a duty that the source does by itself in a steady relay.
    ///
    /// # Errors
    /// `Permanent`, with the remedy, if the duty needs an operator.
    async fn work_on(&self, duty: Duty) -> Result<DutyTurn>;
}

/// A future that ends when the source's settings have changed, so that the records which a reader
/// has returned must not be sent; see [`Reader::watch_recall`].
pub type Recall = Pin<Box<dyn Future<Output = ()> + Send>>;

/// One reader of one partition, in feed order.
#[async_trait]
pub trait Reader: Send {
    /// Waits for records and returns them in feed order. A batch is empty only if it reports the
    /// start position or a position that moved without records.
    ///
    /// # Errors
    /// After a `Transient` error, call `next` again: the reader continues at the same position.
    ///
    /// # Cancellation
    /// Cancel-safe: a dropped call loses nothing.
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome>;

    /// Reports that every event up to `position` is confirmed by the sink and checkpointed. The
    /// call must not block. The reader of a write-ahead log, for example, only passes the position
    /// to the task that reports to the server.
    fn confirmed(&mut self, position: &Position);

    /// Returns whether [`confirmed`](Self::confirmed) does anything. If not, a relay does not
    /// cancel `next` to call it, which would cost another read.
    fn needs_confirmations(&self) -> bool {
        true
    }

    /// Returns whether the reader will return nothing more until the position of its last batch is
    /// checkpointed. A consumer then writes that checkpoint as soon as it can.
    fn is_at_barrier(&self) -> bool {
        false
    }

    /// Returns a future that ends when the source takes back this reader's records, because they
    /// were made under settings that have changed, such as a table's protected columns. By default
    /// the future never ends.
    ///
    /// When the future ends, the consumer sends no more of these records, drops the reader, and
    /// opens a new reader at its checkpoint. The source may wait until the old reader is dropped.
    fn watch_recall(&mut self) -> Recall {
        Box::pin(std::future::pending())
    }
}
