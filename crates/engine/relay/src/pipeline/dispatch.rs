//! Starts calls to the sink with events from the lanes.
//!
//! What lives here: which lanes are sent, and when. What does not: the outcomes (`settle.rs`).
//! Invariant: retries are sent separately from new events. They take at most half of the concurrent
//! calls, or all but one after a retry call fully succeeded. So slow retries never block new
//! events.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::{Chain, Error, Outcome, Publish, Record, Sink};
use tracing::Instrument;

use super::{CallResult, Pipeline};
use crate::failpoint::failpoint;
use crate::lanes::{CallKind, Chains, Item, Origin};
use crate::window::Seq;

/// A sink may start sending during a third of a call's time; the rest is for the answers.
const SENDING_SHARE: u32 = 3;

impl Pipeline {
    /// Starts as many calls as the sink, the circuit and the phase allow.
    pub(super) fn dispatch(&mut self, now: Duration) {
        self.calls.ask_at = None;
        if self.phase.is_finishing() {
            // What is left belongs to the successors, whose relays may be running already.
            return;
        }
        while let Some(lane) = self.lanes.take_unsendable() {
            if !self.withhold_head(lane) {
                let error = self.unsendable_error(lane);
                let jitter = self.jitter();
                self.handle_failure(lane, error, None, jitter);
            }
        }
        if self.phase.is_halting() {
            return;
        }
        self.limits = self.context.sink.capabilities();
        while self.publishes.len()
            < self.outage.circuit.call_limit(now, self.limits.max_in_flight).calls
        {
            // Alternate, so that neither kind starves the other.
            let kind = self.calls.last.other();
            if !self.try_call(kind, now) && !self.try_call(kind.other(), now) {
                return;
            }
        }
    }

    /// Starts a call with ready lanes. Returns whether there were any that may be sent.
    fn try_call(&mut self, kind: CallKind, now: Duration) -> bool {
        let most = self.limits.max_in_flight;
        let is_probed = self.outage.is_sink_down() && self.outage.circuit.is_open();
        let untried_only = is_probed || self.outage.circuit.call_limit(now, most).untried_only;
        if !self.calls.can_start(kind, most, now) || (untried_only && kind == CallKind::Retry) {
            return false;
        }
        if !self.lanes.has_ready(kind) {
            return false;
        }
        self.calls.ask_at = self.context.quota.wait_for_turn(&mut self.calls.turn, now);
        self.calls.ask_at.is_none() && self.start_call(kind, now)
    }

    /// Starts a call without asking the circuit. Returns false if no lane may go.
    pub(super) fn start_call(&mut self, kind: CallKind, now: Duration) -> bool {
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
        self.context.status.calls.fetch_add(1, Ordering::Relaxed);
        let sink = Arc::clone(&self.context.sink);
        let partition = self.partition().clone();
        let timeout = self.context.options.publish_timeout;
        let clock = Arc::clone(&self.context.writer.clock);
        let histograms = self.histograms.clone();
        let state = Arc::clone(&self.sink_state);
        let successes = self.outage.circuit.successes();
        let call = async move {
            let timeout_after = async {
                clock.sleep(timeout).await;
                timeout
            };
            let publish = Publish::new(&partition, &records).within(timeout / SENDING_SHARE);
            let publish = publish.with_state(&state);
            let began = clock.elapsed();
            let outcomes = publish_within(&*sink, publish, timeout_after).await;
            let took = clock.elapsed().saturating_sub(began);
            histograms.record(&records, &outcomes, took, clock.now());
            CallResult { kind, chains, outcomes, successes }
        };
        self.publishes.spawn(call.in_current_span());
        true
    }

    /// Takes the events of one call. Without a permit it takes none, and asks for some.
    fn take_events(&mut self, kind: CallKind, records: &mut Vec<Record>, now: Duration) -> Chains {
        let gaps_below = if self.phase.is_running() { Seq::MAX } else { self.gaps_below() };
        let fits = |item: &Item| match item.origin {
            Origin::Feed(seq) => seq < gaps_below,
            Origin::DeadLetter(_) => gaps_below == Seq::MAX,
        };
        let mut limits = self.limits;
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
        let newest = self.lanes.list_sendable(kind, &limits, fits).filter_map(Item::seq).max();
        // One long chain would take all permits, and run far ahead of the other keys.
        let is_old = |item: &Item| limits.chain != Chain::Many || item.seq() <= newest;
        let chains = self.lanes.take(kind, &limits, records, |item| fits(item) && is_old(item));
        permits.spend(records.len());
        chains
    }

    /// Returns when a timer allows the next call. Any other condition wakes the loop itself.
    pub(super) fn next_call_at(&self, now: Duration) -> Option<Duration> {
        let at = |kind| {
            let circuit = self.outage.circuit.opens_at(kind == CallKind::First).unwrap_or_default();
            let pace =
                if kind == CallKind::Retry { self.calls.next_retry_at } else { Duration::ZERO };
            let at = circuit.max(pace);
            (at > now && self.lanes.has_ready(kind)).then_some(at)
        };
        [at(CallKind::First), at(CallKind::Retry), self.calls.ask_at].into_iter().flatten().min()
    }
}

/// Calls the sink. After `timeout` the outcome is unknown, which counts as a failure.
async fn publish_within(
    sink: &dyn Sink,
    publish: Publish<'_>,
    timeout: impl Future<Output = Duration> + Send,
) -> Vec<Outcome> {
    failpoint!("relay::before_publish");
    let outcomes = tokio::select! {
       biased;
        outcomes = sink.publish(publish) => outcomes,
        waited = timeout => {
            let late = || Error::transient(format!("no confirmation within {waited:?}"));
            publish.records().iter().map(|_| Outcome::Failed(late())).collect()
        }
    };
    failpoint!("relay::after_publish");
    outcomes
}
