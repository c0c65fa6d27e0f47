//! Applies a sink's outcomes: each event is confirmed, retried or parked.
//!
//! Invariant: only the events before a chain's first failure are confirmed. The chain's other
//! events are sent again in the same order.

use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::{
    Attempt, AttemptLog, Control, DeadLetterState, Entry, Error, ErrorKind, Event, Jitter, Key,
    NewDeadLetter, OnFailure, Reaction, Result, Timestamp, react,
};

use super::failure_log::find_trace_id;
use super::publisher::CallResult;
use super::{DrainReason, Exit, Pipeline, PipelineContext};
use crate::call::settle_chain;
use crate::flow::circuit::Failure;
use crate::flow::outage::OUTAGE_ONSET;
use crate::lanes::{Blame, CallKind, Item, LaneId, Origin};
use crate::metrics::count_failures;
use crate::status::{RecentDelivery, SinkState};
use crate::store::ops::StoreOp;
use crate::window::RecordState;

/// The lists of failed attempts that the lanes keep may take the pipeline's memory budget divided
/// by this number.
const LOG_SHARE: usize = 4;
/// The longest wait between two attempts of a refused event. A relay gives way only after a failure
/// that follows its peer's success.
const LONGEST_DOUBT_WAIT: Duration = Duration::from_secs(6);

/// Where a failure comes from.
#[derive(Clone, Copy)]
pub(super) enum Cause {
    /// The sink was called. `successes_before` is the number of events that it has confirmed so
    /// far, or `None` if the failure is no sign of an outage, as when other events of the call
    /// succeeded.
    Sink { successes_before: Option<u64> },
    /// The event is malformed or too large, and was not sent.
    Unsendable,
}

impl Pipeline {
    /// Applies the outcomes of one call.
    pub(super) fn settle(&mut self, published: CallResult) {
        let CallResult { kind, chains, outcomes, successes } = published;
        let now = self.context.writer.clock.elapsed();
        let at = self.context.writer.clock.now();
        let mut outcomes = outcomes.into_iter();
        let mut failures: Vec<(LaneId, Error)> = Vec::new();
        let mut confirmed = 0u64;
        let mut recovered = 0;
        for (lane, taken) in chains.taken {
            let before = confirmed;
            let was_over_quota = self.lanes.attempts(lane).is_over_quota;
            let mut left = false;
            let failure = settle_chain(&mut outcomes, taken, |is_duplicate| {
                if is_duplicate {
                    self.context.status.duplicates.fetch_add(1, Ordering::Relaxed);
                }
                left = self.confirm_head(lane, at);
                confirmed += 1;
            });
            if let Some(error) = failure {
                let tries = self.lanes.attempts_mut(lane);
                if tries.all == 0 {
                    tries.successes_at_send = successes + confirmed - before;
                }
                failures.push((lane, error));
            } else if left {
                self.lanes.make_ready(lane);
            }
            recovered += u32::from(was_over_quota && confirmed > before);
        }
        self.calls.record_end(kind, confirmed, failures.len(), now);
        if let Some(limiter) = &self.context.limiter
            && (confirmed > 0 || failures.iter().any(|(_, error)| !error.is_retryable()))
        {
            limiter.record_answer(now);
        }
        // A failure in a call where other events succeeded says nothing about the sink.
        let successes_before = (confirmed == 0).then_some(self.outage.circuit.successes());
        if confirmed > 0 {
            self.context.outcomes.record_confirmed(&self.deliveries, now);
            self.deliveries.clear();
            self.record_confirmed(confirmed, recovered, now);
        }
        // Throttled events of one call wait equally long, so that they stay one batch.
        let mut shared = None;
        for (lane, error) in failures {
            let own = self.backoffs.draw_jitter();
            let is_throttled = matches!(error.kind(), ErrorKind::Throttled { .. });
            let jitter = if is_throttled { *shared.get_or_insert(own) } else { own };
            self.context.status.failures.fetch_add(1, Ordering::Relaxed);
            count_failures(&self.context.labels, &self.context.writer.consumer, error.kind(), 1);
            if self.lanes.attempts(lane).all == 0 {
                let id = self.lanes.head(lane).entry.event().map(Event::id);
                self.context.outcomes.record_new_failure(id, now);
            }
            self.handle_failure(lane, error, Cause::Sink { successes_before }, jitter);
        }
    }

