//! One sink's work in one partition: the loop from reading to checkpoint.
//!
//! Invariant: nothing is sent after the trust window has ended. One task owns all state, so that
//! each decision sees all earlier decisions.

mod backoffs;
mod calls;
mod checkpoint;
mod dispatch;
mod drain;
mod enqueue;
mod failure_log;
mod intake;
mod letters;
mod outage_state;
mod permits;
mod phase;
mod publisher;
mod release;
mod release_schedule;
mod set_aside;
mod settle;
mod sweep;
mod withdrawals;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::limits::WINDOW_RECORDS;
use postrider_core::{Error, ErrorKind, PartitionId, ReadOutcome, Result, Sink, Source, StartFrom};
use tokio_util::sync::CancellationToken;

use crate::controls::ControlWatch;
use crate::controls::filter::ControlFilter;
use crate::flow::limiter::RateLimiter;
use crate::flow::outage::SharedOutage;
use crate::flow::quota::Quota;
use crate::flow::reserve::MemoryReserve;
use crate::lanes::Lanes;
use crate::leases::keeper::LatestNews;
use crate::leases::trust::Trust;
use crate::metrics::Labels;
use crate::options::SinkOptions;
use crate::reading::{PAGE, Page};
use crate::shared::Budget;
use crate::status::{
    PipelineStatus, RecentDelivery, RecentFailures, RecentOutcomes, RelayStatus, SinkState,
};
use crate::store::ops::{StoreOps, StoreWriter};
use crate::window::Window;
use backoffs::Backoffs;
use calls::CallScheduler;
use checkpoint::CheckpointTimer;
use failure_log::FailureLog;
use intake::Intake;
use letters::LetterState;
use outage_state::OutageState;
use permits::{Permits, REPORT_EVERY};
use phase::{DrainReason, Phase};
use publisher::Publisher;
use release::ReleaseReader;
use set_aside::ScanTimer;
use withdrawals::WithdrawalReader;

pub(crate) use phase::Exit;

/// The longest time that the loop sleeps when nothing is due.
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
    pub(crate) limiter: Option<Arc<RateLimiter>>,
    /// How many partitions the source has.
    pub(crate) partitions: usize,
    pub(crate) failures: RecentFailures,
    pub(crate) outcomes: RecentOutcomes,
    pub(crate) labels: Labels,
    /// This partition's share of the sink's memory budget.
    pub(crate) budget: Budget,
    pub(crate) reserve: MemoryReserve,
    pub(crate) outage: SharedOutage,
    pub(crate) quota: Quota,
    pub(crate) drain_timeout: Duration,
    pub(crate) checkpoint_every: Duration,
    pub(crate) status: Arc<PipelineStatus>,
    /// The status of the whole relay.
    pub(crate) relay: RelayStatus,
    pub(crate) seed: u64,
}

/// Connects the parts of a pipeline. Each part owns its state; the methods of this type are the
/// steps that involve several parts.
struct Pipeline {
    context: PipelineContext,
    phase: Phase,

    // From the source to the lanes.
    intake: Intake,
    lanes: Lanes,
    withheld: ControlFilter,

    // From the lanes to the sink.
    calls: CallScheduler,
    permits: Option<Permits>,
    publisher: Publisher,
    /// The confirmed events of the call that is being settled. The list is reused, because a sink
    /// that takes one event in each call would otherwise cost an allocation for each event.
    deliveries: Vec<RecentDelivery>,

    // Events that fail.
    outage: OutageState,
    backoffs: Backoffs,
    failure_log: FailureLog,
    scans: ScanTimer,

    // Dead letters.
    letters: LetterState,
    releases: ReleaseReader,
    withdrawals: WithdrawalReader,

    // From outcomes to the checkpoint.
    window: Window,
    ops: StoreOps,
    checkpoints: CheckpointTimer,
}

/// Runs one sink in one partition until `stop` is cancelled, the lease is lost, or the partition
/// ends.
pub(crate) async fn run(context: PipelineContext, stop: CancellationToken) -> Exit {
    let StoreWriter { status, consumer, lease, clock, .. } = context.writer.clone();
    status.set_running(true, clock.elapsed());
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
            partition = %lease.partition(), sink = %consumer, error = %error.chain(),
            code = error.code_id(), "the sink is halted in this partition until it is restarted"
        );
        status.record_halt(clock.elapsed(), error);
    }
    status.set_running(false, clock.elapsed());
    exit
}

