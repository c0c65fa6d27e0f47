//! One sink's work in one partition: the loop from reading to checkpoint.
//!
//! What lives here: the state, the loop and its timers. What does not: what a batch (`enqueue.rs`),
//! a call (`dispatch.rs`), an outcome (`settle.rs`) or a stop (`drain.rs`) changes.
//! Invariant: nothing is sent after the trust window; one task owns all state, so that every
//! decision sees all that was decided before.

mod calls;
mod dispatch;
mod drain;
mod enqueue;
mod letters;
mod outage_state;
mod permits;
mod phase;
mod probe;
mod release;
mod release_schedule;
mod set_aside;
mod settle;
mod sweep;
mod withhold;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::{
    Backoff, Batch, CallState, Capabilities, DeadLetter, Error, ErrorKind, EventFilter, Jitter,
    Key, Outcome, PartitionId, ReadOutcome, Result, Retry, Sink, Source, StartFrom,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::controls::ControlWatch;
use crate::controls::filter::ControlFilter;
use crate::flow::limiter::RateLimiter;
use crate::flow::outage::SharedOutage;
use crate::flow::quota::Quota;
use crate::flow::reserve::MemoryReserve;
use crate::lanes::{Blame, CallKind, Chains, LaneId, Lanes};
use crate::leases::keeper::LatestNews;
use crate::leases::trust::Trust;
use crate::metrics::{CallHistograms, Labels};
use crate::options::SinkOptions;
use crate::reading::{self, LargeEventGuard, Page, ReaderHandle, ReaderTask};
use crate::shared::Budget;
use crate::status::log_limit::LogLimit;
use crate::status::{PipelineStatus, RecentFailures, SinkState};
use crate::store::ops::{StoreOp, StoreOps, StoreWriter};
use crate::window::{Seq, Window};
use calls::CallScheduler;
use letters::LetterState;
use outage_state::OutageState;
use permits::{Permits, REPORT_EVERY};
use phase::Phase;
use release_schedule::RELEASE_EVERY;

pub(crate) use phase::Exit;

/// Longest the loop sleeps when nothing is due.
const IDLE_WAIT: Duration = Duration::from_secs(60);

/// What one pipeline needs.
pub(crate) struct PipelineContext {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) sink: Arc<dyn Sink>,
    pub(crate) writer: StoreWriter,
    pub(crate) trust: Arc<Trust>,
    pub(crate) news: Arc<LatestNews>,
    pub(crate) controls: ControlWatch,
    pub(crate) options: SinkOptions,
    pub(crate) filter: EventFilter,
    pub(crate) limiter: Option<Arc<RateLimiter>>,
    /// How many partitions the source has.
    pub(crate) partitions: usize,
    pub(crate) failures: RecentFailures,
    pub(crate) labels: Labels,
    /// This partition's share of the sink's budget.
    pub(crate) budget: Budget,
    pub(crate) reserve: MemoryReserve,
    pub(crate) outage: SharedOutage,
    pub(crate) quota: Quota,
    pub(crate) drain_timeout: Duration,
    pub(crate) checkpoint_every: Duration,
    pub(crate) status: Arc<PipelineStatus>,
    pub(crate) seed: u64,
}

struct CallResult {
    kind: CallKind,
    chains: Chains,
    outcomes: Vec<Outcome>,
    /// The sink's successes when the call began.
    successes: u64,
}

/// A batch whose keys are being looked up among the dead letters.
struct Lookup {
    batch: Batch,
    blocked: BoxFuture<'static, Result<HashSet<Key>>>,
}

/// A read of released dead letters, and of the count of those that block keys.
type ReleasedRead = BoxFuture<'static, Result<(Vec<DeadLetter>, u64)>>;

enum Signal {
    Stop,
    Recalled,
    ControlsChanged,
    Written(StoreOp, Result<()>),
    Published(CallResult),
    SinkPanicked,
    LookedUp(Result<HashSet<Key>>),
    Released(Result<(Vec<DeadLetter>, u64)>),
    Read(Option<Result<Page>>),
    Timer,
}

struct Pipeline {
    context: PipelineContext,
    phase: Phase,

    // From the source to the lanes.
    reading: Option<ReaderHandle>,
    recalled: CancellationToken,
    large: Option<LargeEventGuard>,
    lookup: Option<Lookup>,
    lanes: Lanes,
    withheld: ControlFilter,

    // From the lanes to the sink.
    limits: Capabilities,
    calls: CallScheduler,
    permits: Option<Permits>,
    /// Whether a probe waits for a permit.
    is_probe_delayed: bool,
    histograms: CallHistograms,
    publishes: JoinSet<CallResult>,
    sink_state: Arc<CallState>,