    /// Records a call that confirmed `events`, which ends an outage. `recovered` of the call's keys
    /// had been refused for the receiver's quota before.
    fn record_confirmed(&mut self, events: u64, recovered: u32, now: Duration) {
        self.outage.shared.record_success(now);
        self.context.quota.record_accepted(recovered, now);
        if self.outage.circuit.is_open() {
            // The outage is over, so lanes need not wait for the end of a long backoff.
            self.lanes.make_waiting_ready(|tries| !tries.is_wait_requested);
            self.calls.record_recovery(now);
        }
        self.outage.circuit.record_success(events, now);
        let status = &self.context.status;
        if let Some(after) = status.end_outage(now) {
            tracing::info!(
                event = "sink_recovered",
                partition = %self.partition(), sink = %self.context.writer.consumer,
                ?after, "the sink takes events again"
            );
        }
        status.published.fetch_add(events, Ordering::Relaxed);
        status.record_progress(now);
        status.set_state(SinkState::Flowing);
    }

    /// Removes a lane's first event, which the sink has confirmed, and adds it to `deliveries`.
    /// Returns whether the lane has more items.
    fn confirm_head(&mut self, lane: LaneId, at: Timestamp) -> bool {
        if self.lanes.attempts(lane).is_reported && !self.outage.circuit.is_outage() {
            tracing::info!(
                event = "delivery_recovered",
                partition = %self.partition(), sink = %self.context.writer.consumer,
                position = %self.lanes.head(lane).entry.position(),
                "an event that kept failing is delivered"
            );
        }
        let failures = self.lanes.attempts(lane).all;
        let (item, left) = self.lanes.pop(lane);
        if let Some(event) = item.entry.event() {
            let attempts = item.earlier_attempts.saturating_add(failures).saturating_add(1);
            self.deliveries.push(RecentDelivery { event_id: event.id(), at, attempts });
        }
        match item.origin {
            Origin::Feed(seq) => self.window.finish(seq, RecordState::Published),
            Origin::DeadLetter(id) => {
                self.letters.schedule.record_removed();
                self.ops.push(StoreOp::Resolve { ids: vec![id] });
            }
        }
        left
    }

    /// Retries, parks or halts after a failure of a lane's first event.
    pub(super) fn handle_failure(
        &mut self,
        lane: LaneId,
        error: Error,
        cause: Cause,
        jitter: Jitter,
    ) {
        let now = self.context.writer.clock.elapsed();
        let successes_before = match cause {
            Cause::Sink { successes_before } => successes_before,
            Cause::Unsendable => None,
        };
        self.update_circuit(lane, &error, successes_before, jitter, now);
        let is_outage = self.outage.circuit.is_outage();
        self.failure_log.report(&self.context, &self.lanes, lane, &error, is_outage, now);
        if self.withhold_head(lane) {
            return;
        }
        self.outage.assign_blame(self.lanes.attempts_mut(lane), now);
        self.failure_log.show_oldest(&self.context, &self.lanes, lane, &error);
        self.failure_log.show_refusal(&self.context, &self.lanes, lane, &error);
        let tries = self.lanes.attempts_mut(lane);
        tries.record_error(&error, now);
        if error.is_retryable() && !tries.is_wait_requested {
            if tries.blame < Blame::Certain {
                self.outage.shared.record_failure(now);
            }
            if now < tries.retry_at {
                // This retry, such as a test of the sink during an outage, came before the end of
                // the backoff. It does not count as an attempt, and the lane's timer is still
                // running.
                self.lanes.make_wait(lane);
                return;
            }
        }
        let mut reaction = self.count_attempt(lane, &error, jitter, now);
        if matches!(cause, Cause::Sink { .. }) && error.kind() == ErrorKind::Permanent {
            reaction = self.doubt_refusal(lane, now).map_or(reaction, Reaction::RetryAfter);
        }
        match reaction {
            Reaction::RetryAfter(wait) => {
                if self.forget_swept(lane, now + wait) {
                    return;
                }
                let attempt = error.to_attempt(self.context.writer.clock.now());
                self.lanes.log_attempt(lane, attempt, self.context.budget.bytes() / LOG_SHARE);
                if !self.outage.circuit.is_open() {
                    self.failure_log.log_retry(&self.context, &mut self.lanes, lane, &error, now);
                }
                self.backoffs.start(&mut self.lanes, lane, now + wait);
            }
            Reaction::Park => self.park_head(lane, DeadLetterState::Parked, &error),
            Reaction::Skip => self.park_head(lane, DeadLetterState::Skipped, &error),
            Reaction::Halt => {
                self.context.status.blame_sink();
                self.lanes.make_wait(lane);
                self.begin_drain(DrainReason::Halt(error));
            }
            Reaction::StepDown => self.step_down(
                &error,
                "the sink reports that another relay took over; this worker stops",
            ),
        }
    }

