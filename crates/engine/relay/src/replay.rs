//! Replay: sends a range of a feed to a sink again, without touching checkpoints.
//!
//! Invariant: events keep their ids unless the caller asks for new ids, and the events of a key are
//! sent in feed order.

use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesOrdered, StreamExt};
use postrider_core::{
    Attempt, Clock, ConsumerName, DeadLetters, Entry, Error, EventFilter, EventId, Feed, Jitter,
    Key, Leases, Outcome, PartitionId, Position, Publish, Reaction, Record, Result, RetryPolicy,
    Sink, StartFrom, Successor, Timestamp, react,
};

use crate::call::{publish_within, settle_chain};
use crate::flow::limiter::RateLimiter;
use crate::flow::rate::RateLimit;
use crate::lanes::{CallKind, Chains, Item, Lanes, Origin};
use crate::reading::PAGE;
use crate::status::pause::describe_pause;

/// In effect no limit. `Duration::MAX` would overflow where a sink computes its deadline.
const DEFAULT_PUBLISH_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Sends a range of a feed to a sink again.
///
/// As in a relay, an event has failed if the sink returns no outcome for it, or if its call takes
/// longer than `publish_timeout`.
#[non_exhaustive]
pub struct Replay {
    /// The outbox's feed.
    pub feed: Arc<dyn Feed>,
    /// The destination. With `None`, the replay only counts events.
    pub sink: Option<Arc<dyn Sink>>,
    /// The clock for waits between attempts.
    pub clock: Arc<dyn Clock>,
    /// Where in the feed the replay begins.
    pub from: StartFrom,
    /// Events appended after this time are left out.
    pub to_time: Option<Timestamp>,
    /// Events after this position are left out.
    pub to_position: Option<Position>,
    /// If set, only events of this key are sent.
    pub key: Option<Key>,
    /// Generates a new id for each event, so that brokers and inboxes do not drop it as a
    /// duplicate.
    pub new_ids: Option<Box<dyn Fn() -> EventId + Send + Sync>>,
    /// How failed events are retried. After its last attempt, an event is reported and skipped.
    pub retry: RetryPolicy,
    /// Only events that pass this filter are sent. Set it to the filter that the sink has in the
    /// relay.
    pub filter: EventFilter,
    /// How long one call to the sink may take. By default, only the sink's own timeouts apply.
    pub publish_timeout: Duration,
    limit: Option<(RateLimiter, Arc<dyn Leases>)>,
    letters: Option<SinkDeadLetters>,
}

/// Where the dead letters of the replay's sink are.
struct SinkDeadLetters {
    store: Arc<dyn DeadLetters>,
    sink: ConsumerName,
    partitions: Vec<PartitionId>,
}

impl SinkDeadLetters {
    async fn find_blocked_keys(
        &self,
        read_from: &PartitionId,
        records: &[Record],
    ) -> Result<Vec<Key>> {
        let keys: HashSet<&Key> = records.iter().map(|record| record.event.key()).collect();
        let keys: Vec<Key> = keys.into_iter().cloned().collect();
        // The sink's partitions differ from the feed's after a split, or if it reads a log.
        let is_same = self.partitions.contains(read_from);
        let mut blocked = Vec::new();
        for partition in &self.partitions {
            if !keys.is_empty() && (!is_same || partition == read_from) {
                blocked.extend(self.store.blocked_keys(&self.sink, partition, &keys).await?);
            }
        }
        Ok(blocked)
    }
}

/// The progress of a replay.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplayProgress {
    /// The number of records read.
    pub read: u64,
    /// The number of events that match the replay's key and filter.
    pub matched: u64,
    /// The number of events that the sink confirmed.
    pub published: u64,
    /// The number of confirmed events that the broker already had. The broker may not have
    /// published these duplicates again.
    pub duplicates: u64,
    /// The append time of the last record read.
    pub at: Timestamp,
}

/// An event that a replay could not deliver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayFailure {
    /// The event's position.
    pub position: Position,
    /// The event's key.
    pub key: Key,
    /// Why the event was not confirmed.
    pub reason: String,
}

/// What a replay did, or would do if it had a sink.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReplayReport {
    /// The counts at the end of the replay.
    pub progress: ReplayProgress,
    /// The first 1,000 events that were not confirmed.
    pub failed: Vec<ReplayFailure>,
    /// The number of events that were not confirmed. If the replay has a sink, it includes each
    /// event of a blocked key.
    pub failures: u64,
    /// The number of events in the range that the filter left out.
    pub filtered: u64,
    /// The first 1,000 keys that a dead letter blocks, and how many of their events match.
    pub blocked: BTreeMap<Key, u64>,
    /// How many keys are blocked.
    pub blocked_keys: u64,
    /// How many matching events the blocked keys have.
    pub blocked_events: u64,
}

