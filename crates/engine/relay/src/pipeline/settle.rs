//! Applies a sink's outcomes: each event is confirmed, retried or parked.
//!
//! What lives here: applying what `react` decided. What does not: the decision itself.
//! Invariant: only the events before a chain's first failure are confirmed; the rest are sent again
//! in the same order.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::{
    Attempt, DeadLetterState, Entry, Error, ErrorKind, Event, Jitter, NewDeadLetter, Notice,
    Outcome, Reaction, react,
};

use super::{CallResult, Exit, Pipeline};
use crate::flow::circuit::Failure;
use crate::lanes::{CallKind, Item, LaneId, Origin};
use crate::metrics::count_failures;
use crate::status::pause::describe_pause;
use crate::status::{RecentFailure, SinkState};
use crate::store::ops::StoreOp;
use crate::window::RecordState;

/// Earlier failures are not logged, because most problems end within a second.
pub(super) const LOG_FROM_ATTEMPT: u32 = 4;
/// The attempts of events that are still retried may take one part in this many of the budget.
const LOG_SHARE: usize = 4;

/// Returns the id of the trace in which an event was appended: 32 hexadecimal digits.
fn find_trace_id(entry: &Entry) -> Option<String> {
    entry.event()?.trace()?.traceparent.split('-').nth(1).map(str::to_owned)
}

impl Pipeline {
    /// Applies the outcomes of one call.
    pub(super) fn settle(&mut self, published: CallResult) {
        let CallResult { kind, chains, outcomes, successes } = published;
        let now = self.context.writer.clock.elapsed();
        let mut outcomes = outcomes.into_iter();
        let mut failures: Vec<(LaneId, Error)> = Vec::new();
        let mut confirmed = 0u64;
        let mut recovered = 0;
        for (lane, taken) in chains.taken {
            let before = confirmed;
            let was_over_quota = self.lanes.attempts(lane).is_over_quota;
            if let Some(error) = self.settle_chain(lane, taken, &mut outcomes, &mut confirmed) {
                let tries = self.lanes.attempts_mut(lane);
                if tries.all == 0 {
                    tries.successes_at_send = successes + confirmed - before;
                }
                failures.push((lane, error));
            }
            recovered += u32::from(was_over_quota && confirmed > before);
        }
        self.calls.record_end(kind, confirmed, failures.len(), now);
        if let Some(permits) = &self.permits
            && (confirmed > 0 || failures.iter().any(|(_, error)| !error.is_retryable()))
        {
            permits.limiter.record_answer(now);
        }
        // A failure in a call where other events succeeded says nothing about the sink.
        let successes_before = (confirmed == 0).then_some(self.outage.circuit.successes());
        if confirmed > 0 {
            self.outage.shared.record_success(now);
            self.context.quota.record_accepted(recovered, now);
            if self.outage.circuit.is_open() {
                // The outage is over, so lanes need not wait for the end of a long backoff.
                self.lanes.make_waiting_ready(|tries| !tries.is_wait_requested);
                self.calls.retried_at = now;
            }
            self.outage.circuit.record_success(confirmed, now);
            if let Some(after) = self.context.status.end_outage(now) {
                tracing::info!(
                    event = "sink_recovered",
                    partition = %self.partition(), sink = %self.context.writer.consumer,
                    ?after, "the sink takes events again"
                );
            }
            let status = &self.context.status;
            status.published.fetch_add(confirmed, Ordering::Relaxed);
            status.record_progress(now);
            status.set_state(SinkState::Flowing);
        }
        // Throttled events of one call wait equally long, so that they stay one batch.
        let mut shared = None;
        for (lane, error) in failures {
            let own = self.jitter();
            let is_throttled = matches!(error.kind(), ErrorKind::Throttled { .. });
            let jitter = if is_throttled { *shared.get_or_insert(own) } else { own };
            self.context.status.failures.fetch_add(1, Ordering::Relaxed);
            count_failures(&self.context.labels, &self.context.writer.consumer, error.kind(), 1);
            self.handle_failure(lane, error, successes_before, jitter);
        }
    }

    /// Confirms a chain up to its first failure, which it returns.
    fn settle_chain(
        &mut self,
        lane: LaneId,
        taken: usize,
        outcomes: &mut impl Iterator<Item = Outcome>,
        confirmed: &mut u64,
    ) -> Option<Error> {
        let mut failure = None;
        let mut left = false;
        let mut done = 0;
        // `HeldBack` after a confirmed event only means that the sending time ran out.
        let mut is_held_back = false;
        for _ in 0..taken {
            let missing =
                || Outcome::Failed(Error::transient("the sink returned no outcome for this event"));
            match outcomes.next().unwrap_or_else(missing) {
                // Sent again, under the same id.
                _ if failure.is_some() || is_held_back => {}
                Outcome::Confirmed => {
                    left = self.confirm_head(lane);
                    done += 1;
                }
                Outcome::Duplicate => {
                    self.context.status.duplicates.fetch_add(1, Ordering::Relaxed);
                    left = self.confirm_head(lane);
                    done += 1;
                }
                Outcome::Failed(error) => failure = Some(error),
                Outcome::HeldBack if done > 0 => is_held_back = true,
                Outcome::HeldBack => {
                    failure = Some(Error::transient("the sink did not attempt to send the event"));
                }
            }
        }
        *confirmed += done;
        if failure.is_none() && left {
            self.lanes.make_ready(lane);
        }
        failure
    }

