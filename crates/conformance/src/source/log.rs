//! Lets the source suite read a log, which has one reader for each consumer and resumes only at
//! that consumer's checkpoint.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Acquired, Batch, BatchLimit, Checkpoints, ConsumerName, Duty, DutyTurn, HeldLease, LaterEvents,
    PartitionId, Position, ReadOutcome, Reader, RelayStore, Result, Source, StartFrom, Tally,
};

use crate::samples::{WHOLE, consumer, group, relay};

/// No behaviour reads from the oldest event more often.
const CONSUMERS: [&str; 3] = ["first", "second", "third"];

/// A log, read as a relay reads it: each batch is checkpointed, and a transient error is retried.
///
/// Its consumers begin while the log is empty. A reader from the oldest event is the next of them.
/// Any other reader continues the latest.
pub struct LogConsumers {
    source: Arc<dyn Source>,
    checkpoints: Arc<dyn Checkpoints>,
    lease: Arc<HeldLease>,
    used: AtomicUsize,
}

impl LogConsumers {
    /// Takes the lease of an empty log's only partition, and gives each consumer a checkpoint.
    ///
    /// # Panics
    /// If another relay holds the lease.
    pub async fn begin(source: Arc<dyn Source>, store: RelayStore) -> Result<Self> {
        let only = source.partitions(&consumer("c")).await?.remove(0);
        let ttl = Duration::from_secs(3_600);
        let acquired = store.leases.acquire(&group("suite"), &only, &relay("suite"), ttl).await?;
        let Acquired::Held(lease) = acquired else { panic!("no lease: {acquired:?}") };
        let lease = Arc::new(lease);
        let log = Self { source, checkpoints: store.checkpoints, lease, used: AtomicUsize::new(0) };
        for name in CONSUMERS {
            log.open_as(consumer(name), &only, StartFrom::Now).await?.next(WHOLE).await?;
        }
        Ok(log)
    }

    async fn open_as(
        &self,
        consumer: ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        Ok(Box::new(LogReader {
            reader: self.source.open(&consumer, partition, from).await?,
            checkpoints: Arc::clone(&self.checkpoints),
            lease: Arc::clone(&self.lease),
            consumer,
            unsaved: None,
        }))
    }
}

#[async_trait]
impl Source for LogConsumers {
    fn identity(&self) -> String {
        self.source.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.source.partitions(consumer).await
    }

    async fn open(
        &self,
        _: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        if !matches!(from, StartFrom::Oldest) {
            let latest = self.used.load(Ordering::Relaxed).saturating_sub(1);
            return self.open_as(consumer(CONSUMERS[latest]), partition, from).await;
        }
        let name = consumer(CONSUMERS[self.used.fetch_add(1, Ordering::Relaxed)]);
        let start = self.checkpoints.checkpoint(&name, partition).await?;
        let from = StartFrom::After(start.expect("each consumer has begun").position);
        self.open_as(name, partition, from).await
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.source.later_events()
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.source.mark(partition).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        self.source.has_passed(consumer, partition, checkpoint, mark).await
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        self.source.work_on(duty).await
    }
}

struct LogReader {
    reader: Box<dyn Reader>,
    checkpoints: Arc<dyn Checkpoints>,
    lease: Arc<HeldLease>,
    consumer: ConsumerName,
    /// Outlives a call that is dropped while it writes the checkpoint.
    unsaved: Option<Batch>,
}

#[async_trait]
impl Reader for LogReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        let batch = loop {
            if let Some(batch) = &self.unsaved {
                break batch.clone();
            }
            match self.reader.next(limit).await {
                Ok(ReadOutcome::Batch(batch)) => self.unsaved = Some(batch),
                Err(error) if error.is_retryable() => tokio::task::yield_now().await,
                other => return other,
            }
        };
        let to = &batch.position;
        self.checkpoints.advance(&self.lease, &self.consumer, to, Tally::default()).await?;
        self.reader.confirmed(to);
        self.unsaved = None;
        Ok(ReadOutcome::Batch(batch))
    }

    fn confirmed(&mut self, position: &Position) {
        self.reader.confirmed(position);
    }
}