    // Events that fail.
    outage: OutageState,
    retries: BinaryHeap<Reverse<(Duration, LaneId)>>,
    rng: StdRng,
    failures: LogLimit,
    pauses: LogLimit,
    /// When to look next for lanes that keep failing, if memory is low.
    room_at: Duration,
    /// The oldest unfinished record, and since when it has been the oldest.
    oldest: (Seq, Duration),

    // Dead letters.
    letters: LetterState,
    release: Option<ReleasedRead>,
    release_retry: Retry,

    // From outcomes to the checkpoint.
    window: Window,
    ops: StoreOps,
    checkpoint_at: Duration,
    /// Whether the reader waits for the checkpoint after its last batch.
    is_at_barrier: bool,
}

/// Runs one sink in one partition until `stop`, the end of the lease or of the partition.
pub(crate) async fn run(context: PipelineContext, stop: CancellationToken) -> Exit {
    let status = Arc::clone(&context.status);
    let consumer = context.writer.consumer.clone();
    let partition = context.writer.lease.partition().clone();
    let clock = Arc::clone(&context.writer.clock);
    status.set_running(true);
    status.set_state(SinkState::Flowing);
    let started = tokio::select! {
       biased;
        () = stop.cancelled() => None,
        started = Pipeline::start(context) => Some(started),
    };
    let exit = match started {
        None => Exit::Drained,
        Some(Ok(pipeline)) => pipeline.run(&stop).await,
        Some(Err(error)) if error.kind() == ErrorKind::Fenced => Exit::LeaseLost,
        Some(Err(error)) => Exit::Halted(error),
    };
    if let Exit::Halted(error) = &exit {
        tracing::error!(
            event = "sink_halted",
            %partition, sink = %consumer, error = %error.chain(), code = error.code_id(),
            "the sink is halted in this partition until it is restarted"
        );
        status.record_halt(clock.elapsed(), error);
    }
    status.set_running(false);
    exit
}

impl Pipeline {
    async fn start(context: PipelineContext) -> Result<Self> {
        let consumer = context.writer.consumer.clone();
        let partition = context.writer.lease.partition().clone();
        let (from, blocking) = load(&context).await?;
        let recalled = CancellationToken::new();
        let reading = reading::start(ReaderTask {
            source: Arc::clone(&context.source),
            clock: Arc::clone(&context.writer.clock),
            consumer,
            partition,
            from,
            status: Arc::clone(&context.status),
            reserve: context.reserve.clone(),
            recalled: recalled.clone(),
        });
        let now = context.writer.clock.elapsed();
        Ok(Self {
            limits: context.sink.capabilities(),
            lanes: if context.limiter.is_some() { Lanes::oldest_first() } else { Lanes::default() },
            permits: context.limiter.clone().map(|one| Permits::new(one, context.partitions)),
            is_probe_delayed: false,
            withheld: ControlFilter::default(),
            window: Window::default(),
            outage: OutageState::new(context.outage.clone()),
            ops: StoreOps::new(context.writer.clone(), blocking),
            reading: Some(reading),
            recalled,
            publishes: JoinSet::new(),
            sink_state: Arc::default(),
            calls: CallScheduler::default(),
            histograms: CallHistograms::register(&context.labels, &context.writer.consumer),
            retries: BinaryHeap::new(),
            large: None,
            lookup: None,
            release: None,
            letters: LetterState::new(blocking, context.budget.bytes()),
            release_retry: context
                .writer
                .retry("reading dead letters", Backoff::fixed(RELEASE_EVERY)),
            failures: LogLimit::default(),
            pauses: LogLimit::default(),
            room_at: Duration::ZERO,
            oldest: (0, now),
            checkpoint_at: now + context.checkpoint_every,
            is_at_barrier: false,
            phase: Phase::Reading,
            rng: StdRng::seed_from_u64(context.seed),
            context,
        })
    }

    async fn run(mut self, stop: &CancellationToken) -> Exit {
        self.apply_controls();
        loop {
            let now = self.context.writer.clock.elapsed();
            if self.context.trust.remaining(now).is_none() {
                tracing::warn!(
                    event = "lease_expired",
                    partition = %self.partition(), sink = %self.context.writer.consumer,
                    epoch = self.context.writer.lease.epoch().get(),
                    "the lease was not renewed in time; this worker stops"
                );
                return Exit::LeaseLost;
            }
            self.run_timers(now);
            if let Phase::Done(exit) = self.phase {
                return exit;
            }
            self.dispatch(now);
            self.probe_sink(now);
            self.repay_loan();
            self.report(now);
            let wait = self.next_deadline(now).saturating_sub(now);
            let signal = self.wait_for_signal(stop, wait).await;
            self.handle(signal);
        }
    }

