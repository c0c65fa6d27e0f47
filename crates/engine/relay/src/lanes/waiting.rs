//! Lanes between two attempts: starting, listing and ending their waits.
//!
//! Invariant: a waiting lane is in no queue of ready lanes.

use std::time::Duration;

use super::{CallKind, Item, Lane, LaneAttempts, LaneId, LaneState, Lanes};

impl Lanes {
    /// Makes the lane wait for another attempt.
    pub(crate) fn make_wait(&mut self, lane: LaneId) {
        self.lanes[lane.0].state = LaneState::Waiting;
    }

    /// Returns the waiting lanes whose first item satisfies `wanted`.
    pub(crate) fn list_waiting(&self, wanted: impl Fn(&Item) -> bool) -> Vec<LaneId> {
        let waits =
            |lane: &Lane| lane.state == LaneState::Waiting && wanted(&self.items[lane.head]);
        self.lanes.iter().filter(|(_, lane)| waits(lane)).map(|(id, _)| LaneId(id)).collect()
    }

    /// Ends the backoff of every waiting lane whose attempts satisfy `wanted`.
    pub(crate) fn make_waiting_ready(&mut self, wanted: impl Fn(&LaneAttempts) -> bool) {
        let waits = |lane: &Lane| lane.state == LaneState::Waiting && wanted(&lane.tries);
        let found = self.lanes.iter().filter(|(_, lane)| waits(lane));
        for lane in found.map(|(id, _)| LaneId(id)).collect::<Vec<_>>() {
            self.make_ready(lane);
        }
    }

    /// Lists the waiting lanes with the time of their last failure. It leaves out lanes whose wait
    /// the sink has asked for.
    fn list_backoffs(&self) -> impl Iterator<Item = (Duration, LaneId)> {
        self.lanes
            .iter()
            .filter(|(_, lane)| lane.state == LaneState::Waiting && !lane.tries.is_wait_requested)
            .map(|(id, lane)| (lane.tries.failed_at, LaneId(id)))
    }

    /// Returns whether a call that tests the sink could retry a failed lane, even before the end of
    /// that lane's backoff.
    pub(crate) fn can_retry_early(&self) -> bool {
        self.has_ready(CallKind::Retry) || self.list_backoffs().next().is_some()
    }

    /// Ends the backoff of the `count` lanes whose last failure is the oldest.
    pub(crate) fn make_longest_waiting_ready(&mut self, count: usize) {
        let mut lanes: Vec<_> = self.list_backoffs().collect();
        lanes.sort_unstable();
        for (_, lane) in lanes.into_iter().take(count) {
            self.make_ready(lane);
        }
    }

    /// Takes each ready lane whose first item satisfies `wanted` out of its queue, and marks the
    /// lane as waiting.
    pub(crate) fn make_ready_wait(&mut self, wanted: impl Fn(&Item) -> bool) {
        for queue in [&mut self.ready, &mut self.retries] {
            for one in queue.extract(|lane| wanted(&self.items[self.lanes[lane].head])) {
                self.lanes[one.lane].state = LaneState::Waiting;
            }
        }
    }

    /// Returns whether the first item of any lane in flight satisfies `wanted`.
    pub(crate) fn has_in_flight_where(&self, wanted: impl Fn(&Item) -> bool) -> bool {
        let mut lanes = self.lanes.iter().map(|(_, lane)| lane);
        lanes.any(|lane| lane.state == LaneState::InFlight && wanted(&self.items[lane.head]))
    }

    /// Marks all lanes in flight as waiting, after their calls were cancelled.
    pub(crate) fn make_in_flight_wait(&mut self) {
        for (_, lane) in &mut self.lanes {
            if lane.state == LaneState::InFlight {
                lane.state = LaneState::Waiting;
            }
        }
    }

    /// Returns whether the lane exists and waits for another attempt.
    pub(crate) fn is_waiting(&self, lane: LaneId) -> bool {
        self.lanes.get(lane.0).is_some_and(|lane| lane.state == LaneState::Waiting)
    }

    /// Counts the lanes whose first event has failed.
    pub(crate) fn count_failing(&self) -> usize {
        self.lanes.iter().filter(|(_, lane)| lane.tries.all > 0).count()
    }
}