impl ReplayReport {
    fn record_failure(&mut self, position: &Position, key: &Key, reason: &str) {
        self.failures += 1;
        if self.failed.len() < MAX_REPORTED {
            let (position, key) = (position.clone(), key.clone());
            self.failed.push(ReplayFailure { position, key, reason: reason.to_owned() });
        }
    }

    fn record_blocked(&mut self, key: &Key) {
        self.blocked_events += 1;
        if self.blocked.len() < MAX_REPORTED || self.blocked.contains_key(key) {
            *self.blocked.entry(key.clone()).or_default() += 1;
        }
    }
}

const KEY_IS_BLOCKED: &str =
    "a dead letter blocks this event's key; requeue or skip the dead letter, then replay this key";

/// Failures are logged from this round of retries on, because most problems end within a second.
const LOG_FROM_ROUND: u32 = 4;
const MAX_REPORTED: usize = 1_000;

impl Replay {
    /// Creates a replay of everything in `feed` from `from` on. It only counts until `sink` is set.
    pub fn new(feed: Arc<dyn Feed>, from: StartFrom, clock: Arc<dyn Clock>) -> Self {
        Self {
            feed,
            sink: None,
            clock,
            from,
            to_time: None,
            to_position: None,
            key: None,
            new_ids: None,
            retry: RetryPolicy::default(),
            filter: EventFilter::default(),
            publish_timeout: DEFAULT_PUBLISH_TIMEOUT,
            limit: None,
            letters: None,
        }
    }

    /// Leaves out the keys that wait behind dead letters of `sink`, and reports their events as
    /// failed. Without this call, a replayed event can overtake a parked event of its key.
    ///
    /// `partitions` are the partitions that the relay's source lists for `sink`.
    pub fn hold_back_blocked_keys(
        &mut self,
        store: Arc<dyn DeadLetters>,
        sink: ConsumerName,
        partitions: Vec<PartitionId>,
    ) {
        self.letters = Some(SinkDeadLetters { store, sink, partitions });
    }

    /// Shares the rate limit of `sink` with its relays, through their `store`.
    ///
    /// # Errors
    /// `Permanent` if the limit is out of range.
    pub fn limit_rate(
        &mut self,
        store: Arc<dyn Leases>,
        sink: ConsumerName,
        rate: RateLimit,
    ) -> Result<()> {
        rate.check()?;
        self.limit = Some((RateLimiter::new(rate, sink), store));
        Ok(())
    }

    /// Sends the range, partition by partition, calling `progress` after each page.
    ///
    /// # Errors
    /// Fails if the feed can't be read, or if the start is below the retention horizon.
    pub async fn run(
        &self,
        consumer: &ConsumerName,
        mut progress: impl FnMut(&ReplayProgress) + Send,
    ) -> Result<ReplayReport> {
        let mut report = ReplayReport::default();
        let begun = self.feed.partitions(consumer).await?;
        let mut partitions: Vec<_> = begun.into_iter().map(|begun| (begun, None)).collect();
        // A key stays blocked even if its dead letters are delivered or skipped during the replay.
        // Otherwise its later events would be sent without the earlier events that were left out.
        let mut blocked = HashSet::new();
        let mut at = 0;
        while let Some((partition, from)) = partitions.get(at).cloned() {
            at += 1;
            let after = match from {
                Some(after) => after,
                None => self.from.locate(&*self.feed, &partition).await?,
            };
            let successors = self
                .replay_partition(&partition, after, &mut blocked, &mut report, &mut progress)
                .await?;
            for Successor { partition, from } in successors {
                if partitions.iter().all(|(known, _)| *known != partition) {
                    partitions.push((partition, Some(from)));
                }
            }
        }
        report.blocked_keys = blocked.len() as u64;
        Ok(report)
    }