    /// Waits for whatever comes first. Cancel-safe in each branch.
    async fn wait_for_signal(&mut self, stop: &CancellationToken, wait: Duration) -> Signal {
        let running = self.phase.is_running();
        let may_read = running && self.can_read();
        let clock = Arc::clone(&self.context.writer.clock);
        let trust = Arc::clone(&self.context.trust);
        let lookup = &mut self.lookup;
        let release = &mut self.release;
        let permits = &mut self.permits;
        let writer = &self.context.writer;
        tokio::select! {
           biased;
            () = self.recalled.cancelled(), if running => Signal::Recalled,
            () = stop.cancelled(), if running => Signal::Stop,
            // The top of the loop then notices that the trust window has ended.
            () = trust.wait_until_lost() => Signal::Timer,
            () = self.context.controls.wait_for_change() => Signal::ControlsChanged,
            // Early, because other partitions may wait for their turn behind this one.
            () = async { permits.as_mut().expect("guarded").wait(writer).await },
                if permits.is_some() => Signal::Timer,
            (op, result) = self.ops.wait_for_write() => Signal::Written(op, result),
            Some(done) = self.publishes.join_next(), if !self.publishes.is_empty() => {
                done.map_or(Signal::SinkPanicked, Signal::Published)
            }
            blocked = async { lookup.as_mut().expect("guarded").blocked.as_mut().await },
                if lookup.is_some() => Signal::LookedUp(blocked),
            letters = async { release.as_mut().expect("guarded").as_mut().await },
                if release.is_some() => Signal::Released(letters),
            read = async { self.reading.as_mut().expect("guarded").batches.recv().await },
                if may_read => Signal::Read(read),
            () = self.outage.wait_for_end() => Signal::Timer,
            () = clock.sleep(wait) => Signal::Timer,
        }
    }

    fn handle(&mut self, signal: Signal) {
        match signal {
            Signal::Stop => self.begin_drain(None),
            Signal::Recalled => self.begin_recall(),
            Signal::ControlsChanged => self.apply_controls(),
            Signal::Written(op, result) => self.handle_write(op, result),
            Signal::Published(published) => self.settle(published),
            Signal::SinkPanicked => {
                self.context.status.blame_sink();
                self.phase
                    .end(Exit::Halted(Error::corrupt("the sink panicked; see the relay's log")));
            }
            Signal::LookedUp(blocked) => self.handle_lookup(blocked),
            Signal::Released(letters) => self.handle_released(letters),
            Signal::Read(Some(Ok(Page {
                outcome: ReadOutcome::Batch(batch),
                large,
                is_at_barrier,
            }))) => {
                self.large = large;
                self.is_at_barrier = is_at_barrier;
                self.receive(batch);
            }
            Signal::Read(Some(Ok(Page { outcome: ReadOutcome::Ended(successors), .. }))) => {
                self.reading = None;
                self.phase = Phase::Ended(successors);
            }
            // Earlier reads and the checkpoint may no longer match the source.
            Signal::Read(Some(Err(error))) if error.kind() == ErrorKind::Fenced => self
                .step_down(&error, "the source was replaced or failed over; this worker restarts"),
            Signal::Read(Some(Err(error))) => self.begin_drain(Some(error)),
            Signal::Read(None) => {
                let error = Error::corrupt(
                    "the task that reads the source ended unexpectedly; see the relay's log",
                );
                self.begin_drain(Some(error));
            }
            Signal::Timer => {}
        }
    }

    /// Does everything that is due at `now`.
    fn run_timers(&mut self, now: Duration) {
        if self.outage.follow(now) {
            self.lanes.make_waiting_ready(|tries| !tries.is_wait_requested);
        }
        self.end_backoffs(now);
        if self.window.len() >= WINDOW_RECORDS / 4 * 3 {
            self.set_aside_oldest(Blame::Likely, now);
        } else if self.is_blocking_letters(now) {
            // A refused event that is requeued needs its try, even if nothing else is confirmed.
            let is_awaited = self.window.has_parked() && self.may_be_requeued(now);
            self.set_aside_oldest(if is_awaited { Blame::Unknown } else { Blame::Certain }, now);
        }
        if self.is_memory_low(now) {
            self.set_aside_failing(now);
        }
        self.drain_tick(now);
        self.finish_tick();
        let last_call = matches!(self.phase, Phase::Draining { .. } | Phase::Ended(_));
        // Reading stops when too many records wait for a checkpoint.
        let many = self.window.finished() >= WINDOW_RECORDS / 4;
        let is_awaited = self.is_at_barrier && self.window.len() == 0;
        let is_due = now >= self.checkpoint_at || last_call || many || is_awaited;
        if self.window.has_prefix() && is_due {
            let (to, tally) = self.window.take_prefix().expect("just asked");
            let filtered = self.window.take_filtered();
            self.ops.push(StoreOp::Advance { to, end: self.window.oldest(), tally, filtered });
            self.checkpoint_at = now + self.ops.pace.next_interval(self.context.checkpoint_every);
        }
        self.poll_released(now);
    }

