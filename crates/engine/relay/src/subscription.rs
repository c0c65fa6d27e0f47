//! Passes a feed's events to a function of the application, without a broker.
//!
//! Invariant: a batch is delivered again until the handler accepts it. The next batch follows only
//! after the accepted batch is checkpointed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use postrider_core::{
    Attempt, AttemptLog, Batch, Clock, ConsumerName, DeadLetterState, Entry, Error, ErrorKind,
    GroupName, HeldLease, Jitter, LaterEvents, NewDeadLetter, PartitionId, Position, Reaction,
    ReadOutcome, Record, RelayId, RelayStore, Result, Retry, RetryPolicy, Source, StartFrom, Tally,
    react,
};
use tokio_util::sync::CancellationToken;

use crate::clock::SystemClock;
use crate::flow::reserve::MemoryReserve;
use crate::leases::coordinator::{Work, WorkExit};
use crate::leases::keeper::ActiveLease;
use crate::options::{Keeper, RelayOptions};
use crate::reading::{self, Page, ReaderHandle, ReaderTask};
use crate::relay::run_group;
use crate::start::Starter;
use crate::status::{PipelineStatus, RelayStatus};
use crate::store::ops::{STORE_BACKOFF, allow_retry};

/// How many times a database call is retried after a stop was requested. These retries take under
/// five seconds.
const LAST_TRIES: u32 = 5;

/// One batch for a subscriber: records of one partition, in feed order.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The name of the subscription and its checkpoint.
    pub consumer: ConsumerName,
    /// The partition that the records come from.
    pub partition: PartitionId,
    /// The records, in feed order; never empty.
    pub records: Vec<Record>,
    /// The position after this batch, which becomes the checkpoint. For an exactly-once effect, the
    /// handler writes this checkpoint in its own transaction, under `lease`.
    pub position: Position,
    /// The lease under which the batch was read.
    pub lease: Arc<HeldLease>,
}

/// The options of a subscription.
#[derive(Debug, Clone)]
pub struct SubscriptionOptions {
    /// The name of the subscription and its checkpoints. It must stay the same across restarts.
    pub name: ConsumerName,
    /// The id of this process. It must be unique for each start.
    pub instance: RelayId,
    /// Where the subscription starts if it has no checkpoint yet (default: the oldest record).
    pub from: StartFrom,
    /// The waits after a retryable error of the handler. The number of attempts is unlimited.
    pub retry: RetryPolicy,
    /// How long a lease lasts without renewal (default 5 s).
    pub lease_ttl: Duration,
}

impl SubscriptionOptions {
    /// Creates options with all defaults.
    pub fn new(name: ConsumerName, instance: RelayId) -> Self {
        let ttl = postrider_core::limits::LEASE_TTL_MS;
        Self {
            name,
            instance,
            from: StartFrom::Oldest,
            retry: RetryPolicy::default(),
            lease_ttl: Duration::from_millis(ttl),
        }
    }
}

/// Consumes a feed without a broker, with its own checkpoints. Instances with the same name share
/// the partitions.
pub struct Subscription {
    source: Arc<dyn Source>,
    store: RelayStore,
    clock: Arc<dyn Clock>,
    keeper: Keeper,
    options: SubscriptionOptions,
    status: RelayStatus,
}

impl Subscription {
    /// Creates a subscription to `source`. It keeps its state in `store`, which must be the
    /// source's own database.
    pub fn new(
        source: Arc<dyn Source>,
        store: impl Into<RelayStore>,
        options: SubscriptionOptions,
    ) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let status = RelayStatus::new(Arc::clone(&clock), vec![options.name.clone()]);
        Self { source, store: store.into(), clock, keeper: Keeper::OwnThread, options, status }
    }

    /// Replaces the system's clock and sets where leases are renewed, for a simulation or a test.
    #[must_use]
    pub fn clock(mut self, clock: Arc<dyn Clock>, keeper: Keeper) -> Self {
        self.status = RelayStatus::new(Arc::clone(&clock), vec![self.options.name.clone()]);
        self.clock = clock;
        self.keeper = keeper;
        self
    }

    /// Returns a handle that shows what the subscription is doing while it runs.
    pub fn status(&self) -> RelayStatus {
        self.status.clone()
    }

    /// Passes batches to `handler` until `stop` is cancelled. The current batch is finished first.
    ///
    /// A batch is retried after a `Transient` or `Throttled` error. Any other error halts the
    /// partition until a restart, and `status` reports that.
    ///
    /// # Errors
    /// Fails if the database is unusable at startup.
    pub async fn run<H, F>(self, handler: H, stop: CancellationToken) -> Result<()>
    where
        H: Fn(Delivery) -> F + Send + Sync + 'static,
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let group = GroupName::new(format!("subscription {}", self.options.name))
            .or_else(|_| GroupName::new(self.options.name.as_str()))?;
        let mut options = RelayOptions::new(group, self.options.instance.clone());
        options.lease_ttl = self.options.lease_ttl;
        options.keeper = self.keeper;
        options.check()?;
        let work = SubscriptionWork {
            source: Arc::clone(&self.source),
            store: self.store.clone(),
            clock: Arc::clone(&self.clock),
            options: self.options.clone(),
            status: self.status.clone(),
            handler: Box::new(move |delivery| Box::pin(handler(delivery))),
        };
        run_group(self.store, self.clock, options, Arc::new(work), self.status, stop).await
    }
}

