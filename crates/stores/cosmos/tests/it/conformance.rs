//! Runs the shared suites on this store. One record can have several positions here, so the
//! behaviours that compare positions have their own tests in `feed.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use azure_data_cosmos::feed::FeedScope;
use futures_util::TryStreamExt;
use postrider_conformance::clock::TokioClock;
use postrider_conformance::source::SourceHarness;
use postrider_conformance::store::{
    PositionTime, PruneUnit, StoreFeatures, StoreHarness, Support, WriterConcurrency,
};
use postrider_core::store::CountedBy;
use postrider_core::{
    Acquired, AttemptLog, BatchLimit, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress,
    DeadLetter, DeadLetterFilter, DeadLetterHead, DeadLetterId, DeadLetterState, DeadLetters,
    DocumentBatch, DocumentError, DocumentOperation, DocumentPage, DocumentRead, DocumentStore,
    ETag, Error, EventId, Feed, FeedPage, FeedSource, GroupName, Heartbeat, HeldLease, History,
    HistoryRow, Key, LaterEvents, LeaseInfo, Leases, NamedRecord, NamedRecords, NewDeadLetter,
    NewEvent, PageRequest, PartitionId, PollInterval, Position, Pruned, RelayId, Result, Retention,
    RetentionPolicy, SavedDocument, Source, Successor, Tally, Timestamp,
};
use postrider_store_cosmos::{CosmosStore, azure_data_cosmos};
use serde_json::Value;
use uuid::Uuid;

use crate::support::Fixture;

/// The store under the names that the suites have for partitions: numbers.
pub(crate) struct NumberedStore(CosmosStore);

/// All of a container with one range.
const WHOLE_RANGE: &str = "00-FF";

impl NumberedStore {
    /// The range of number 0 of 1; other names are the store's to refuse.
    fn to_range(partition: &PartitionId) -> PartitionId {
        match partition.to_numbers() {
            Some((0, 1)) => PartitionId::new(WHOLE_RANGE).expect("a valid name"),
            _ => partition.clone(),
        }
    }

    /// The other way.
    fn to_number(partition: PartitionId) -> PartitionId {
        match partition.as_str() {
            WHOLE_RANGE => PartitionId::numbered(0, 1),
            _ => partition,
        }
    }

    fn to_range_lease(lease: &HeldLease) -> HeldLease {
        let partition = Self::to_range(lease.partition());
        Self::move_lease(lease, partition)
    }

    fn move_lease(lease: &HeldLease, partition: PartitionId) -> HeldLease {
        let group = lease.group().clone();
        let holder = lease.holder().clone();
        HeldLease::granted(group, partition, holder, lease.epoch())
    }

    fn renumber_dead_letter(letter: DeadLetter) -> DeadLetter {
        DeadLetter { partition: Self::to_number(letter.partition), ..letter }
    }
}

#[async_trait]
impl Feed for NumberedStore {
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.0.later_events()
    }

    fn identity(&self) -> String {
        self.0.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        let partitions = self.0.partitions(consumer).await?;
        Ok(partitions.into_iter().map(Self::to_number).collect())
    }

    /// Documents that are no events have pages without entries; the suites take one for the head.
    async fn read(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        let range = Self::to_range(partition);
        let mut after = after.clone();
        loop {
            let page = Feed::read(&self.0, &range, &after, limit).await?;
            if !page.entries.is_empty() || page.ended.is_some() || page.position == after {
                return Ok(page);
            }
            after = page.position;
        }
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        self.0.head(&Self::to_range(partition)).await
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        self.0.position_at(&Self::to_range(partition), time).await
    }
}

#[async_trait]
impl NamedRecords for NumberedStore {
    async fn read_records(&self, kind: &str) -> Result<Vec<NamedRecord>> {
        self.0.read_records(kind).await
    }

    async fn write_record(&self, kind: &str, name: &str, version: u64, text: &str) -> Result<bool> {
        self.0.write_record(kind, name, version, text).await
    }

    async fn delete_record(&self, kind: &str, name: &str, version: u64) -> Result<()> {
        self.0.delete_record(kind, name, version).await
    }
}

#[async_trait]
impl History for NumberedStore {
    async fn insert_row(&self, number: u64, text: &str) -> Result<bool> {
        self.0.insert_row(number, text).await
    }

