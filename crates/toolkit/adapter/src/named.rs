//! Lets everything above an open source use the sinks' names, while the database keeps identities.
//!
//! Invariant: each name that goes in becomes an identity, and each identity that comes out becomes
//! a name. Only the feed is left as it is; see [`OpenSource::list_feed_partitions`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::CountedBy;
use postrider_core::{
    Acquired, Advance, AttemptLog, BatchLimit, Checkpoint, Checkpoints, ConsumerName,
    ConsumerProgress, DeadLetter, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState,
    DeadLetters, Duty, DutyTurn, GroupName, Heartbeat, HeldLease, Key, LaterEvents, LeaseInfo,
    Leases, NewDeadLetter, PartitionId, Position, Reader, RelayId, RelayStore, Result, SinkNames,
    Source, StartFrom, Successor, Tally,
};

use crate::{Log, LogMirror, LogStatus, MirrorState, OpenSource};

impl OpenSource {
    /// Makes the source and its stores follow [`RelayStore::names`].
    #[must_use]
    pub fn with_names(mut self) -> Self {
        let store = &mut self.store;
        let names = &store.names;
        self.source = Arc::new(Named::new(self.source, names));
        self.log = self.log.map(|log| Arc::new(Named::new(log, names)) as _);
        store.leases = Arc::new(Named::new(Arc::clone(&store.leases), names));
        store.checkpoints = Arc::new(Named::new(Arc::clone(&store.checkpoints), names));
        store.dead_letters = Arc::new(Named::new(Arc::clone(&store.dead_letters), names));
        self
    }

    /// Returns the partitions of the feed that a sink has to read now.
    ///
    /// # Errors
    /// When the database fails.
    pub async fn list_feed_partitions(&self, sink: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.feed.partitions(&self.store.names.to_id(sink)).await
    }
}

struct Named<T: ?Sized> {
    inner: Arc<T>,
    names: SinkNames,
}

impl<T: ?Sized> Named<T> {
    fn new(inner: Arc<T>, names: &SinkNames) -> Self {
        Self { inner, names: names.clone() }
    }

    fn id(&self, name: &ConsumerName) -> ConsumerName {
        self.names.to_id(name)
    }

    fn filter(&self, filter: &DeadLetterFilter) -> DeadLetterFilter {
        DeadLetterFilter {
            consumer: filter.consumer.as_ref().map(|it| self.id(it)),
            ..filter.clone()
        }
    }

    fn name_letter(&self, letter: DeadLetter) -> DeadLetter {
        DeadLetter { consumer: self.names.to_name(&letter.consumer), ..letter }
    }

    fn name_text(&self, id: &mut String) {
        if let Ok(known) = ConsumerName::new(id.as_str()) {
            *id = self.names.to_name(&known).to_string();
        }
    }
}

#[async_trait]
impl Source for Named<dyn Source> {
    fn identity(&self) -> String {
        self.inner.identity()
    }

    async fn partitions(&self, name: &ConsumerName) -> Result<Vec<PartitionId>> {
        self.inner.partitions(&self.id(name)).await
    }

    async fn open(
        &self,
        name: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        self.inner.open(&self.id(name), partition, from).await
    }

    fn can_start_aside(&self) -> bool {
        self.inner.can_start_aside()
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.inner.later_events()
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.inner.mark(partition).await
    }

    async fn has_passed(
        &self,
        name: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        self.inner.has_passed(&self.id(name), partition, checkpoint, mark).await
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        self.inner.work_on(duty).await
    }
}

#[async_trait]
impl Leases for Named<dyn Leases> {
    async fn join(&self, group: &GroupName, id: &RelayId, ttl: Duration) -> Result<Vec<RelayId>> {
        self.inner.join(group, id, ttl).await
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        self.inner.relays(group).await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        self.inner.leave(group, relay).await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        self.inner.acquire(group, partition, relay, ttl).await
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        self.inner.heartbeat(group, leases, ttl).await
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.inner.release(lease).await
    }

    fn poll_interval(&self) -> Duration {
        self.inner.poll_interval()
    }

    fn idle_poll_interval(&self, ttl: Duration) -> Duration {
        self.inner.idle_poll_interval(ttl)
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        self.inner.leases(group).await
    }

    async fn reserve_rate(
        &self,
        name: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        self.inner.reserve_rate(&self.id(name), cost, max_ahead).await
    }
}