    /// Counts a failed attempt of a lane's first event, and returns what the policy does about it.
    fn count_attempt(
        &mut self,
        lane: LaneId,
        error: &Error,
        jitter: Jitter,
        now: Duration,
    ) -> Reaction {
        let policy = self.context.options.retry.clone();
        let circuit = &self.outage.circuit;
        let tries = self.lanes.attempts_mut(lane);
        tries.all = tries.all.saturating_add(1);
        let may_give_up = !error.is_unsafe_destination();
        // A retryable failure does not count towards `max_attempts` while the sink confirms nothing
        // at all, throttles, or refuses an unsafe destination. Other partitions prove nothing once
        // this one has its own outage.
        let since = tries.counted_at.max(tries.first_failed_at + OUTAGE_ONSET);
        let has_confirmed = circuit.successes() > tries.successes_seen
            || (!circuit.is_open() && self.context.outcomes.has_confirmed_after(since));
        let is_throttled = matches!(error.kind(), ErrorKind::Throttled { .. });
        if !error.is_retryable() || (has_confirmed && !is_throttled && may_give_up) {
            tries.counted = tries.counted.saturating_add(1);
            tries.successes_seen = circuit.successes();
            tries.counted_at = now;
        }
        if may_give_up && tries.counted >= policy.max_attempts {
            return react(error.kind(), Attempt(tries.counted), &policy, jitter);
        }
        let endless = policy.max_attempts(u32::MAX);
        react(error.kind(), Attempt(tries.all.min(u32::MAX - 1)), &endless, jitter)
    }

    /// Returns the wait before another attempt, if this relay may be to blame for a refusal, for
    /// example with a wrong signing key, and another relay could deliver the event.
    fn doubt_refusal(&self, lane: LaneId, now: Duration) -> Option<Duration> {
        let PipelineContext { relay, outcomes, .. } = &self.context;
        let since = self.lanes.attempts(lane).first_failed_at;
        let is_doubtful = relay.can_give_way()
            && outcomes.is_refusal_doubtful(now)
            && !outcomes.has_confirmed_after(since + OUTAGE_ONSET);
        is_doubtful.then(|| (now - since).clamp(2 * OUTAGE_ONSET, LONGEST_DOUBT_WAIT))
    }

    /// Passes a failure of a lane's first event to the circuit breaker, and reports a new outage.
    fn update_circuit(
        &mut self,
        lane: LaneId,
        error: &Error,
        successes_before: Option<u64>,
        jitter: Jitter,
        now: Duration,
    ) {
        // While calls are spaced out to meet the receiver's quota, some refusals are expected and
        // show no outage.
        let names_no_wait = error.kind() == ErrorKind::Throttled { retry_after: None };
        let is_paced =
            error.is_over_quota() && names_no_wait && self.context.quota.record_refusal(now);
        if is_paced && !self.outage.circuit.is_open() {
            return;
        }
        let key = self.lanes.key(lane).clone();
        let was_letter = self.lanes.head(lane).earlier_attempts > 0;
        let tries = self.lanes.attempts_mut(lane);
        if tries.all == 0 {
            tries.successes_before = if was_letter { None } else { successes_before };
        }
        let was_open = self.outage.circuit.is_open();
        let failure = Failure { kind: error.kind(), successes_before: tries.successes_before };
        let policy = &self.context.options.retry;
        if self.outage.circuit.record_failure(&key, failure, policy, jitter, now) {
            self.context.status.begin_outage(now - self.outage.circuit.measure_outage(now));
            // This is logged only once for each outage, because an outage may last for days.
            tracing::warn!(
                event = "sink_unavailable",
                partition = %self.partition(), sink = %self.context.writer.consumer,
                error = %error.chain(), code = error.code_id(),
                "the sink has an outage; events wait while the relay retries, and it logs again \
                 when the sink has recovered"
            );
        }
        if self.outage.circuit.is_open() && !was_open {
            // Send untried events next, because they show best whether the sink works.
            self.calls.set_next(CallKind::First);
        }
    }