struct SubscriptionWork {
    source: Arc<dyn Source>,
    store: RelayStore,
    clock: Arc<dyn Clock>,
    options: SubscriptionOptions,
    status: RelayStatus,
    handler: Box<dyn Fn(Delivery) -> BoxFuture<'static, Result<()>> + Send + Sync>,
}

#[async_trait]
impl Work for SubscriptionWork {
    async fn save_starts(&self) -> Result<()> {
        let (source, clock, holder) = (&*self.source, &*self.clock, &self.options.instance);
        let starter = Starter { source, store: &self.store, clock, holder, idle_group: None };
        starter.save(&self.options.name, &self.options.from).await
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.source.later_events()
    }

    async fn list_partitions(&self) -> Result<Vec<PartitionId>> {
        self.source.partitions(&self.options.name).await
    }

    async fn run(
        &self,
        held: ActiveLease,
        _partitions: usize,
        stop: CancellationToken,
    ) -> WorkExit {
        let partition = held.lease.partition().clone();
        let status = self.status.pipeline(&self.options.name, &partition);
        status.set_running(true, self.clock.elapsed());
        let ended = loop {
            // If a change of the source's settings makes its records outdated, the reader cancels
            // `round`. The next round then starts at the checkpoint.
            let round = stop.child_token();
            let ended = self.follow(&held, &status, &round).await;
            if stop.is_cancelled() || !round.is_cancelled() {
                break ended;
            }
        };
        status.set_running(false, self.clock.elapsed());
        match ended {
            Ok(()) => WorkExit::Done,
            Err(error) if error.kind() == ErrorKind::Fenced => WorkExit::LeaseLost,
            Err(error) if stop.is_cancelled() => {
                tracing::warn!(
                    event = "subscription_stopped",
                    %partition, subscription = %self.options.name,
                    error = %error.chain(), code = error.code_id(),
                    "the subscription stopped after an error; its last batch may be delivered again"
                );
                WorkExit::Done
            }
            Err(error) => {
                tracing::error!(
                    event = "subscription_halted",
                    %partition, subscription = %self.options.name,
                    error = %error.chain(), code = error.code_id(),
                    "the subscription is halted in this partition"
                );
                status.record_halt(self.clock.elapsed(), &error);
                stop.cancelled().await;
                WorkExit::Done
            }
        }
    }
}

impl SubscriptionWork {
    /// Returns how long the lease can still be trusted.
    fn check_lease(&self, held: &ActiveLease) -> Result<Duration> {
        let left = held.trust.remaining(self.clock.elapsed());
        left.ok_or_else(|| Error::fenced("the lease was not renewed in time"))
    }