    /// Removes a confirmed head. Returns whether the lane has more items.
    fn confirm_head(&mut self, lane: LaneId) -> bool {
        if self.lanes.attempts(lane).is_reported && !self.outage.circuit.is_outage() {
            tracing::info!(
                event = "delivery_recovered",
                partition = %self.partition(), sink = %self.context.writer.consumer,
                position = %self.lanes.head(lane).entry.position(),
                "an event that kept failing is delivered"
            );
        }
        let (item, left) = self.lanes.pop(lane);
        match item.origin {
            Origin::Feed(seq) => self.window.finish(seq, RecordState::Published),
            Origin::DeadLetter(id) => {
                self.letters.record_removed();
                self.ops.push(StoreOp::Resolve { ids: vec![id] });
            }
        }
        left
    }

    /// Retries, parks or halts after a failure of a lane's head. `successes_before` is the sink's count of
    /// successes, if no event of the call succeeded.
    pub(super) fn handle_failure(
        &mut self,
        lane: LaneId,
        error: Error,
        successes_before: Option<u64>,
        jitter: Jitter,
    ) {
        let now = self.context.writer.clock.elapsed();
        let policy = self.context.options.retry.clone();
        self.update_circuit(lane, &error, successes_before, jitter, now);
        self.report_failure(lane, &error, now);
        if self.withhold_head(lane) {
            return;
        }
        self.outage.assign_blame(self.lanes.attempts_mut(lane), now);
        let successes = self.outage.circuit.successes();
        let tries = self.lanes.attempts_mut(lane);
        tries.is_wait_requested =
            matches!(error.kind(), ErrorKind::Throttled { retry_after: Some(_) });
        tries.is_over_quota = error.is_over_quota();
        tries.reason = error.chain();
        tries.code = error.code();
        tries.failed_at = now;
        if error.is_retryable() && !tries.is_wait_requested {
            self.outage.shared.record_failure(now);
            if now < tries.retry_at {
                // An early retry costs the event nothing, and its timer is still running.
                self.lanes.make_wait(lane);
                return;
            }
        }
        tries.all = tries.all.saturating_add(1);
        // No attempt is used up while the sink accepts nothing at all, or throttles.
        let is_throttled = matches!(error.kind(), ErrorKind::Throttled { .. });
        if !error.is_retryable() || (successes > tries.successes_seen && !is_throttled) {
            tries.counted = tries.counted.saturating_add(1);
            tries.successes_seen = successes;
        }
        let all = tries.all;
        let counted = tries.counted;
        let reaction = if counted >= policy.max_attempts {
            react(error.kind(), Attempt(counted), &policy, jitter)
        } else {
            let endless = policy.max_attempts(u32::MAX);
            react(error.kind(), Attempt(all.min(u32::MAX - 1)), &endless, jitter)
        };
        match reaction {
            Reaction::RetryAfter(wait) => {
                if self.forget_swept(lane, now + wait) {
                    return;
                }
                let attempt = error.to_attempt(self.context.writer.clock.now());
                self.lanes.log_attempt(lane, attempt, self.context.budget.bytes() / LOG_SHARE);
                self.log_failure(lane, all, &error, now);
                self.lanes.make_wait(lane);
                self.lanes.attempts_mut(lane).retry_at = now + wait;
                self.retries.push(Reverse((now + wait, lane)));
            }
            Reaction::Park => self.park_head(lane, DeadLetterState::Parked, &error),
            Reaction::Skip => self.park_head(lane, DeadLetterState::Skipped, &error),
            Reaction::Halt => {
                self.context.status.blame_sink();
                self.lanes.make_wait(lane);
                self.begin_drain(Some(error));
            }
            Reaction::StepDown => self.step_down(
                &error,
                "the sink reports that another relay took over; this worker stops",
            ),
        }
    }

