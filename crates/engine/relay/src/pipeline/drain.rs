//! Stops a pipeline without leaving confirmed events beyond the checkpoint.
//!
//! Invariant: after a planned stop the checkpoint covers every confirmed event, so that the next
//! relay repeats none. To get there, the stop first closes the gaps: the records that are still
//! open although a later record is confirmed or parked. The oldest events go first, so there
//! are few gaps, unless a key has fallen behind. The stop sends them during the first half of its
//! time. It stores the rest as requeued dead letters, which the next relay sends.

use std::time::Duration;

use super::{DrainReason, Exit, Phase, Pipeline};
use crate::lanes::{Item, Origin};
use crate::store::ops::StoreOp;
use crate::window::Seq;

impl Pipeline {
    /// Stops reading. The `reason` decides what is still sent.
    pub(super) fn begin_drain(&mut self, reason: DrainReason) {
        self.intake.close();
        self.releases.cancel();
        let until = self.context.writer.clock.elapsed() + self.context.drain_timeout;
        self.phase.begin_drain(until, reason);
    }

    /// Stops the pipeline because the source's settings have changed, so that the records read so
    /// far must not be sent. The worker then starts a new pipeline at the checkpoint.
    pub(super) fn begin_recall(&mut self) {
        tracing::info!(
            event = "events_recalled",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            "the source's settings have changed; unsent events are read again from the checkpoint"
        );
        self.begin_drain(DrainReason::Recall);
    }

    /// Returns the sequence number below which a planned stop must deliver every record, or store
    /// it as a dead letter.
    pub(super) fn gaps_below(&self, now: Duration) -> Seq {
        // If calls are scarce, the stop goes only up to the last confirmed record, not up to the
        // last parked record. An event of a paused key is parked as soon as it is read, which may
        // be minutes before the events ahead of it can be sent.
        if self.permits.is_some() || self.last_call_at().is_some_and(|at| at <= now) {
            self.window.published_high()
        } else {
            self.window.high()
        }
    }

    /// Returns until when a drain may start calls. The rest of its time is left for their answers,
    /// and for writing dead letters and the checkpoint.
    fn last_call_at(&self) -> Option<Duration> {
        let Phase::Draining { until, .. } = self.phase else { return None };
        Some(until.saturating_sub(self.context.drain_timeout / 2))
    }

    /// Returns until when a drain waits for a call that keeps the checkpoint from passing confirmed
    /// events. The rest of its time is left for the writes.
    fn last_answer_at(&self) -> Option<Duration> {
        let Phase::Draining { until, .. } = self.phase else { return None };
        Some(until.saturating_sub(self.context.drain_timeout / 10))
    }

    /// Returns when a drain must act next, if nothing happens before.
    pub(super) fn next_drain_step_at(&self, now: Duration) -> Option<Duration> {
        let Phase::Draining { until, .. } = self.phase else { return None };
        let mut steps = [self.last_call_at(), self.last_answer_at()].into_iter().flatten();
        Some(steps.find(|at| *at > now).unwrap_or(until))
    }

    /// Advances a drain, and ends it when nothing is left to wait for.
    pub(super) fn drain_tick(&mut self, now: Duration) {
        let Phase::Draining { until, .. } = self.phase else { return };
        let is_halted = self.phase.is_halting();
        let high = self.gaps_below(now);
        let is_gap = |item: &Item| matches!(item.origin, Origin::Feed(seq) if seq < high);
        let mut is_retrying = false;
        if !is_halted && now < until {
            // A lane in backoff would keep the checkpoint from passing later confirmed events. So
            // would a lane that an open circuit blocks, or for which no time is left. Store the
            // events of these lanes as requeued dead letters, which the next relay sends.
            let last_call_at = self.last_call_at().unwrap_or(until);
            if self.outage.circuit.is_open() || last_call_at <= now {
                self.lanes.make_ready_wait(is_gap);
            }
            if self.last_answer_at().is_some_and(|at| at <= now)
                && self.lanes.has_in_flight_where(is_gap)
            {
                self.log_drain_timeout();
                self.publisher.cancel_calls();
                self.lanes.make_in_flight_wait();
            }
            for lane in self.lanes.list_waiting(is_gap) {
                let tries = self.lanes.attempts(lane);
                let is_paced = self.permits.is_some() || self.context.quota.is_slowed();
                let is_in_time = is_paced && tries.retry_at.max(now) < last_call_at;
                if tries.is_excused() && is_in_time && !self.outage.circuit.is_open() {
                    is_retrying = true;
                } else {
                    self.set_aside(lane);
                }
            }
        }
        let sending =
            self.publisher.in_flight() > 0 || (!is_halted && self.lanes.has_ready_where(is_gap));
        let busy = sending || is_retrying || !self.ops.is_idle() || self.window.has_prefix();
        if busy && now < until {
            return;
        }
        if busy {
            self.log_drain_timeout();
        }
        self.phase.end(Exit::Drained);
    }

    fn log_drain_timeout(&self) {
        tracing::warn!(
            event = "drain_timed_out",
            partition = %self.partition(), sink = %self.context.writer.consumer,
            "the drain timed out; the next relay will send the unconfirmed events again"
        );
    }

    /// Finishes a partition that ended, once a checkpoint covers all its records and no call or
    /// write is under way.
    pub(super) fn finish_tick(&mut self) {
        let settled = self.window.len() == 0 && !self.window.has_prefix() && self.ops.is_idle();
        let under_way = self.publisher.in_flight() > 0 || self.intake.is_looking_up();
        if settled
            && !under_way
            && let Some(successors) = self.phase.begin_finish()
        {
            self.ops.push(StoreOp::Finish { successors });
        }
    }
}