impl Pipeline {
    async fn start(context: PipelineContext) -> Result<Self> {
        let (from, blocking) = load(&context).await?;
        let intake = Intake::start(&context, from);
        let now = context.writer.clock.elapsed();
        Ok(Self {
            phase: Phase::Reading,
            intake,
            lanes: Lanes::default(),
            withheld: ControlFilter::default(),
            calls: CallScheduler::default(),
            publisher: Publisher::new(&context),
            deliveries: Vec::new(),
            permits: context.limiter.clone().map(|one| Permits::new(one, context.partitions)),
            outage: OutageState::new(context.outage.clone()),
            backoffs: Backoffs::new(context.seed),
            failure_log: FailureLog::default(),
            scans: ScanTimer::new(now),
            letters: LetterState::new(blocking, context.budget.bytes()),
            releases: ReleaseReader::new(&context.writer),
            withdrawals: WithdrawalReader::new(&context.writer),
            window: Window::default(),
            ops: StoreOps::new(context.writer.clone(), blocking),
            checkpoints: CheckpointTimer::new(
                context.checkpoint_every,
                context.writer.rounds.clone(),
                context.partitions,
                now,
            ),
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
            self.wait_and_handle(stop, wait).await;
        }
    }

    /// Waits until something happens, or at most for `wait`, and handles it. Each branch is
    /// cancel-safe.
    async fn wait_and_handle(&mut self, stop: &CancellationToken, wait: Duration) {
        let running = self.phase.is_running();
        let has_room = running && self.has_room();
        let (recalled, looked_up, next_page) = self.intake.watch(has_room);
        let permits = &mut self.permits;
        let PipelineContext { writer, trust, controls, .. } = &self.context;
        tokio::select! {
            biased;
            () = recalled, if running => self.begin_recall(),
            () = stop.cancelled(), if running => self.begin_drain(DrainReason::Stop),
            // The top of the loop then notices that the trust window has ended.
            () = trust.wait_until_lost() => {}
            () = controls.wait_for_change() => self.apply_controls(),
            // This branch comes early, because other partitions may be queued behind this partition
            // at the rate limiter.
            () = async { permits.as_mut().expect("guarded").wait(writer).await },
                if permits.is_some() => {}
            (op, result) = self.ops.wait_for_write() => self.handle_write(op, result),
            Some(done) = self.publisher.calls.join_next() => match done {
                Ok(call) => self.settle(call),
                Err(_) => {
                    self.context.status.blame_sink();
                    let error =
                        Error::corrupt("the sink panicked").with_remedy("see the relay's log");
                    self.phase.end(Exit::Halted(error));
                }
            },
            result = looked_up => self.handle_lookup(result),
            result = &mut self.releases.read => self.handle_released(result),
            result = &mut self.withdrawals.read => {
                self.withdrawals.accept(result, &mut self.lanes, writer.clock.elapsed());
            }
            page = next_page, if running => self.handle_page(page),
            () = self.outage.wait_for_end() => {}
            () = writer.clock.sleep(wait) => {}
        }
    }

    /// Handles the result of a read. `None` means that the reading task is gone.
    fn handle_page(&mut self, page: Option<Result<Page>>) {
        let gone = "the task that reads the source ended unexpectedly";
        match page.unwrap_or_else(|| Err(Error::corrupt(gone).with_remedy("see the relay's log"))) {
            Ok(Page { outcome: ReadOutcome::Batch(batch), large, is_at_barrier }) => {
                self.intake.large = large;
                self.checkpoints.is_at_barrier = is_at_barrier;
                self.receive(batch);
            }
            Ok(Page { outcome: ReadOutcome::Ended(successors), .. }) => {
                self.intake.close();
                self.phase = Phase::Ended(successors);
            }
            // The source was replaced, so the earlier reads and the checkpoint may no longer match
            // it.
            Err(error) if error.kind() == ErrorKind::Fenced => self
                .step_down(&error, "the source was replaced or failed over; this worker restarts"),
            Err(error) => self.begin_drain(DrainReason::Halt(error)),
        }
    }

    /// Does everything that is due at `now`.
    fn run_timers(&mut self, now: Duration) {
        if self.outage.follow(now) {
            self.lanes.make_waiting_ready(|tries| !tries.is_wait_requested);
        }
        self.backoffs.end_due(&mut self.lanes, self.outage.is_sink_down(), now);
        self.make_room(now);
        self.drain_tick(now);
        self.finish_tick();
        let is_ending = matches!(self.phase, Phase::Draining { .. } | Phase::Ended(_));
        self.checkpoints.queue_if_due(&mut self.window, &mut self.ops, is_ending, now);
        self.poll_released(now);
        self.withdrawals.poll(&self.lanes, &self.context.writer, now);
    }

    /// Returns when the loop must wake up if nothing happens before.
    fn next_deadline(&self, now: Duration) -> Duration {
        let latest = now + self.context.trust.remaining(now).unwrap_or_default().min(IDLE_WAIT);
        let timers = [
            self.backoffs.next_timer_at(),
            self.checkpoints.due_at(&self.window),
            self.next_drain_step_at(now),
            self.is_waiting_for_rate().then(|| now + REPORT_EVERY),
            // This is `None` during a write, whose end wakes the loop anyway.
            self.release_due_at(),
            self.withdrawals.due_at,
            self.next_probe_at(now),
            self.calls.next_call_at(&self.outage.circuit, &self.lanes, now),
        ];
        timers.into_iter().flatten().fold(latest, Duration::min)
    }

    /// Returns whether the pipeline can take another page from the source.
    fn has_room(&self) -> bool {
        self.uncheckpointed() < WINDOW_RECORDS
            && self.lanes.bytes() + self.ops.bytes < self.context.budget.bytes()
            && !self.has_enough_keys()
    }

    /// Returns whether so many keys wait for their first call that reading more would only use
    /// memory.
    fn has_enough_keys(&self) -> bool {
        let untried = self.lanes.count_untried();
        if self.permits.is_some() {
            return untried >= PAGE.records;
        }
        // During an outage, keep reading: later events may be for a destination that works.
        !self.outage.is_failing()
            && untried / 2 >= self.publisher.limits.max_batch_records.max(PAGE.records)
    }

    /// Returns the memory that a large event has borrowed, once the records fill less than three
    /// quarters of this partition's budget. Above that level, events that keep failing are moved to
    /// the dead letters, so they cannot keep that memory for ever. Dead letters that are being sent
    /// again are never moved out, so their bytes are left out of the sum.
    fn repay_loan(&mut self) {
        let has_room = || {
            let bytes = self.lanes.bytes() - self.lanes.list_dead_letters().1 + self.ops.bytes;
            bytes < self.context.budget.bytes() / 4 * 3
        };
        self.intake.repay_loan(has_room, self.outage.is_failing());
    }

    /// Counts the records that no durable checkpoint covers. They are read again after a crash.
    fn uncheckpointed(&self) -> usize {
        self.window.len() + self.window.finished() + self.ops.records()
    }

    fn report(&mut self, now: Duration) {
        self.failure_log.clear_ended(&self.context, &self.lanes);
        let status = &self.context.status;
        status.set_outstanding(self.lanes.len() as u64, now);
        status.set_next_retry(self.next_retry_at(now));
        if let Some(permits) = &mut self.permits {
            permits.report(status, now);
        }
        let bytes = self.lanes.bytes() + self.ops.bytes;
        status.in_flight_bytes.store(bytes as u64, Ordering::Relaxed);
        status.has_uncovered.store(self.uncheckpointed() > 0, Ordering::Relaxed);
    }

    fn is_waiting_for_rate(&self) -> bool {
        self.permits.as_ref().is_some_and(Permits::is_waiting)
    }

    fn partition(&self) -> &PartitionId {
        self.context.writer.lease.partition()
    }
}

/// Reads the start position and the number of dead letters that block keys. Retries while the
/// database is unavailable.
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
