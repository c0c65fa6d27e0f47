//! Retries while the sink is down in all partitions, or while a call hangs in this one.
//!
//! What lives here: which backoffs end, sending a probe, and resuming. What does not: when a sink
//! counts as down, and whose probe is next (`outage.rs`).
//! Invariant: a lane whose backoff ends during an outage is sent by a probe, or when the outage
//! ends. Nothing here shortens a wait that the sink asked for.

use std::cmp::Reverse;
use std::time::Duration;

use super::Pipeline;
use crate::lanes::CallKind;

/// An event's first retries keep their own backoff: its destination may be a healthy one.
const QUICK_RETRIES: u32 = 4;
/// How long an open circuit waits for a call. By then, partitions take turns to probe a sink that
/// is down in all of them. A probe still waits while hanging calls use all the concurrency that
/// the sink allows, or all that retries may use.
const HANGS_AFTER: Duration = Duration::from_secs(2);
/// How many timers the status looks at. The earliest are at the top of their heap.
const TIMERS_SHOWN: usize = 15;

impl Pipeline {
    /// Makes the lanes ready whose backoff is over, except those that are left to the probes.
    pub(super) fn end_backoffs(&mut self, now: Duration) {
        while let Some(Reverse((at, lane))) = self.retries.peek().copied() {
            if at > now {
                break;
            }
            self.retries.pop();
            if !self.lanes.is_waiting(lane) {
                continue;
            }
            let tries = self.lanes.attempts(lane);
            let is_probed =
                self.outage.is_sink_down() && !tries.is_wait_requested && tries.all > QUICK_RETRIES;
            // The timer may belong to an earlier event that had this lane's number.
            if tries.retry_at <= now && !is_probed {
                self.lanes.make_ready(lane);
            }
        }
    }

    /// Sends a probe if one is due, even beside calls that hang, and reserves the next one.
    pub(super) fn probe_sink(&mut self, now: Duration) {
        let is_due =
            self.outage.take_probe(now) || self.call_hangs_at().is_some_and(|at| at <= now);
        let was_delayed = std::mem::take(&mut self.is_probe_delayed);
        if (is_due || was_delayed) && self.can_probe(now) {
            let can_retry = self.calls.has_slot_for_retry(self.limits.max_in_flight);
            if can_retry && !self.lanes.has_ready(CallKind::Retry) {
                self.lanes.make_longest_waiting_ready(self.limits.max_batch_records);
            }
            let mut kinds = [self.calls.last.other(), self.calls.last].into_iter();
            let is_sent = kinds
                .any(|kind| (kind == CallKind::First || can_retry) && self.start_call(kind, now));
            self.is_probe_delayed = !is_sent && self.is_waiting_for_rate();
        }
        if self.outage.is_sink_down() && self.can_probe(now) {
            self.outage.reserve_probe(&self.context.options.retry, now);
        }
    }

    /// Returns when an open circuit stops waiting for its calls. While other partitions get
    /// confirmations there is no shared outage, and so no other probe.
    fn call_hangs_at(&self) -> Option<Duration> {
        let waits = self.outage.circuit.is_open() && !self.outage.is_sink_down();
        (waits && !self.publishes.is_empty()).then(|| self.calls.began_at + HANGS_AFTER)
    }

    fn can_probe(&self, now: Duration) -> bool {
        let most = self.limits.max_in_flight;
        self.phase.is_running()
            && !self.phase.is_finishing()
            && self.publishes.len() < most
            && !self.outage.circuit.is_paused(now)
            && (self.lanes.has_ready(CallKind::First)
                || (self.calls.has_slot_for_retry(most) && self.lanes.can_retry_early()))
    }

    /// Returns about when a failed event is tried again, for the status.
    pub(super) fn next_retry_at(&self, now: Duration) -> Option<Duration> {
        let timers = self.retries.iter().take(TIMERS_SHOWN).filter(|Reverse((at, lane))| {
            self.lanes.is_waiting(*lane) && self.lanes.attempts(*lane).retry_at == *at
        });
        let ready = self.lanes.has_ready(CallKind::Retry).then_some(now);
        let backoff = ready.or_else(|| timers.map(|Reverse((at, _))| *at).min());
        let circuit = self.outage.circuit.opens_at(false).unwrap_or_default();
        backoff.map(|at| at.max(circuit)).into_iter().chain(self.outage.probe_at()).min()
    }

    /// Returns when a probe is due, or when the sink will count as down.
    pub(super) fn next_probe_at(&self, now: Duration) -> Option<Duration> {
        self.outage.probe_at().or_else(|| {
            let times = self.outage.shared.down_at().into_iter().chain(self.call_hangs_at());
            times.filter(|at| *at > now).min()
        })
    }
}