    async fn follow(
        &self,
        held: &ActiveLease,
        status: &Arc<PipelineStatus>,
        stop: &CancellationToken,
    ) -> Result<()> {
        let consumer = &self.options.name;
        let partition = held.lease.partition();
        let checkpoint = self
            .retry_store_call(held, stop, || self.store.checkpoints.checkpoint(consumer, partition))
            .await?;
        let resume = checkpoint.map(|found| StartFrom::After(found.position));
        let mut reading = reading::start(ReaderTask {
            source: Arc::clone(&self.source),
            clock: Arc::clone(&self.clock),
            consumer: consumer.clone(),
            partition: partition.clone(),
            from: resume.unwrap_or_else(|| self.options.from.clone()),
            status: Arc::clone(status),
            // Each partition has its own memory reserve for large events, so that a failing handler
            // cannot stop other partitions by keeping that memory.
            reserve: MemoryReserve::new(0),
            recalled: stop.clone(),
        });
        loop {
            let left = self.check_lease(held)?;
            let read = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                read = reading.batches.recv() => read,
                () = self.clock.sleep(left) => continue,
            };
            let Page { outcome, large: _held, .. } = read.unwrap_or_else(|| {
                Err(Error::corrupt("the task that reads the source ended unexpectedly"))
            })?;
            match outcome {
                ReadOutcome::Batch(batch) => {
                    self.deliver_batch(held, status, &reading, batch, stop).await?;
                }
                ReadOutcome::Ended(successors) => {
                    let finish =
                        || self.store.checkpoints.finish(&held.lease, consumer, &successors);
                    return self.retry_store_call(held, stop, finish).await;
                }
            }
            if stop.is_cancelled() {
                return Ok(());
            }
        }
    }

    /// Hands one batch to the handler until it is accepted, then moves the checkpoint.
    async fn deliver_batch(
        &self,
        held: &ActiveLease,
        status: &PipelineStatus,
        reading: &ReaderHandle,
        batch: Batch,
        stop: &CancellationToken,
    ) -> Result<()> {
        let (records, letters) = split_entries(batch.entries);
        let published = records.len() as u64;
        let parked = letters.len() as u64;
        status.record_progress(self.clock.elapsed());
        status.outstanding.store(published, Ordering::Relaxed);
        if !letters.is_empty() {
            let park = || self.store.dead_letters.park(&held.lease, &self.options.name, &letters);
            self.retry_store_call(held, stop, park).await?;
        }
        let accepted = records.is_empty()
            || self.call_handler(held, records, batch.position.clone(), stop).await?;
        if !accepted {
            return Ok(());
        }
        let tally = Tally { published, parked, filtered: 0 };
        let lease = &held.lease;
        let name = &self.options.name;
        self.retry_store_call(held, stop, || {
            self.store.checkpoints.advance(lease, name, &batch.position, tally)
        })
        .await?;
        reading.confirm(batch.position);
        status.published.fetch_add(published, Ordering::Relaxed);
        status.parked.fetch_add(parked, Ordering::Relaxed);
        status.outstanding.store(0, Ordering::Relaxed);
        status.record_progress(self.clock.elapsed());
        Ok(())
    }

    /// Calls the handler until it accepts the batch. Returns false if `stop` is cancelled between
    /// two attempts.
    async fn call_handler(
        &self,
        held: &ActiveLease,
        records: Vec<Record>,
        position: Position,
        stop: &CancellationToken,
    ) -> Result<bool> {
        let delivery = Delivery {
            consumer: self.options.name.clone(),
            partition: held.lease.partition().clone(),
            records,
            position,
            lease: Arc::clone(&held.lease),
        };
        let endless = self.options.retry.clone().max_attempts(u32::MAX);
        let mut attempt = 1u32;
        loop {
            self.check_lease(held)?;
            let Err(error) = (self.handler)(delivery.clone()).await else { return Ok(true) };
            let wait = match react(error.kind(), Attempt(attempt), &endless, Jitter::NONE) {
                Reaction::RetryAfter(wait) => wait,
                Reaction::Park | Reaction::Skip | Reaction::Halt | Reaction::StepDown => {
                    self.status.pipeline(&delivery.consumer, &delivery.partition).blame_sink();
                    return Err(error);
                }
            };
            tracing::warn!(
                event = "handler_failed",
                partition = %delivery.partition, subscription = %delivery.consumer,
                position = %delivery.position, attempt, error = %error.chain(),
                code = error.code_id(),
                "the handler failed; retrying"
            );
            attempt = attempt.saturating_add(1).min(u32::MAX - 1);
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(false),
                () = self.clock.sleep(wait) => {}
            }
        }
    }

    /// Retries a database call while the lease is trusted. After `stop`, only a few attempts
    /// remain.
    async fn retry_store_call<T, R: Future<Output = Result<T>>>(
        &self,
        held: &ActiveLease,
        stop: &CancellationToken,
        call: impl Fn() -> R,
    ) -> Result<T> {
        let mut last_tries = LAST_TRIES;
        let may_go_on = |error: &Error| {
            self.check_lease(held).map_err(|fenced| fenced.with_source(error.clone()))?;
            if stop.is_cancelled() {
                last_tries = last_tries.checked_sub(1).ok_or_else(|| error.clone())?;
            }
            Ok(())
        };
        Retry::new("database access", STORE_BACKOFF)
            .for_sink(held.lease.partition(), &self.options.name)
            .run(&*self.clock, || call().map_err(allow_retry), may_go_on)
            .await
    }
}

/// Splits entries into readable records and dead letters for the malformed ones.
fn split_entries(entries: Vec<Entry>) -> (Vec<Record>, Vec<NewDeadLetter>) {
    let mut records = Vec::new();
    let mut letters = Vec::new();
    for entry in entries {
        match entry {
            Entry::Record(record) => records.push(record),
            Entry::Malformed(malformed) => letters.push(NewDeadLetter {
                reason: malformed.to_notice().to_reason(),
                entry: Entry::Malformed(malformed),
                state: DeadLetterState::Skipped,
                attempts: 0,
                log: AttemptLog::default(),
            }),
        }
    }
    (records, letters)
}