    /// Ends the pipeline at once and gives up the lease.
    pub(super) fn step_down(&mut self, error: &Error, why: &'static str) {
        tracing::warn!(
            event = "worker_fenced",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            epoch = self.context.writer.lease.epoch().get(), error = %error.chain(),
            code = error.code_id(), "{why}"
        );
        // The partition's other sinks stop too: only a new lease proves ownership again.
        self.context.trust.mark_lost();
        self.phase.end(Exit::LeaseLost);
    }

    fn park_head(&mut self, lane: LaneId, state: DeadLetterState, error: &Error) {
        let reason = error.to_notice().to_reason_at(self.context.writer.lease.holder());
        self.lanes.log_attempt(lane, error.to_attempt(self.context.writer.clock.now()), usize::MAX);
        let item = self.lanes.head(lane);
        // For a dead letter that was sent again, the store adds these attempts to its earlier
        // attempts.
        let attempts = self.lanes.attempts(lane).counted;
        tracing::warn!(
            event = "dead_letter_created",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            position = %item.entry.position(), error = %error.chain(), code = error.code_id(),
            attempt = item.earlier_attempts.saturating_add(attempts),
            event_id = item.entry.event().map(|event| event.id().to_string()),
            trace_id = find_trace_id(&item.entry),
            "an event can't be delivered and becomes a dead letter"
        );
        if state == DeadLetterState::Skipped {
            self.skip_head(lane, reason, attempts);
        } else {
            self.park_lane(lane, state, reason, attempts);
        }
    }

    /// Turns a lane's first event into a skipped dead letter, and continues with the lane.
    fn skip_head(&mut self, lane: LaneId, reason: String, attempts: u32) {
        let log = self.lanes.take_log(lane);
        let (item, left) = self.lanes.pop(lane);
        let state = DeadLetterState::Skipped;
        match item.origin {
            Origin::Feed(seq) => {
                let letter = NewDeadLetter { entry: item.entry, state, reason, attempts, log };
                self.park(vec![letter], vec![seq], None);
            }
            Origin::DeadLetter(id) => {
                self.letters.schedule.record_removed();
                self.ops.push(StoreOp::Refuse { id, state, reason, attempts, log });
            }
        }
        if left {
            self.lanes.make_ready(lane);
        }
    }

    /// Turns all events of a lane into dead letters, in order: the first event in `state`, and the
    /// other events as `Waiting`.
    pub(super) fn park_lane(
        &mut self,
        lane: LaneId,
        state: DeadLetterState,
        reason: String,
        attempts: u32,
    ) {
        let key = self.lanes.key(lane).clone();
        let log = self.lanes.take_log(lane);
        let mut items = self.lanes.pop_all(lane).into_iter();
        let head = items.next().expect("a lane has a head");
        let mut letters = Vec::new();
        let mut seqs = Vec::new();
        match head.origin {
            Origin::Feed(seq) => {
                letters.push(NewDeadLetter { entry: head.entry, state, reason, attempts, log });
                seqs.push(seq);
            }
            Origin::DeadLetter(id) => {
                self.letters.schedule.record_removed();
                self.ops.push(StoreOp::Refuse { id, state, reason, attempts, log });
            }
        }
        for Item { entry, origin, .. } in items {
            // An item that was loaded as a dead letter is in the store already.
            let Origin::Feed(seq) = origin else {
                self.letters.schedule.record_removed();
                continue;
            };
            let reason = "waits behind an earlier event of its key".to_owned();
            let state = DeadLetterState::Waiting;
            letters.push(NewDeadLetter {
                entry,
                state,
                reason,
                attempts: 0,
                log: AttemptLog::default(),
            });
            seqs.push(seq);
        }
        if !letters.is_empty() {
            self.park(letters, seqs, Some(key));
        }
    }

    /// Drops a failed lane from memory if a sweep loaded it, and returns whether it did. The lane's
    /// dead letters are still in the store.
    fn forget_swept(&mut self, lane: LaneId, retry_at: Duration) -> bool {
        let Origin::DeadLetter(id) = self.lanes.head(lane).origin else { return false };
        if !self.letters.sweep.contains(id) || self.lanes.has_feed_items(self.lanes.key(lane)) {
            return false;
        }
        self.lanes.pop_all(lane);
        self.letters.schedule.record_removed();
        self.letters.sweep.record_failure(retry_at);
        true
    }

