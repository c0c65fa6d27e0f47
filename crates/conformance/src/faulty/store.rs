//! Injects faults into a relay's store: leases, checkpoints, dead letters, retention.
//!
//! Invariant: a write whose answer is lost did take effect; the relay cannot know that.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::CountedBy;
use postrider_core::{
    Acquired, Advance, AttemptLog, BatchLimit, Checkpoint, Checkpoints, ConsumerName,
    ConsumerProgress, DeadLetter, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState,
    DeadLetters, GroupName, Heartbeat, HeldLease, History, HistoryRow, Key, LeaseInfo, Leases,
    NamedRecord, NamedRecords, NewDeadLetter, PartitionId, Position, Pruned, PruningDelay, RelayId,
    Result, Retention, RetentionPolicy, Successor, Tally,
};

use super::Faulty;

#[async_trait]
impl<S: Leases + ?Sized> Leases for Faulty<S> {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        self.call_with_faults("joining", self.inner.join(group, relay, ttl)).await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        self.call_with_faults("leaving", self.inner.leave(group, relay)).await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        self.call_with_faults("acquiring a lease", self.inner.acquire(group, partition, relay, ttl))
            .await
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        self.call_with_faults("listing relays", self.inner.relays(group)).await
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        self.call_with_faults("renewing leases", self.inner.heartbeat(group, leases, ttl)).await
    }

    fn poll_interval(&self) -> Duration {
        self.inner.poll_interval()
    }

    fn idle_poll_interval(&self, ttl: Duration) -> Duration {
        self.inner.idle_poll_interval(ttl)
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.call_with_faults("releasing a lease", self.inner.release(lease)).await
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        self.call_with_faults("listing leases", self.inner.leases(group)).await
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        let call = self.inner.reserve_rate(consumer, cost, max_ahead);
        self.call_with_faults("reserving a rate", call).await
    }
}

#[async_trait]
impl<S: Checkpoints + ?Sized> Checkpoints for Faulty<S> {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.call_with_faults("reading a checkpoint", self.inner.checkpoint(consumer, partition))
            .await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        self.call_with_faults("moving a checkpoint", self.inner.advance(lease, consumer, to, tally))
            .await
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        self.call_with_faults("finishing", self.inner.finish(lease, consumer, successors)).await
    }

    async fn flush(&self) {
        self.inner.flush().await;
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        self.call_with_faults("reading progress", self.inner.progress()).await
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        self.call_with_faults("removing a consumer", self.inner.remove_consumer(consumer, idle))
            .await
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        let call = self.inner.advance_together(consumer, advances);
        self.call_with_faults("moving checkpoints", call).await
    }

    async fn list_losses(&self) -> Result<Vec<String>> {
        self.call_with_faults("listing losses", self.inner.list_losses()).await
    }

    async fn clear_losses(&self, consumer: &ConsumerName) -> Result<bool> {
        self.call_with_faults("clearing losses", self.inner.clear_losses(consumer)).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let call = self.inner.count_filtered();
        self.call_with_faults("counting filtered events", call).await
    }
}

#[async_trait]
impl<S: DeadLetters + ?Sized> DeadLetters for Faulty<S> {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        self.call_with_faults("parking", self.inner.park(lease, consumer, letters)).await
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        self.call_with_faults("looking up keys", self.inner.blocked_keys(consumer, partition, keys))
            .await
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        self.call_with_faults("counting letters", self.inner.count_blocking(consumer, partition))
            .await
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let released = self.inner.released(consumer, partition, after, limit);
        self.call_with_faults("reading released letters", released).await
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        let call = self.inner.resolve(lease, consumer, ids, counted_by);
        self.call_with_faults("resolving", call).await
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        self.call_with_faults("listing letters", self.inner.list(filter, after, limit)).await
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.call_with_faults("counting letters", self.inner.count(filter)).await
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.call_with_faults("requeueing", self.inner.requeue(filter)).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.call_with_faults("skipping", self.inner.skip(filter)).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.call_with_faults("discarding", self.inner.discard(filter)).await
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        self.call_with_faults("reading a letter", self.inner.at(consumer, partition, position))
            .await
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
        let call = self.inner.refuse(lease, id, state, reason, attempts, log);
        self.call_with_faults("refusing a letter", call).await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        let call = self.inner.attempt_log(id);
        self.call_with_faults("reading attempts", call).await
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let call = self.inner.list_heads(filter, after, limit);
        self.call_with_faults("listing letters", call).await
    }
}

#[async_trait]
impl<S: Retention + ?Sized> Retention for Faulty<S> {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        self.call_with_faults("pruning", self.inner.prune(lease, policy)).await
    }

    async fn has_prunable(&self, keep: Duration) -> Result<bool> {
        self.call_with_faults("looking for old events", self.inner.has_prunable(keep)).await
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        self.call_with_faults("reading dead letters", self.inner.find_holding_letter()).await
    }

    fn explain_delay(&self) -> Option<PruningDelay> {
        self.inner.explain_delay()
    }

    async fn has_hidden_events(&self, horizon: &Position, counted: u64) -> Result<bool> {
        let call = self.inner.has_hidden_events(horizon, counted);
        self.call_with_faults("looking for old events", call).await
    }
}

#[async_trait]
impl<S: History + ?Sized> History for Faulty<S> {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        self.call_with_faults("writing the history", self.inner.insert_row(number, text)).await
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        self.call_with_faults("reading the history", self.inner.read_rows(before, limit)).await
    }

    fn history_poll_interval(&self) -> Duration {
        self.inner.history_poll_interval()
    }
}

#[async_trait]
impl<S: NamedRecords + ?Sized> NamedRecords for Faulty<S> {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        self.call_with_faults("reading the records", self.inner.read_records(kind)).await
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        self.call_with_faults(
            "writing a record",
            self.inner.write_record(kind, name, version, text),
        )
        .await
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        self.call_with_faults("deleting a record", self.inner.delete_record(kind, name, version))
            .await
    }
}
