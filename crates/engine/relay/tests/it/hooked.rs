//! A store whose calls a test can watch, delay or fail.
//!
//! Invariant: without a hook, a call behaves like the inner store's.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::CountedBy;
use postrider_core::{
    Acquired, Advance, AttemptLog, BatchLimit, Checkpoint, Checkpoints, ConsumerName,
    ConsumerProgress, DeadLetter, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState,
    DeadLetters, Error, GroupName, Heartbeat, HeldLease, History, HistoryRow, Key, LeaseInfo,
    Leases, NamedRecord, NamedRecords, NewDeadLetter, News, PartitionId, Position, Pruned, RelayId,
    Result, Retention, RetentionPolicy, Successor, Tally,
};
use postrider_store_memory::MemoryStore;

/// A call that a test can intercept. `Released` is intercepted after its result is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Call {
    Checkpoint,
    Blocked,
    Park,
    Released,
    /// Listing the leases, which the coordinator does again and again.
    Leases,
    Heartbeat,
    Other(&'static str),
}

/// Returns how long a call is delayed, and whether it fails.
pub(crate) type Hook = dyn Fn(Call) -> (Duration, Option<Error>) + Send + Sync;

pub(crate) struct HookedStore {
    pub(crate) inner: MemoryStore,
    pub(crate) hook: Arc<Hook>,
    pub(crate) heartbeats: HeartbeatMode,
}

/// What a heartbeat brings along.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HeartbeatMode {
    Bare,
    WithNews,
}

impl HookedStore {
    async fn run_hook(&self, call: Call) -> Result<()> {
        let (wait, error) = (self.hook)(call);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        error.map_or(Ok(()), Err)
    }
}

#[async_trait]
impl Leases for HookedStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        self.run_hook(Call::Other("join")).await?;
        self.inner.join(group, relay, ttl).await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        self.run_hook(Call::Other("leave")).await?;
        self.inner.leave(group, relay).await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        self.run_hook(Call::Other("acquire")).await?;
        self.inner.acquire(group, partition, relay, ttl).await
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        self.inner.relays(group).await
    }

    /// As a store that keeps the holders alive by it.
    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        self.run_hook(Call::Heartbeat).await?;
        let renewals = self.inner.heartbeat(group, leases, ttl).await?.renewals;
        if self.heartbeats == HeartbeatMode::Bare {
            return Ok(Heartbeat { renewals, news: None });
        }
        let relays = self.inner.join(group, leases[0].holder(), ttl).await?;
        let requeued =
            DeadLetterFilter { state: Some(DeadLetterState::Requeued), ..Default::default() };
        let requeued = !self.inner.list(&requeued, None, 1).await?.is_empty();
        let store = postrider_core::RelayStore::from(Arc::new(self.inner.clone()));
        let revision = Some(store.read_wanted().await?.revision);
        Ok(Heartbeat { renewals, news: Some(News { relays, requeued, revision }) })
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.run_hook(Call::Other("release")).await?;
        self.inner.release(lease).await
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        self.run_hook(Call::Leases).await?;
        self.inner.leases(group).await
    }

    /// As a store that shares no rate limit.
    async fn reserve_rate(
        &self,
        _: &ConsumerName,
        _: Duration,
        _: Duration,
    ) -> Result<Option<Duration>> {
        Ok(None)
    }
}

#[async_trait]
impl Checkpoints for HookedStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.run_hook(Call::Checkpoint).await?;
        self.inner.checkpoint(consumer, partition).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        self.run_hook(Call::Other("advance")).await?;
        self.inner.advance(lease, consumer, to, tally).await
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        self.run_hook(Call::Other("advance")).await?;
        self.inner.advance_together(consumer, advances).await
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        self.run_hook(Call::Other("finish")).await?;
        self.inner.finish(lease, consumer, successors).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.inner.count_filtered().await
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        self.run_hook(Call::Other("progress")).await?;
        self.inner.progress().await
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        self.run_hook(Call::Other("remove_consumer")).await?;
        self.inner.remove_consumer(consumer, idle).await
    }
}

#[async_trait]
impl DeadLetters for HookedStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        self.run_hook(Call::Park).await?;
        self.inner.park(lease, consumer, letters).await
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        self.run_hook(Call::Blocked).await?;
        self.inner.blocked_keys(consumer, partition, keys).await
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        self.run_hook(Call::Other("blocking")).await?;
        self.inner.count_blocking(consumer, partition).await
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let letters = self.inner.released(consumer, partition, after, limit).await?;
        self.run_hook(Call::Released).await?;
        Ok(letters)
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        self.run_hook(Call::Other("resolve")).await?;
        self.inner.resolve(lease, consumer, ids, counted_by).await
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
        self.run_hook(Call::Other("refuse")).await?;
        self.inner.refuse(lease, id, state, reason, attempts, log).await
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        self.run_hook(Call::Other("list")).await?;
        self.inner.list(filter, after, limit).await
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        self.run_hook(Call::Other("list")).await?;
        self.inner.list_heads(filter, after, limit).await
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.run_hook(Call::Other("list")).await?;
        self.inner.count(filter).await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        self.inner.attempt_log(id).await
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.run_hook(Call::Other("requeue")).await?;
        self.inner.requeue(filter).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.run_hook(Call::Other("skip")).await?;
        self.inner.skip(filter).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.run_hook(Call::Other("discard")).await?;
        self.inner.discard(filter).await
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        self.run_hook(Call::Other("at")).await?;
        self.inner.at(consumer, partition, position).await
    }
}

#[async_trait]
impl Retention for HookedStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        self.run_hook(Call::Other("prune")).await?;
        self.inner.prune(lease, policy).await
    }
}

#[async_trait]
impl History for HookedStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        self.inner.insert_row(number, text).await
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        self.run_hook(Call::Other("read_rows")).await?;
        self.inner.read_rows(before, limit).await
    }
}

#[async_trait]
impl NamedRecords for HookedStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        self.run_hook(Call::Other("read_records")).await?;
        self.inner.read_records(kind).await
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        self.inner.write_record(kind, name, version, text).await
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        self.inner.delete_record(kind, name, version).await
    }
}
