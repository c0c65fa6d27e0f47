//! Reports failed deliveries in the status and the log, without flooding the log.

use std::time::Duration;

use postrider_core::{Entry, Error, ErrorKind, Event, Evidence, Notice, lock};

use super::PipelineContext;
use crate::lanes::{LaneId, Lanes};
use crate::status::log_limit::LogLimit;
use crate::status::pause::describe_pause;
use crate::status::{OldestFailure, RecentFailure, SinkState, StuckEvent};

/// An event's failures are logged from this attempt on, because most problems end within a second.
pub(super) const LOG_FROM_ATTEMPT: u32 = 4;

#[derive(Default)]
pub(super) struct FailureLog {
    failures: LogLimit,
    pauses: LogLimit,
    /// The lane whose event the status shows as the oldest failure, and when it first failed.
    oldest: Option<(LaneId, Duration)>,
    /// The same for the event that the status shows as waiting for an unsafe destination.
    refused: Option<(LaneId, Duration)>,
}

impl FailureLog {
    /// Shows a lane's first event in the status, unless another has been failing for longer. A
    /// throttled event is left out, because it only waits for its turn. So is an event whose
    /// destination is unsafe.
    pub(super) fn show_oldest(
        &mut self,
        context: &PipelineContext,
        lanes: &Lanes,
        lane: LaneId,
        error: &Error,
    ) {
        if matches!(error.kind(), ErrorKind::Throttled { .. }) || error.is_unsafe_destination() {
            return;
        }
        let since = lanes.attempts(lane).first_failed_at;
        let mut shown = lock(&context.status.oldest_failure);
        let newest_since = shown.as_ref().map_or(since, |shown| shown.newest_since.max(since));
        let is_older = self.oldest.is_none_or(|(other, time)| other == lane || since < time);
        if !is_older && let Some(shown) = shown.as_mut() {
            shown.newest_since = newest_since;
            return;
        }
        let entry = &lanes.head(lane).entry;
        let event = StuckEvent {
            id: entry.event().map(Event::id),
            key: lanes.key(lane).clone(),
            partition: context.writer.lease.partition().clone(),
            position: entry.position().clone(),
            status: error.evidence().and_then(Evidence::status).map(str::to_owned),
        };
        let (may_blame_event, error) = (error.may_blame_event(), error.to_notice());
        *shown = Some(OldestFailure { event, error, may_blame_event, since, newest_since });
        self.oldest = Some((lane, since));
    }

    /// Shows in the status that a lane's first event waits for an unsafe destination, or no longer
    /// does. The status follows one such event at a time.
    pub(super) fn show_refusal(
        &mut self,
        context: &PipelineContext,
        lanes: &Lanes,
        lane: LaneId,
        error: &Error,
    ) {
        if self.refused.is_none_or(|(other, _)| other == lane) {
            let since = lanes.attempts(lane).first_failed_at;
            self.refused = error.is_unsafe_destination().then_some((lane, since));
            *lock(&context.status.refusal) = self.refused.map(|_| (since, error.to_notice()));
        }
    }

    /// Takes the failures out of the status whose events have left their lanes.
    pub(super) fn clear_ended(&mut self, context: &PipelineContext, lanes: &Lanes) {
        let has_ended =
            |(lane, since): &mut (LaneId, Duration)| !lanes.is_failing_since(*lane, *since);
        if self.oldest.take_if(has_ended).is_some() {
            *lock(&context.status.oldest_failure) = None;
        }
        if self.refused.take_if(has_ended).is_some() {
            *lock(&context.status.refusal) = None;
        }
    }

    /// Shows the failure of a lane's first event in the status. If the sink asked for a long wait,
    /// it also logs that wait.
    pub(super) fn report(
        &mut self,
        context: &PipelineContext,
        lanes: &Lanes,
        lane: LaneId,
        error: &Error,
        is_outage: bool,
        now: Duration,
    ) {
        let at = context.writer.clock.now();
        let key = lanes.key(lane).clone();
        let event_id = lanes.head(lane).entry.event().map(Event::id);
        context.failures.push(RecentFailure { at, key, event_id, error: error.clone() });
        context.outcomes.record_failure(error, now);
        let pause = describe_pause(error, at);
        if let Some(pause) = &pause
            && self.pauses.is_due(now)
        {
            tracing::warn!(
                event = "sink_throttled",
                partition = %context.writer.lease.partition(), sink = %context.writer.consumer,
                error = %pause, code = error.code_id(),
                "the sink asked for a pause"
            );
        }
        let is_pause = pause.is_some();
        let notice =
            pause.map_or_else(|| error.to_notice(), |text| Notice::new(error.code(), text));
        if is_outage {
            context.status.set_state(SinkState::Outage { reason: notice.to_string() });
        }
        context.status.record_failure(now, notice, is_pause);
    }

    /// Logs that a lane's first event keeps failing, at growing intervals.
    pub(super) fn log_retry(
        &mut self,
        context: &PipelineContext,
        lanes: &mut Lanes,
        lane: LaneId,
        error: &Error,
        now: Duration,
    ) {
        let attempt = lanes.attempts(lane).all;
        let is_logged = attempt >= LOG_FROM_ATTEMPT && attempt.is_power_of_two();
        if !is_logged || !self.failures.is_due(now) {
            return;
        }
        lanes.attempts_mut(lane).is_reported = true;
        tracing::warn!(
            event = "delivery_failed",
            partition = %context.writer.lease.partition(), sink = %context.writer.consumer,
            position = %lanes.head(lane).entry.position(), attempt, error = %error.chain(),
            code = error.code_id(),
            event_id = lanes.head(lane).entry.event().map(|event| event.id().to_string()),
            keys_waiting = lanes.count_failing(),
            trace_id = find_trace_id(&lanes.head(lane).entry),
            "event delivery failed; later events of this key wait while it is retried"
        );
    }
}

/// Returns the id of the trace in which an event was appended: 32 hexadecimal digits.
pub(super) fn find_trace_id(entry: &Entry) -> Option<String> {
    entry.event()?.trace()?.traceparent.split('-').nth(1).map(str::to_owned)
}
