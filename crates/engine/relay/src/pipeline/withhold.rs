//! What becomes of an event that a control keeps from the sink.
//!
//! What lives here: parking a paused key, and skipping a position. What does not: pausing a whole
//! sink or partition, which ends the pipeline (`worker.rs`).
//! Invariant: a withheld event becomes a dead letter in its key's order, like one that was refused.

use postrider_core::{Control, DeadLetterState};

use super::Pipeline;
use crate::lanes::LaneId;
use crate::store::ops::StoreOp;

impl Pipeline {
    /// Takes the latest controls, and applies them to the events in the lanes.
    pub(super) fn apply_controls(&mut self) {
        let all = self.context.controls.latest.borrow_and_update().clone();
        let writer = &self.context.writer;
        self.withheld.update(&all, &writer.consumer, writer.lease.partition());
        self.lanes.withhold(|entry| self.withheld.find(entry).is_some());
    }

    /// Makes a dead letter of a lane's head if a control withholds it. Returns whether it did.
    pub(super) fn withhold_head(&mut self, lane: LaneId) -> bool {
        let entry = &self.lanes.head(lane).entry;
        let Some(active) = self.withheld.find(entry) else { return false };
        if let Control::PauseKey { key, .. } = &active.control {
            let origin = active.describe_origin();
            let reason = format!(
                "the key was paused {origin}; run postrider resume --key to deliver its events"
            );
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
}