    /// Turns a lane's first event into a dead letter if an operator has paused its key or skipped
    /// it, or forgets it if it is withdrawn. Returns whether it did either. The dead letter keeps
    /// its key's order, like that of a refused event.
    pub(super) fn withhold_head(&mut self, lane: LaneId) -> bool {
        if self.lanes.head(lane).withdrawn {
            self.letters.schedule.record_removed();
            if let (_, true) = self.lanes.pop(lane) {
                self.lanes.make_ready(lane);
            }
            return true;
        }
        let entry = &self.lanes.head(lane).entry;
        let Some(active) = self.withheld.find(entry) else { return false };
        if let Control::PauseKey { key, .. } = &active.control {
            let reason = active.to_pause_reason();
            let key = key.clone();
            self.park_lane(lane, DeadLetterState::Parked, reason, 0);
            self.ops.push(StoreOp::RequeueIfResumed { key });
            return true;
        }
        tracing::info!(
            event = "event_skipped",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            position = %entry.position(), actor = active.actor, "event skipped"
        );
        let attempts = self.lanes.attempts(lane).counted;
        self.skip_head(lane, format!("skipped {}", active.describe_origin()), attempts);
        true
    }

    /// Queues a write of dead letters. The checkpoint may pass their records once the write
    /// completes.
    pub(super) fn park(
        &mut self,
        mut letters: Vec<NewDeadLetter>,
        seqs: Vec<u64>,
        key: Option<Key>,
    ) {
        let on_failure = self.context.options.retry.on_failure;
        letters.iter_mut().for_each(|letter| refuse_if_malformed(letter, on_failure));
        let blocks = |letter: &&NewDeadLetter| letter.state != DeadLetterState::Skipped;
        self.letters.begin_park(key.as_ref(), letters.iter().filter(blocks).count() as u64);
        self.ops.push(StoreOp::Park { letters, seqs, keys: key.into_iter().collect() });
    }

    /// Handles a write that has succeeded or finally failed.
    pub(super) fn handle_write(&mut self, op: StoreOp, result: Result<()>) {
        match result {
            Ok(()) => self.record_write(op),
            Err(error) if error.kind() == ErrorKind::Fenced => {
                self.step_down(&error, "the lease no longer holds, so this worker stops");
            }
            Err(error) => self.phase.end(Exit::Halted(error)),
        }
    }

    fn record_write(&mut self, op: StoreOp) {
        match op {
            StoreOp::Park { letters, seqs, keys, .. } => {
                for (seq, letter) in seqs.into_iter().zip(&letters) {
                    let is_waiting = letter.state == DeadLetterState::Waiting;
                    let state = if is_waiting { RecordState::Waiting } else { RecordState::Parked };
                    self.window.finish(seq, state);
                }
                let parked = letters.len() as u64;
                self.context.status.parked.fetch_add(parked, Ordering::Relaxed);
                self.context.status.record_progress(self.context.writer.clock.elapsed());
                for key in keys {
                    self.letters.end_park(key);
                }
            }
            // The count of blocking dead letters is not lowered here, because a dead letter that an
            // operator has requeued may never have been counted. The next read updates the count.
            StoreOp::Resolve { .. } | StoreOp::Refuse { .. } => {}
            // Delay the next read of the dead letters that may be sent again. Until this relay sees
            // that the key was resumed, it would otherwise park and requeue the key in a busy loop.
            StoreOp::RequeueIfResumed { .. } => {
                self.letters.schedule.postpone(self.context.writer.clock.elapsed())
            }
            StoreOp::Advance { to, .. } => self.intake.confirm(to),
            StoreOp::Finish { .. } => self.phase.end(Exit::Finished),
        }
    }
}

/// Fails a malformed entry at once, instead of letting it wait for its turn. It can never be sent
/// again, so that turn would not come, and the later events of its key would pass it unnoticed.
fn refuse_if_malformed(letter: &mut NewDeadLetter, on_failure: OnFailure) {
    let is_queued = matches!(letter.state, DeadLetterState::Waiting | DeadLetterState::Requeued);
    if is_queued && let Entry::Malformed(malformed) = &letter.entry {
        letter.reason = malformed.to_notice().to_reason();
        letter.state = match on_failure {
            OnFailure::Skip => DeadLetterState::Skipped,
            OnFailure::Park | OnFailure::Halt => DeadLetterState::Parked,
        };
    }
}
