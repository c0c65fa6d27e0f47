//! Copies a consumer's checkpoint, and which rows it has received, from a mirror into the database.
//!
//! Invariant: these writes are stored before any new checkpoint, and none of them counts a row as
//! delivered that the mirror's state does not.

use super::{CheckpointWrite, DeliveryState, DeliveryTracker};

impl DeliveryTracker {
    /// Creates a tracker that starts at `delivered`, which is not in the database yet.
    pub(crate) fn from_mirror(delivered: DeliveryState) -> Self {
        Self { is_adopting: true, ..Self::new(delivered) }
    }

    /// Plans the writes that store the mirror's state, in order. One write can add only one partial
    /// catch-up, so there may be several. Returns none if the database has the state already.
    pub(crate) fn plan_adoption(&self) -> Vec<CheckpointWrite> {
        let state = &self.delivered;
        let (true, Some(to)) = (self.is_adopting, state.checkpoint) else { return Vec::new() };
        let write = |index: usize| CheckpointWrite {
            catch_ups_kept: index,
            catch_up: state.partial_catch_ups.get(index).cloned(),
            ..CheckpointWrite::new(to, state.partial)
        };
        let first = write(0).with_baseline(state.baseline.clone(), state.complete_xids.clone());
        std::iter::once(first).chain((1..state.partial_catch_ups.len()).map(write)).collect()
    }

    /// Records that the database has stored all writes of [`Self::plan_adoption`].
    pub(crate) fn finish_adoption(&mut self) {
        self.is_adopting = false;
    }
}
