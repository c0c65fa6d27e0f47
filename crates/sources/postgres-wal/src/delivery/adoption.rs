//! Takes over the delivery state that a mirror holds.
//!
//! What lives here: the steps that write such a standing as a whole, by the statement of every
//! checkpoint. What does not: whether it may be taken over (`mirror/adopt.rs`).
//! Invariant: until these steps are durable nothing else is; each of them alone claims no more than
//! the whole does.

use super::{CheckpointWrite, DeliveryState, DeliveryTracker, XidsUpdate, encode_blocks};

impl DeliveryTracker {
    /// Creates a tracker that starts at `delivered`, which is not in the database yet.
    pub(crate) fn from_mirror(delivered: DeliveryState) -> Self {
        Self { adopting: true, ..Self::new(delivered) }
    }

    /// What has to be written first, one after the other; nothing once that was done.
    pub(crate) fn plan_adoption(&self) -> Vec<CheckpointWrite> {
        let old = &self.delivered;
        let Some(to) = old.checkpoint.filter(|_| self.adopting) else { return Vec::new() };
        let whole = CheckpointWrite {
            to,
            baseline: old.baseline.clone(),
            after: XidsUpdate::Becomes(old.complete_xids.clone()),
            blocks: encode_blocks(&old.complete_xids),
            partial: old.partial,
            stores_partial: old.baseline.is_some(),
            catch_ups_kept: 0,
            catch_up: old.partial_catch_ups.first().cloned(),
        };
        let more = old.partial_catch_ups.iter().enumerate().skip(1).map(|(number, catch_up)| {
            CheckpointWrite {
                to,
                baseline: None,
                after: XidsUpdate::Gains(Vec::new()),
                blocks: Vec::new(),
                partial: old.partial,
                stores_partial: false,
                catch_ups_kept: number,
                catch_up: Some(catch_up.clone()),
            }
        });
        std::iter::once(whole).chain(more).collect()
    }

    /// Takes note that it is durable.
    pub(crate) fn finish_adoption(&mut self) {
        self.adopting = false;
    }
}
