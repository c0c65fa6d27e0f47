//! Reports failed deliveries in the status and the log, without flooding the log.

use std::time::Duration;

use postrider_core::{Entry, Error, Event, Notice};

use super::PipelineContext;
use crate::lanes::{LaneId, Lanes};
use crate::status::log_limit::LogLimit;
use crate::status::pause::describe_pause;
use crate::status::{RecentFailure, SinkState};

/// An event's failures are logged from this attempt on, because most problems end within a second.
pub(super) const LOG_FROM_ATTEMPT: u32 = 4;

#[derive(Default)]
pub(super) struct FailureLog {
    failures: LogLimit,
    pauses: LogLimit,
}

impl FailureLog {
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
        let text = pause.unwrap_or_else(|| error.chain());
        if is_outage {
            context.status.set_state(SinkState::Outage { reason: text.clone() });
        }
        context.status.record_failure(now, Notice { code: error.code(), text }, is_pause);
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