    async fn read_rows(&self, before: Option<u64>, limit: usize) -> Result<Vec<HistoryRow>> {
        self.0.read_rows(before, limit).await
    }
}

#[async_trait]
impl Leases for NumberedStore {
    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        self.0.relays(group).await
    }

    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        self.0.join(group, relay, ttl).await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        self.0.leave(group, relay).await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let answer = self.0.acquire(group, &Self::to_range(partition), relay, ttl).await?;
        Ok(match answer {
            Acquired::Held(lease) => Acquired::Held(Self::move_lease(&lease, partition.clone())),
            busy @ Acquired::Busy { .. } => busy,
        })
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let leases: Vec<HeldLease> =
            leases.iter().map(|lease| Self::to_range_lease(lease)).collect();
        self.0.heartbeat(group, &leases.iter().collect::<Vec<_>>(), ttl).await
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        self.0.release(&Self::to_range_lease(lease)).await
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let leases = self.0.leases(group).await?.into_iter();
        let named =
            |lease: LeaseInfo| LeaseInfo { partition: Self::to_number(lease.partition), ..lease };
        Ok(leases.map(named).collect())
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        self.0.reserve_rate(consumer, cost, max_ahead).await
    }
}

#[async_trait]
impl Checkpoints for NumberedStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.0.checkpoint(consumer, &Self::to_range(partition)).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        self.0.advance(&Self::to_range_lease(lease), consumer, to, tally).await
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        self.0.finish(&Self::to_range_lease(lease), consumer, successors).await
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let all = self.0.progress().await?.into_iter();
        let named = |one: ConsumerProgress| ConsumerProgress {
            partition: Self::to_number(one.partition),
            ..one
        };
        Ok(all.map(named).collect())
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        self.0.remove_consumer(consumer, idle).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.0.count_filtered().await
    }
}

#[async_trait]
impl DeadLetters for NumberedStore {
    async fn park(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        letters: &[NewDeadLetter],
    ) -> Result<u64> {
        self.0.park(&Self::to_range_lease(lease), consumer, letters).await
    }

    async fn blocked_keys(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        keys: &[Key],
    ) -> Result<Vec<Key>> {
        self.0.blocked_keys(consumer, &Self::to_range(partition), keys).await
    }