    fn next_deadline(&self, now: Duration) -> Duration {
        let mut next = now + self.context.trust.remaining(now).unwrap_or_default().min(IDLE_WAIT);
        if let Some(Reverse((at, _))) = self.retries.peek() {
            next = next.min(*at);
        }
        if self.window.has_prefix() {
            next = next.min(self.checkpoint_at);
        }
        if let Phase::Draining { until, .. } = self.phase {
            next = next.min(until);
        }
        if self.is_waiting_for_rate() {
            next = next.min(now + REPORT_EVERY);
        }
        next = self.last_permit_at().filter(|at| *at > now).map_or(next, |at| next.min(at));
        // While writes are under way their end wakes the loop.
        next = self.release_due_at().map_or(next, |at| next.min(at));
        next = self.next_probe_at(now).map_or(next, |at| next.min(at));
        self.next_call_at(now).map_or(next, |at| next.min(at))
    }

    fn can_read(&self) -> bool {
        let Some(reading) = &self.reading else { return false };
        let has_room = self.uncheckpointed() < WINDOW_RECORDS
            && self.lanes.bytes() + self.ops.bytes() < self.context.budget.bytes()
            && !self.has_enough_keys();
        // A large event is in memory already, and other partitions may wait for its loan.
        self.lookup.is_none() && (has_room || reading.has_loan())
    }

    /// Returns whether so many keys wait for their first call that more would only take memory.
    fn has_enough_keys(&self) -> bool {
        let untried = self.lanes.count_untried();
        if self.permits.is_some() {
            return untried >= reading::PAGE.records;
        }
        // In an outage, later events may be for a destination that works.
        let is_healthy = !self.outage.circuit.is_open() && !self.outage.is_sink_down();
        is_healthy && untried / 2 >= self.limits.max_batch_records.max(reading::PAGE.records)
    }

    /// Repays the loan once the records fill less than three quarters of this partition's share.
    /// Above that, lanes that keep failing are set aside, so they cannot keep the loan. Released
    /// dead letters are never set aside and therefore do not count.
    fn repay_loan(&mut self) {
        let Some(large) = self.large.as_mut().filter(|_| self.lookup.is_none()) else { return };
        let bytes = self.lanes.bytes() - self.lanes.list_dead_letters().1 + self.ops.bytes();
        if bytes < self.context.budget.bytes() / 4 * 3 {
            self.large = None;
        } else if self.outage.circuit.is_open() || self.outage.is_sink_down() {
            // An outage sets nothing aside, and may concern only this partition's destinations.
            // The reader stays paused.
            large.loan = None;
        }
    }

    /// Counts the records that no durable checkpoint covers. A crash repeats them.
    fn uncheckpointed(&self) -> usize {
        self.window.len() + self.window.finished() + self.ops.records()
    }

    fn report(&mut self, now: Duration) {
        let status = &self.context.status;
        status.set_outstanding(self.lanes.len() as u64, now);
        status.set_next_retry(self.next_retry_at(now));
        if let Some(permits) = &mut self.permits {
            permits.report(status, now);
        }
        let bytes = self.lanes.bytes() + self.ops.bytes();
        status.in_flight_bytes.store(bytes as u64, Ordering::Relaxed);
        status.has_uncovered.store(self.uncheckpointed() > 0, Ordering::Relaxed);
    }

    fn is_waiting_for_rate(&self) -> bool {
        self.permits.as_ref().is_some_and(Permits::is_waiting)
    }

    fn partition(&self) -> &PartitionId {
        self.context.writer.lease.partition()
    }

    fn jitter(&mut self) -> Jitter {
        Jitter::new(self.rng.random::<f64>())
    }
}

/// Reads the start position and the count of blocking dead letters. Retries while the database is
/// unavailable.
async fn load(context: &PipelineContext) -> Result<(StartFrom, u64)> {
    let StoreWriter { store, clock, lease, consumer, .. } = &context.writer;
    let read = || async {
        let checkpoint = store.checkpoints.checkpoint(consumer, lease.partition()).await?;
        let resume = checkpoint.map(|found| StartFrom::After(found.position));
        let blocking = store.dead_letters.count_blocking(consumer, lease.partition()).await?;
        Ok((resume.unwrap_or_else(|| context.options.from.clone()), blocking))
    };
    let check_trust = || match context.trust.remaining(clock.elapsed()) {
        Some(_) => Ok(()),
        None => Err(Error::fenced("the lease expired before the checkpoint was read")),
    };
    context.writer.read("reading the checkpoint", read, check_trust).await
}