#[async_trait]
impl Checkpoints for Named<dyn Checkpoints> {
    async fn checkpoint(
        &self,
        name: &ConsumerName,
        of: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.inner.checkpoint(&self.id(name), of).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        name: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        self.inner.advance(lease, &self.id(name), to, tally).await
    }

    async fn advance_together(
        &self,
        name: &ConsumerName,
        all: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        self.inner.advance_together(&self.id(name), all).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let counts = self.inner.count_filtered().await?.into_iter();
        Ok(counts.map(|(id, count)| (self.names.to_name(&id), count)).collect())
    }

    async fn list_losses(&self) -> Result<Vec<String>> {
        self.inner.list_losses().await
    }

    async fn clear_losses(&self, name: &ConsumerName) -> Result<bool> {
        // The description of a loss comes from the store, so its remedy names the identity.
        Ok(self.inner.clear_losses(&self.id(name)).await?
            || (self.id(name) != *name && self.inner.clear_losses(name).await?))
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        name: &ConsumerName,
        next: &[Successor],
    ) -> Result<()> {
        self.inner.finish(lease, &self.id(name), next).await
    }

    async fn flush(&self) {
        self.inner.flush().await;
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let mut rows = self.inner.progress().await?;
        rows.iter_mut().for_each(|row| row.consumer = self.names.to_name(&row.consumer));
        Ok(rows)
    }

    async fn remove_consumer(&self, name: &ConsumerName, idle: Option<&GroupName>) -> Result<bool> {
        self.inner.remove_consumer(&self.id(name), idle).await
    }
}

#[async_trait]
impl DeadLetters for Named<dyn DeadLetters> {
    async fn park(
        &self,
        lease: &HeldLease,
        name: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        self.inner.park(lease, &self.id(name), letters).await
    }

    async fn blocked_keys(
        &self,
        name: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        self.inner.blocked_keys(&self.id(name), partition, keys).await
    }

    async fn count_blocking(&self, name: &ConsumerName, partition: &PartitionId) -> Result<u64> {
        self.inner.count_blocking(&self.id(name), partition).await
    }

    async fn released(
        &self,
        name: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let letters = self.inner.released(&self.id(name), partition, after, limit).await?;
        Ok(letters.into_iter().map(|letter| self.name_letter(letter)).collect())
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        name: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        self.inner.resolve(lease, &self.id(name), ids, counted_by).await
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
        self.inner.refuse(lease, id, state, reason, attempts, log).await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        self.inner.attempt_log(id).await
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let letters = self.inner.list(&self.filter(filter), after, limit).await?;
        Ok(letters.into_iter().map(|letter| self.name_letter(letter)).collect())
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        let mut heads = self.inner.list_heads(&self.filter(filter), after, limit).await?;
        heads.iter_mut().for_each(|head| head.consumer = self.names.to_name(&head.consumer));
        Ok(heads)
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.inner.count(&self.filter(filter)).await
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.inner.requeue(&self.filter(filter)).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.inner.skip(&self.filter(filter)).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.inner.discard(&self.filter(filter)).await
    }

    async fn at(
        &self,
        name: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        Ok(self.inner.at(&self.id(name), partition, position).await?.map(|it| self.name_letter(it)))
    }
}

#[async_trait]
impl Log for Named<dyn Log> {
    fn describe_setup(&self) -> String {
        self.inner.describe_setup()
    }

    async fn check_ready(&self) -> Result<()> {
        self.inner.check_ready().await
    }

    async fn repair_copy(&self) -> Result<()> {
        self.inner.repair_copy().await
    }

    async fn read_status(&self) -> Result<LogStatus> {
        let mut status = self.inner.read_status().await?;
        status.consumers.iter_mut().for_each(|consumer| self.name_text(&mut consumer.name));
        Ok(status)
    }

    fn table_store(&self) -> Option<RelayStore> {
        self.inner.table_store()
    }

    async fn read_mirrors(&self) -> Vec<LogMirror> {
        let mut mirrors = self.inner.read_mirrors().await;
        let consumers = mirrors.iter_mut().flat_map(|mirror| &mut mirror.consumers);
        consumers.for_each(|consumer| self.name_text(&mut consumer.name));
        mirrors
    }

    fn list_mirror_states(&self) -> Vec<MirrorState> {
        let mut states = self.inner.list_mirror_states();
        states.iter_mut().flat_map(|it| &mut it.behind).for_each(|(id, _)| self.name_text(id));
        states
    }
}
