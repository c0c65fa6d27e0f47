//! Decides when to call the sink and with which lanes, including the probes that test the sink
//! during an outage.
//!
//! Invariant: retries are sent separately from new events. They take at most half of the concurrent
//! calls, or all but one after a retry call fully succeeded. So slow retries never block new
//! events.

use std::time::Duration;

use postrider_core::Record;

use super::Pipeline;
use super::settle::Cause;
use crate::lanes::{CallKind, Chains, Item, Origin};
use crate::window::Seq;

/// An open circuit waits this long for a call that hangs, and then tests the sink with another
/// call, a probe. If the sink is down in all partitions, the partitions take turns to probe
/// instead. A probe still waits while hanging calls use all the concurrency that the sink allows,
/// or all that retries may use.
const HANGS_AFTER: Duration = Duration::from_secs(2);

impl Pipeline {
    /// Starts as many calls as the sink, the circuit and the phase allow.
    pub(super) fn dispatch(&mut self, now: Duration) {
        self.calls.clear_quota_timer();
        if self.phase.is_finishing() {
            // The partition is finished. Any dead letters that are left in the lanes belong to its
            // successors, whose relays may be running already.
            return;
        }
        self.settle_unsendable();
        if self.phase.is_halting() {
            return;
        }
        self.publisher.limits = self.context.sink.capabilities();
        let most = self.publisher.limits.max_in_flight;
        while self.publisher.in_flight() < self.outage.circuit.call_limit(now, most) {
            if !self.calls.next_kinds().into_iter().any(|kind| self.try_call(kind, now)) {
                return;
            }
        }
    }

    /// Parks, skips or halts for each ready lane whose first entry can't be sent.
    fn settle_unsendable(&mut self) {
        loop {
            let lanes = self.lanes.take_unsendable();
            if lanes.is_empty() {
                return;
            }
            for lane in lanes {
                if !self.withhold_head(lane) {
                    let entry = &self.lanes.head(lane).entry;
                    let error = self.publisher.unsendable_error(entry, &*self.context.sink);
                    let jitter = self.backoffs.draw_jitter();
                    self.handle_failure(lane, error, Cause::Unsendable, jitter);
                }
            }
        }
    }

    /// Starts a call with first attempts or with retries, if the circuit breaker, the limits on
    /// retry calls and the receiver's quota allow it. Returns whether a call started.
    fn try_call(&mut self, kind: CallKind, now: Duration) -> bool {
        let most = self.publisher.limits.max_in_flight;
        // An open circuit allows no retry before its wait ends. If the sink is down in all
        // partitions, only probes carry retries.
        let retry_at = self.outage.circuit.opens_at(false);
        let untried_only = retry_at.is_some_and(|at| now < at || self.outage.is_sink_down());
        if !self.calls.can_start(kind, most, now) || (untried_only && kind == CallKind::Retry) {
            return false;
        }
        self.lanes.has_ready(kind)
            && self.calls.take_quota_turn(&self.context.quota, now)
            && self.start_call(kind, now)
    }

    /// Starts a call even if the circuit breaker is open. Returns false if nothing can be sent now.
    fn start_call(&mut self, kind: CallKind, now: Duration) -> bool {
        if !self.ops.has_room_for_logs() {
            return false;
        }
        let mut records = Vec::new();
        let chains = self.take_events(kind, &mut records, now);
        if records.is_empty() {
            return false;
        }
        self.calls.record_start(kind, now);
        self.outage.circuit.record_call();
        let successes = self.outage.circuit.successes();
        self.publisher.start_call(&self.context, kind, chains, records, successes);
        true
    }

    /// Takes the events of one call from the lanes. If the sink has a rate limit and no permit is
    /// left, it takes no events and requests permits.
    fn take_events(&mut self, kind: CallKind, records: &mut Vec<Record>, now: Duration) -> Chains {
        let gaps_below = if self.phase.is_running() { Seq::MAX } else { self.gaps_below(now) };
        let fits = |item: &Item| match item.origin {
            Origin::Feed(seq) => seq < gaps_below,
            Origin::DeadLetter(_) => gaps_below == Seq::MAX,
        };
        let mut limits = self.publisher.limits;
        let Some(permits) = &mut self.permits else {
            return self.lanes.take(kind, &limits, records, fits);
        };
        if permits.count(now) == 0 {
            if !permits.is_waiting()
                && let wanted @ 1.. = self.lanes.count_sendable(kind, &limits, fits)
            {
                permits.request(wanted, &self.context.writer, now);
            }
            return Chains::default();
        }
        limits.max_batch_records = limits.max_batch_records.min(permits.count(now));
        // The permits pay for one call, so no events need to be left for concurrent calls.
        limits.max_in_flight = 1;
        let chains = self.lanes.take(kind, &limits, records, fits);
        permits.spend(records.len());
        chains
    }

    /// Sends a probe if it is due, even beside calls that hang, and reserves a time for the next
    /// probe. A probe is a call that tests whether a failing sink works again.
    pub(super) fn probe_sink(&mut self, now: Duration) {
        let is_due =
            self.outage.take_probe(now) || self.call_hangs_at().is_some_and(|at| at <= now);
        if is_due && self.can_probe(now) {
            let limits = self.publisher.limits;
            let can_retry = self.calls.has_slot_for_retry(limits.max_in_flight);
            if can_retry && !self.lanes.has_ready(CallKind::Retry) {
                self.lanes.make_longest_waiting_ready(limits.max_batch_records);
            }
            let mut kinds = self.calls.next_kinds().into_iter();
            let is_sent = kinds
                .any(|kind| (kind == CallKind::First || can_retry) && self.start_call(kind, now));
            if !is_sent && self.is_waiting_for_rate() {
                self.outage.delay_probe();
            }
        }
        if self.outage.is_sink_down() && self.can_probe(now) {
            self.outage.reserve_probe(&self.context.options.retry, now);
        }
    }

    /// Returns when an open circuit stops waiting for its calls in flight, and tests the sink with
    /// another call. While other partitions get confirmations, the sink does not count as down, so
    /// nothing else would start such a call.
    fn call_hangs_at(&self) -> Option<Duration> {
        let waits = self.outage.circuit.is_open() && !self.outage.is_sink_down();
        (waits && self.publisher.in_flight() > 0).then(|| self.calls.began_at + HANGS_AFTER)
    }

    fn can_probe(&self, now: Duration) -> bool {
        let most = self.publisher.limits.max_in_flight;
        self.phase.is_running()
            && !self.phase.is_finishing()
            && self.publisher.in_flight() < most
            && !self.outage.circuit.is_paused(now)
            && (self.lanes.has_ready(CallKind::First)
                || (self.calls.has_slot_for_retry(most) && self.lanes.can_retry_early()))
    }

    /// Estimates when a failed event is tried again, for the status.
    pub(super) fn next_retry_at(&self, now: Duration) -> Option<Duration> {
        let backoff = self.backoffs.estimate_next_retry(&self.lanes, now);
        let circuit = self.outage.circuit.opens_at(false).unwrap_or_default();
        backoff.map(|at| at.max(circuit)).into_iter().chain(self.outage.probe_at).min()
    }

    /// Returns when the next call that tests a failing sink is due, or when the sink will count as
    /// down.
    pub(super) fn next_probe_at(&self, now: Duration) -> Option<Duration> {
        self.outage.probe_at.or_else(|| {
            let times = self.outage.shared.down_at().into_iter().chain(self.call_hangs_at());
            times.filter(|at| *at > now).min()
        })
    }
}
