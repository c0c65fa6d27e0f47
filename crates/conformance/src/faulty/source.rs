//! Injects faults into a source and its readers.
//!
//! Invariant: a batch whose answer was lost is returned by the next call. A reader continues at the
//! same position, whether the call failed or was dropped.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::{
    BatchLimit, ConsumerName, Duty, DutyTurn, Error, EventId, Key, LaterCounts, LaterEvent,
    LaterEvents, Moved, PartitionId, Position, ReadOutcome, Reader, Recall, Result, Source,
    StartFrom, Timestamp,
};

use super::{FaultInjector, Faulty, InjectedFault};

#[async_trait]
impl<S: Source + ?Sized> Source for Faulty<S> {
    fn identity(&self) -> String {
        self.inner.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.call_with_faults("listing partitions", self.inner.partitions(consumer)).await
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        let opened = self.inner.open(consumer, partition, from);
        let inner = self.call_with_faults("opening a reader", opened).await?;
        Ok(Box::new(FaultyReader { inner, injector: Arc::clone(&self.injector), kept: None }))
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        Some(Arc::new(Faulty::new(self.inner.later_events()?, Arc::clone(&self.injector))))
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.call_with_faults("marking the end", self.inner.mark(partition)).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        let passed = self.inner.has_passed(consumer, partition, checkpoint, mark);
        self.call_with_faults("comparing with the mark", passed).await
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        self.call_with_faults("doing a duty", self.inner.work_on(duty)).await
    }
}

#[async_trait]
impl<S: LaterEvents + ?Sized> LaterEvents for Faulty<S> {
    async fn move_due(&self, limit: u32) -> Result<Moved> {
        self.call_with_faults("moving due events", self.inner.move_due(limit)).await
    }

    async fn count_later(&self) -> Result<LaterCounts> {
        self.call_with_faults("counting events for later", self.inner.count_later()).await
    }

    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>> {
        self.call_with_faults("finding an event for later", self.inner.find_later(id)).await
    }

    async fn list_later(&self, key: &Key) -> Result<Vec<(EventId, Timestamp)>> {
        self.call_with_faults("listing events for later", self.inner.list_later(key)).await
    }
}

struct FaultyReader {
    inner: Box<dyn Reader>,
    injector: Arc<FaultInjector>,
    /// What was read and not returned yet.
    kept: Option<ReadOutcome>,
}

#[async_trait]
impl Reader for FaultyReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        self.injector.delay().await;
        let fault = self.injector.roll();
        if fault == InjectedFault::Before {
            return Err(Error::transient("injected before reading"));
        }
        if self.kept.is_none() {
            self.kept = Some(self.inner.next(limit).await?);
        }
        self.injector.delay().await;
        match fault {
            InjectedFault::None | InjectedFault::Before => {
                Ok(self.kept.take().expect("it was read just above, or by an earlier call"))
            }
            InjectedFault::After | InjectedFault::Cut => {
                Err(Error::transient("injected after reading"))
            }
        }
    }

    fn confirmed(&mut self, position: &Position) {
        self.inner.confirmed(position);
    }

    fn is_at_barrier(&self) -> bool {
        self.inner.is_at_barrier()
    }

    fn watch_recall(&mut self) -> Recall {
        self.inner.watch_recall()
    }
}
