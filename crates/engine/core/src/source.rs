//! The traits through which a relay reads events.
//!
//! What lives here: `Source` and `Reader`, for a store's feed, a write-ahead log or a change feed.
//! What does not: polling a feed (`feed_source.rs`).
//! Invariant: a reader that is opened at the same position returns the same records in the same
//! order. The exception is a table's snapshot, whose rows are read again with new positions.

use std::pin::Pin;
use std::sync::Arc;

use async_trait::async_trait;

use crate::{
    Batch, BatchLimit, ConsumerName, Error, LaterEvents, PartitionId, Position, Result, Timestamp,
};

/// Where a reader begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartFrom {
    /// The oldest record that is kept.
    Oldest,
    /// The head: only what is committed from now on.
    Now,
    /// The first record appended at or after a time.
    Time(Timestamp),
    /// After a position, usually a checkpoint.
    After(Position),
}

/// A partition that takes over from one that ended, and where its readers begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    /// The new partition.
    pub partition: PartitionId,
    /// A consumer that finished the old partition begins here.
    pub from: Position,
}

/// The result of [`Reader::next`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadOutcome {
    /// Entries in feed order, or a position that moved without any.
    Batch(Batch),
    /// The partition was split or replaced and has no more entries. A consumer writes the
    /// successors' checkpoints once all earlier events are confirmed.
    Ended(Vec<Successor>),
}

/// What a relay reads: a store's feed, a write-ahead log or a change feed.
#[async_trait]
pub trait Source: Send + Sync {
    /// Returns a name for the data, at most 255 bytes, for logs, checkpoints and reports. It
    /// differs between two databases and after a database is recreated. Restoring a backup keeps
    /// it.
    fn identity(&self) -> String;

    /// Returns the partitions that `consumer` has to read now, in a stable order. When the consumer
    /// finishes a partition, its successors replace it in this list.
    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>>;

    /// Opens a reader. Any number may be open, on any partition.
    ///
    /// Unless `from` is a position, the reader first returns its start position without entries.
    /// The consumer saves that as its checkpoint. So "now" stays the same moment after a restart,
    /// and retention waits for the consumer from the start.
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

    /// Returns the events that wait to enter this source, if it can have any. A source that wraps
    /// another must pass this on, or its relay never publishes them.
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        None
    }

    /// Returns a mark that follows every event committed in `partition` so far. Only
    /// [`has_passed`](Self::has_passed) understands it. A relay needs both to run once, so a source
    /// that wraps another must pass them on.
    ///
    /// # Errors
    /// `Unsupported` by default.
    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        let _ = partition;
        Err(Error::unsupported("this source cannot tell what is pending; run its relay steadily"))
    }

    /// Returns whether a consumer at `checkpoint` has nothing left to read before `mark`. A
    /// partition that ended before the mark is never passed, because its successors replace it.
    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        let _ = (consumer, partition, checkpoint, mark);
        Ok(false)
    }
}

/// Ends when a reader's records may no longer be sent; see [`Reader::watch_recall`].
pub type Recall = Pin<Box<dyn Future<Output = ()> + Send>>;

/// One reader of one partition, in feed order.
#[async_trait]
pub trait Reader: Send {
    /// Waits for records and returns them in feed order. A batch is empty only if it reports the
    /// start position or a position that moved without records.
    ///
    /// # Errors
    /// After a `Transient` error, call it again: the reader continues at the same position.
    ///
    /// # Cancellation
    /// Cancel-safe: a dropped call loses nothing.
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome>;

    /// Reports that everything up to `position` is confirmed by the sink and checkpointed. It must
    /// not block: a log's reader passes the position to the task that reports to the server.
    fn confirmed(&mut self, position: &Position);

    /// Returns whether nothing follows the last batch until its position is checkpointed. A
    /// consumer then writes that checkpoint as soon as it can.
    fn is_at_barrier(&self) -> bool {
        false
    }

    /// Returns a future that ends when the source takes back this reader's records, because they
    /// were made under settings that no longer hold. By default it never ends.
    ///
    /// The consumer then sends no more of them, drops the reader, and opens another one at its
    /// checkpoint. The source may wait for that drop.
    fn watch_recall(&mut self) -> Recall {
        Box::pin(std::future::pending())
    }
}