    /// Sends one record that the caller has read from `partition`, whatever the range is. The
    /// filter, the blocked keys and the rate limit apply as in [`run`](Self::run).
    ///
    /// # Errors
    /// Fails if the dead letters or the rate limit can't be read.
    pub async fn run_one(
        &self,
        partition: &PartitionId,
        record: Record,
        mut progress: impl FnMut(&ReplayProgress) + Send,
    ) -> Result<ReplayReport> {
        let mut report = ReplayReport::default();
        let mut blocked = HashSet::new();
        self.replay_records(partition, vec![record], &mut blocked, &mut report, &mut progress)
            .await?;
        report.blocked_keys = blocked.len() as u64;
        Ok(report)
    }

    /// Sends a partition's records after a position, and returns its successors.
    #[inline(never)]
    fn replay_partition<'a>(
        &'a self,
        partition: &'a PartitionId,
        mut after: Position,
        blocked: &'a mut HashSet<Key>,
        report: &'a mut ReplayReport,
        progress: &'a mut (dyn FnMut(&ReplayProgress) + Send),
    ) -> BoxFuture<'a, Result<Vec<Successor>>> {
        Box::pin(async move {
            loop {
                let mut page = self.feed.read(partition, &after, PAGE).await?;
                if self.feed.has_pruned_after(partition, &after).await? {
                    return Err(Error::permanent(format!(
                        "retention has deleted events that the replay needs from partition \
                         {partition}"
                    ))
                    .with_remedy("start the replay later, or at `oldest`"));
                }
                if page.entries.is_empty()
                    && let Some(successors) = page.ended.take()
                {
                    return Ok(successors);
                }
                if self.feed.is_head(&page, &after) {
                    return Ok(Vec::new());
                }
                after = page.position;
                let mut records = Vec::new();
                let mut past_the_end = false;
                for entry in page.entries {
                    let Entry::Record(record) = entry else { continue };
                    if self.is_past(&record) {
                        past_the_end = true;
                        break;
                    }
                    records.push(record);
                }
                self.replay_records(partition, records, blocked, report, progress).await?;
                if past_the_end {
                    return Ok(Vec::new());
                }
            }
        })
    }

    /// Counts records that lie in the range, and sends those that match and are not blocked.
    async fn replay_records(
        &self,
        partition: &PartitionId,
        read: Vec<Record>,
        blocked: &mut HashSet<Key>,
        report: &mut ReplayReport,
        progress: &mut (dyn FnMut(&ReplayProgress) + Send),
    ) -> Result<()> {
        let mut records = Vec::new();
        for record in read {
            report.progress.read += 1;
            report.progress.at = record.appended_at;
            if self.key.as_ref().is_some_and(|key| key != record.event.key()) {
                continue;
            }
            if self.filter.is_match(&record.event) {
                report.progress.matched += 1;
                records.push(self.prepare_record(record));
            } else {
                report.filtered += 1;
            }
        }
        if let Some(letters) = &self.letters {
            blocked.extend(letters.find_blocked_keys(partition, &records).await?);
        }
        for held in records.extract_if(.., |record| blocked.contains(record.event.key())) {
            report.record_blocked(held.event.key());
            if self.sink.is_some() {
                report.record_failure(&held.position, held.event.key(), KEY_IS_BLOCKED);
            }
        }
        if let Some(sink) = &self.sink {
            self.send(&**sink, partition, records, report, progress).await?;
        }
        progress(&report.progress);
        Ok(())
    }

    fn is_past(&self, record: &Record) -> bool {
        let late = self.to_time.is_some_and(|to| record.appended_at > to);
        // Positions of a feed are ULIDs, ordered bytewise.
        let beyond =
            self.to_position.as_ref().is_some_and(|to| record.position.as_bytes() > to.as_bytes());
        late || beyond
    }

    fn prepare_record(&self, record: Record) -> Record {
        match &self.new_ids {
            Some(fresh) => Record { event: record.event.with_id(fresh()), ..record },
            None => record,
        }
    }

    /// Sends one page; returns when each of its events is confirmed or reported.
    async fn send(
        &self,
        sink: &dyn Sink,
        partition: &PartitionId,
        records: Vec<Record>,
        report: &mut ReplayReport,
        progress: &mut (dyn FnMut(&ReplayProgress) + Send),
    ) -> Result<()> {
        let mut lanes = Lanes::default();
        for (seq, record) in records.into_iter().enumerate() {
            lanes.push(Item::new(Entry::Record(record), Origin::Feed(seq as u64)));
        }
        // Counts the consecutive rounds in which some event failed.
        let mut failed_rounds = 0u32;
        while lanes.has_ready_where(|_| true) {
            let mut waits = Vec::new();
            for (chains, outcomes) in self.send_round(sink, partition, &mut lanes).await? {
                waits.extend(self.settle(&mut lanes, chains, outcomes, report));
            }
            if self.limit.is_some() {
                // Under a rate limit a page may take minutes, so report progress after each round.
                progress(&report.progress);
            }
            let again = waits.into_iter().rev().max_by_key(|(wait, _)| *wait);
            failed_rounds = if again.is_some() { failed_rounds.saturating_add(1) } else { 0 };
            if let Some((pause, error)) = again {
                // An operator waits for this command. Without a log line, a sink that is down would
                // look like a slow one.
                if let Some(text) = describe_pause(&error, self.clock.now()) {
                    tracing::warn!(
                        event = "replay_throttled",
                        %partition, error = %text, "the sink asked for a pause"
                    );
                } else if failed_rounds >= LOG_FROM_ROUND && failed_rounds.is_power_of_two() {
                    tracing::warn!(
                        event = "replay_delivery_failed",
                        %partition, attempt = failed_rounds, error = %error.chain(),
                        code = error.code_id(),
                        "delivery of some events failed; retrying"
                    );
                }
                self.clock.sleep(pause).await;
            }
        }
        Ok(())
    }

    /// Makes as many concurrent calls as the sink allows. Each call starts as soon as the rate
    /// limit permits.
    async fn send_round(
        &self,
        sink: &dyn Sink,
        partition: &PartitionId,
        lanes: &mut Lanes,
    ) -> Result<Vec<(Chains, Vec<Outcome>)>> {
        let mut calls = FuturesOrdered::new();
        let mut done = Vec::new();
        for _ in 0..sink.capabilities().max_in_flight.max(1) {
            let mut kinds = [CallKind::First, CallKind::Retry].into_iter();
            let Some(kind) = kinds.find(|kind| lanes.has_ready(*kind)) else { break };
            let mut limits = sink.capabilities();
            while let Some((limiter, store)) = &self.limit {
                let wanted = lanes.count_sendable(kind, &limits, |_| true).max(1);
                let mut request = pin!(limiter.acquire(wanted, &**store, &*self.clock));
                let permitted = loop {
                    tokio::select! {
                        biased;
                        Some(call) = calls.next() => done.push(call),
                        permitted = &mut request => break permitted,
                    }
                };
                if !permitted.as_ref().is_err_and(Error::is_retryable) {
                    limits.max_batch_records = permitted?;
                    break;
                }
            }
            let mut records = Vec::new();
            let chains = lanes.take(kind, &limits, &mut records, |_| true);
            calls.push_back(async move {
                let publish = Publish::new(partition, &records);
                (chains, publish_within(sink, publish, self.publish_timeout, &*self.clock).await)
            });
        }
        done.extend(calls.collect::<Vec<_>>().await);
        Ok(done)
    }

    /// Applies one call's outcomes; returns how long each failed key must wait, and why.
    fn settle(
        &self,
        lanes: &mut Lanes,
        chains: Chains,
        outcomes: Vec<Outcome>,
        report: &mut ReplayReport,
    ) -> Vec<(Duration, Error)> {
        let mut outcomes = outcomes.into_iter();
        let mut again = Vec::new();
        for (lane, taken) in chains.taken {
            let mut left = true;
            let progress = &mut report.progress;
            let failure = settle_chain(&mut outcomes, taken, |is_duplicate| {
                left = lanes.pop(lane).1;
                progress.published += 1;
                progress.duplicates += u64::from(is_duplicate);
            });
            if let Some(error) = failure {
                let tries = lanes.attempts_mut(lane);
                tries.all = tries.all.saturating_add(1);
                // An unsafe destination says nothing about the event, which waits for its repair.
                let (attempt, policy) = if error.is_unsafe_destination() {
                    (tries.all.min(u32::MAX - 1), self.retry.clone().max_attempts(u32::MAX))
                } else {
                    tries.counted = tries.counted.saturating_add(1);
                    (tries.counted, self.retry.clone())
                };
                match react(error.kind(), Attempt(attempt), &policy, Jitter::NONE) {
                    Reaction::RetryAfter(wait) => again.push((wait, error)),
                    Reaction::Park | Reaction::Skip | Reaction::Halt | Reaction::StepDown => {
                        let key = lanes.key(lane).clone();
                        let (item, more) = lanes.pop(lane);
                        left = more;
                        report.record_failure(item.entry.position(), &key, &error.chain());
                    }
                }
            }
            if left {
                lanes.make_ready(lane);
            }
        }
        again
    }
}