    /// Counts a failure of a lane's head towards the circuit, and reports an outage.
    fn update_circuit(
        &mut self,
        lane: LaneId,
        error: &Error,
        successes_before: Option<u64>,
        jitter: Jitter,
        now: Duration,
    ) {
        // While calls are spaced out for a quota, some refusals are expected and show no outage.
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
            tries.successes_before = successes_before.filter(|_| !was_letter);
        }
        let was_open = self.outage.circuit.is_open();
        let failure = Failure { kind: error.kind(), successes_before: tries.successes_before };
        if self.outage.circuit.record_failure(
            &key,
            failure,
            &self.context.options.retry,
            jitter,
            now,
        ) {
            self.context.status.begin_outage(now - self.outage.circuit.measure_outage(now));
            // Once for an outage: it may last for days.
            tracing::warn!(
                event = "sink_unavailable",
                partition = %self.partition(), sink = %self.context.writer.consumer,
                error = %error.chain(), code = error.code_id(),
                "the sink has an outage; events wait while the relay retries"
            );
        }
        if self.outage.circuit.is_open() && !was_open {
            // Events that were not tried yet show best whether the sink works.
            self.calls.set_next(CallKind::First);
        }
    }

    /// Shows a failure in the status, and logs a long wait that the sink asked for.
    fn report_failure(&mut self, lane: LaneId, error: &Error, now: Duration) {
        let at = self.context.writer.clock.now();
        let key = self.lanes.key(lane).clone();
        let event_id = self.lanes.head(lane).entry.event().map(Event::id);
        self.context.failures.push(RecentFailure { at, key, event_id, error: error.clone() });
        let pause = describe_pause(error, at);
        if let Some(pause) = &pause
            && self.pauses.is_due(now)
        {
            tracing::warn!(
                event = "sink_throttled",
                partition = %self.partition(), sink = %self.context.writer.consumer, error = %pause,
                code = error.code_id(),
                "the sink asked for a pause"
            );
        }
        let is_pause = pause.is_some();
        let text = pause.unwrap_or_else(|| error.chain());
        if self.outage.circuit.is_outage() {
            self.context.status.set_state(SinkState::Outage { reason: text.clone() });
        }
        self.context.status.record_failure(now, Notice { code: error.code(), text }, is_pause);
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

    /// Logs an event that keeps failing, at growing intervals. Logs nothing during an outage.
    fn log_failure(&mut self, lane: LaneId, attempt: u32, error: &Error, now: Duration) {
        let is_logged = attempt >= LOG_FROM_ATTEMPT && attempt.is_power_of_two();
        if !is_logged || self.outage.circuit.is_open() || !self.failures.is_due(now) {
            return;
        }
        self.lanes.attempts_mut(lane).is_reported = true;
        tracing::warn!(
            event = "delivery_failed",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            position = %self.lanes.head(lane).entry.position(), attempt, error = %error.chain(),
            code = error.code_id(),
            event_id = self.lanes.head(lane).entry.event().map(|event| event.id().to_string()),
            keys_waiting = self.lanes.count_failing(),
            trace_id = find_trace_id(&self.lanes.head(lane).entry),
            "event delivery failed; later events of this key wait while it is retried"
        );
    }

    fn park_head(&mut self, lane: LaneId, state: DeadLetterState, error: &Error) {
        let reason = error.to_notice().to_reason();
        self.lanes.log_attempt(lane, error.to_attempt(self.context.writer.clock.now()), usize::MAX);
        let item = self.lanes.head(lane);
        // The store adds these to a dead letter's earlier attempts.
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
        match state {
            DeadLetterState::Skipped => self.skip_head(lane, reason, attempts),
            DeadLetterState::Parked | DeadLetterState::Waiting | DeadLetterState::Requeued => {
                self.park_lane(lane, state, reason, attempts);
            }
        }
    }

    /// Turns the head into a skipped dead letter, and continues with the lane.
    pub(super) fn skip_head(&mut self, lane: LaneId, reason: String, attempts: u32) {
        let log = self.lanes.take_log(lane);
        let (item, left) = self.lanes.pop(lane);
        let state = DeadLetterState::Skipped;
        match item.origin {
            Origin::Feed(seq) => {
                let letter = NewDeadLetter { entry: item.entry, state, reason, attempts };
                self.park(vec![letter], vec![seq], None, log);
            }
            Origin::DeadLetter(id) => {
                self.letters.record_removed();
                self.ops.push(StoreOp::Refuse { id, state, reason, attempts, log });
            }
        }
        if left {
            self.lanes.make_ready(lane);
        }
    }

    /// Parks the whole lane, in order: the head in `state`, the others as `Waiting`.
    pub(super) fn park_lane(
        &mut self,
        lane: LaneId,
        state: DeadLetterState,
        reason: String,
        attempts: u32,
    ) {
        let key = self.lanes.key(lane).clone();
        let mut log = self.lanes.take_log(lane);
        let mut items = self.lanes.pop_all(lane).into_iter();
        let head = items.next().expect("a lane has a head");
        let mut letters = Vec::new();
        let mut seqs = Vec::new();
        match head.origin {
            Origin::Feed(seq) => {
                letters.push(NewDeadLetter { entry: head.entry, state, reason, attempts });
                seqs.push(seq);
            }
            Origin::DeadLetter(id) => {
                self.letters.record_removed();
                let log = std::mem::take(&mut log);
                self.ops.push(StoreOp::Refuse { id, state, reason, attempts, log });
            }
        }
        for Item { entry, origin, .. } in items {
            // A released dead letter behind the head is in the store already.
            let Origin::Feed(seq) = origin else {
                self.letters.record_removed();
                continue;
            };
            let reason = "waits behind an earlier event of its key".to_owned();
            let state = DeadLetterState::Waiting;
            letters.push(NewDeadLetter { entry, state, reason, attempts: 0 });
            seqs.push(seq);
        }
        if !letters.is_empty() {
            self.park(letters, seqs, Some(key), log);
        }
    }
}