    async fn count_blocking(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<u64> {
        self.0.count_blocking(consumer, &Self::to_range(partition)).await
    }

    async fn released(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        after: Option<DeadLetterId>,
        limit: BatchLimit,
    ) -> Result<Vec<DeadLetter>> {
        let letters = self.0.released(consumer, &Self::to_range(partition), after, limit).await?;
        Ok(letters.into_iter().map(Self::renumber_dead_letter).collect())
    }

    async fn resolve(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        ids: &[DeadLetterId],
        counted_by: CountedBy,
    ) -> Result<()> {
        self.0.resolve(&Self::to_range_lease(lease), consumer, ids, counted_by).await
    }

    async fn list(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetter>> {
        let letters = self.0.list(filter, after, limit).await?;
        Ok(letters.into_iter().map(Self::renumber_dead_letter).collect())
    }

    async fn requeue(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.0.requeue(filter).await
    }

    async fn skip(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.0.skip(filter).await
    }

    async fn discard(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.0.discard(filter).await
    }

    async fn at(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<Option<DeadLetter>> {
        let letter = self.0.at(consumer, &Self::to_range(partition), position).await?;
        Ok(letter.map(Self::renumber_dead_letter))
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
        self.0.refuse(&Self::to_range_lease(lease), id, state, reason, attempts, log).await
    }

    async fn attempt_log(&self, id: DeadLetterId) -> Result<AttemptLog> {
        self.0.attempt_log(id).await
    }

    async fn list_heads(
        &self,
        filter: &DeadLetterFilter,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<DeadLetterHead>> {
        self.0.list_heads(filter, after, limit).await
    }

    async fn count(&self, filter: &DeadLetterFilter) -> Result<u64> {
        self.0.count(filter).await
    }
}

#[async_trait]
impl Retention for NumberedStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        self.0.prune(lease.map(Self::to_range_lease).as_ref(), policy).await
    }
}

/// A batch is of one logical partition: the suite's events, which have any key, get that one. And
/// it is JSON: what of the suite is none is a text.
#[async_trait]
impl DocumentStore for NumberedStore {
    async fn read(
        &self,
        partition_key: &str,
        id: &str,
        if_none_match: Option<&ETag>,
    ) -> Result<DocumentRead, Error> {
        DocumentStore::read(&self.0, partition_key, id, if_none_match).await
    }

    async fn read_page(&self, request: &PageRequest) -> Result<DocumentPage, Error> {
        self.0.read_page(request).await
    }

    async fn commit(&self, mut batch: DocumentBatch) -> Result<Vec<SavedDocument>, DocumentError> {
        for operation in &mut batch.operations {
            let document = match operation {
                DocumentOperation::Create(document) => document,
                DocumentOperation::Replace { document, .. } => document,
                DocumentOperation::Delete { .. } => continue,
            };
            if serde_json::from_slice::<Value>(&document.data).is_err() {
                let text = String::from_utf8_lossy(&document.data);
                document.data = Value::from(text).to_string().into();
            }
        }
        for event in &mut batch.events {
            *event = replace_key(event, &batch.partition_key);
        }
        self.0.commit(batch).await
    }
}

/// The event under another key.
fn replace_key(event: &NewEvent, key: &str) -> NewEvent {
    let id = event.id();
    let fields = event.clone().identified(|| EventId::from_uuid(Uuid::new_v4()));
    let key = Key::new(key).expect("a valid key");
    let mut keyed = NewEvent::builder(key, fields.topic().clone(), fields.event_type().clone())
        .payload(fields.content_type().clone(), fields.payload().clone())
        .headers(fields.headers().clone());
    if let Some(id) = id {
        keyed = keyed.id(id);
    }
    if let Some(time) = event.not_before() {
        keyed = keyed.not_before(time);
    }
    keyed.build().expect("it was within the limits before")
}

/// One range, events of any key in a transaction: it is as many batches as it has runs of a key.
pub(crate) struct CosmosHarness(Fixture);

#[async_trait]
impl StoreHarness for CosmosHarness {
    type Store = NumberedStore;
    type Transaction = Vec<NewEvent>;

    async fn fresh(partitions: u32) -> Self {
        Self(Fixture::new(partitions).await)
    }

    fn store(&self) -> Arc<NumberedStore> {
        Arc::new(NumberedStore(self.0.store.clone()))
    }

    fn features(&self) -> StoreFeatures {
        StoreFeatures {
            writers: WriterConcurrency::Concurrent,
            documents: Support::Yes,
            raising: Support::No,
            pruning: PruneUnit::Events,
            times: PositionTime::OfTheAppend,
        }
    }

    async fn begin(&self) -> Vec<NewEvent> {
        Vec::new()
    }

    async fn append(&self, open: &mut Vec<NewEvent>, events: &[NewEvent]) -> Result<Vec<EventId>> {
        open.extend_from_slice(events);
        Ok(Vec::new())
    }

    async fn append_ignoring_repeats(
        &self,
        open: &mut Vec<NewEvent>,
        events: &[NewEvent],
    ) -> Result<Vec<EventId>> {
        self.append(open, events).await
    }

    async fn write_row(&self, _: &mut Vec<NewEvent>, _: &str, _: &str) {
        panic!("the only behaviour with rows is skipped")
    }

    async fn read_row(&self, _: &str) -> Option<String> {
        panic!("the only behaviour with rows is skipped")
    }

    async fn commit(&self, open: Vec<NewEvent>) -> Result<()> {
        self.0.append(&open).await;
        Ok(())
    }

    async fn rollback(&self, open: Vec<NewEvent>) {
        drop(open);
    }

    /// The emulator lets nothing expire: what has is deleted, as the service would.
    async fn advance_time(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
        let container = self.0.store.container();
        let mortal = "SELECT c.id, c.partitionKey FROM c WHERE c.ttl = 1";
        let found = container.query_items::<Value>(mortal, FeedScope::full_container(), None).await;
        let found: Vec<Value> = found.expect("a query").try_collect().await.expect("documents");
        for document in found {
            let text = |name: &str| document[name].as_str().expect("a text").to_owned();
            let deleted = container.delete_item(text("partitionKey"), &text("id"), None).await;
            deleted.expect("it was there");
        }
    }

    async fn raise_partitions(&self, _: u32) -> Result<()> {
        Err(Error::unsupported("the service splits ranges by itself"))
    }
}

/// The same as a source; ranges are split where partitions of others are raised.
pub(crate) struct CosmosSource(Fixture);

#[async_trait]
impl SourceHarness for CosmosSource {
    async fn fresh(partitions: u32) -> Self {
        Self(Fixture::new(partitions).await)
    }

    fn source(&self) -> Arc<dyn Source> {
        let poll = PollInterval { busy: Duration::from_millis(1), idle: Duration::from_millis(20) };
        let store = Arc::new(self.0.store.clone());
        Arc::new(FeedSource::new(store, Arc::new(TokioClock::default()), poll))
    }

    async fn append(&self, events: &[NewEvent]) {
        self.0.append(events).await;
    }

    async fn advance_time(&self, duration: Duration) {
        // The database tells its time in seconds.
        tokio::time::sleep(duration + Duration::from_millis(1_100)).await;
    }

    fn raising_support(&self) -> Support {
        Support::No
    }

    async fn raise_partitions(&self, _: u32) -> Result<()> {
        Err(Error::unsupported("the service splits ranges by itself"))
    }
}

postrider_conformance::source_suite!(CosmosSource);

postrider_conformance::store_suite!(
    CosmosHarness,
    an_event_without_an_id_gets_one = "the harness bypasses the store's append",
    the_same_id_twice_is_refused = "the harness bypasses the store's append",
    the_same_id_twice_can_be_ignored = "the harness bypasses the store's append",
    too_many_events_are_refused_whole = "the harness bypasses the store's append",
    an_event_and_the_business_row_share_one_fate = "there are no rows beside documents",
    the_largest_payload_comes_back_whole = "a document holds at most 2 MB",
    an_oversize_letter_holds_retention = "a document holds at most 2 MB",
    a_late_commit_is_not_skipped = "a record has several positions",
    concurrent_readers_agree = "a record has several positions",
    a_replay_is_identical_from_every_record = "a record has several positions",
    checkpoints_that_move_together_are_each_fenced = "each range's checkpoint is written alone",
    positions_are_ulids_that_grow = "positions are not ULIDs",
    a_position_beyond_the_head_is_refused = "positions are not ULIDs",
    a_position_that_names_nothing_is_refused = "positions are not ULIDs",
    a_time_finds_the_records_from_then_on = "the service counts whole seconds",
    a_quiet_partition_gives_a_position = "the service assigns keys to ranges",
    a_key_stays_in_its_partition = "the service assigns keys to ranges",
    consumers_have_checkpoints_of_their_own = "the service assigns keys to ranges",
    a_position_below_the_horizon_is_refused_by_name = "positions have no order",
    an_event_waits_for_its_time_and_holds_no_other_back = "there are no events for later",
    due_events_move_by_time_and_then_by_append = "there are no events for later",
    a_moved_event_is_unchanged_and_in_its_keys_partition = "there are no events for later",
    a_cancellation_shares_the_fate_of_its_transaction = "there are no events for later",
    a_cancelled_id_can_be_given_another_time = "there are no events for later",
    an_id_is_unique_among_waiting_and_other_events = "there are no events for later",
    an_open_cancellation_holds_back_only_its_key = "there are no events for later",
    racing_moves_and_cancellations_agree = "there are no events for later",
    reservations_follow_each_other_up_to_their_bound = "there are no shared rates",
    an_idle_or_removed_consumer_starts_afresh = "there are no shared rates",
    a_document_is_read_with_its_version = "the service rewrites a document's JSON",
    a_continuation_of_another_type_or_store_is_refused = "emulated accounts share their ids",
    a_handler_runs_once_per_consumer_and_a_failed_one_may_run_again =
        "its inbox is part of a batch",
    of_several_deliveries_at_once_one_is_handled = "its inbox is part of a batch",
    the_note_shares_the_fate_of_the_callers_transaction = "its inbox is part of a batch",
    an_id_outlives_every_redelivery = "its inbox is part of a batch",
);
