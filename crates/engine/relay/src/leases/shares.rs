//! Which partitions a relay should hold.
//!
//! Invariant: relays that see the same live relays and controls have shares that add up to all
//! partitions, unless all of them are drained.

use std::collections::HashMap;

use postrider_core::{ActiveControl, Control, PartitionId, RelayId};

/// One relay's part of the partitions.
#[derive(Debug, Default)]
pub(crate) struct Share {
    /// The pinned partitions, and whether each is pinned to this relay.
    pins: HashMap<PartitionId, bool>,
    /// How many of the unpinned partitions this relay takes.
    unpinned: usize,
}

impl Share {
    /// Computes the share of `relay`. If the unpinned partitions cannot be divided evenly, the
    /// first relays in `members` each take one more.
    pub(crate) fn compute(
        relay: &RelayId,
        members: &[RelayId],
        partitions: &[PartitionId],
        controls: &[ActiveControl],
    ) -> Self {
        let working: Vec<_> =
            members.iter().filter(|m| find_drain(controls, m).is_none()).collect();
        let pins: HashMap<_, _> = controls
            .iter()
            .filter_map(|active| match &active.control {
                Control::Pin { partition, relay: to, .. }
                    if working.contains(&to) && partitions.contains(partition) =>
                {
                    Some((partition.clone(), to == relay))
                }
                _ => None,
            })
            .collect();
        let all = partitions.len() - pins.len();
        let relays = working.len().max(1);
        let unpinned = match working.iter().position(|member| *member == relay) {
            Some(index) => all / relays + usize::from(index < all % relays),
            None if find_drain(controls, relay).is_some() => 0,
            None => all / relays,
        };
        Self { pins, unpinned }
    }

    /// Returns whether the relay should acquire `partition` in addition to the `held` partitions.
    pub(crate) fn is_wanted<'a>(
        &self,
        partition: &PartitionId,
        held: impl ExactSizeIterator<Item = &'a PartitionId>,
    ) -> bool {
        match self.pins.get(partition) {
            Some(is_ours) => *is_ours,
            None if self.pins.is_empty() => held.len() < self.unpinned,
            None => held.filter(|id| !self.pins.contains_key(id)).count() < self.unpinned,
        }
    }

    /// Returns the held partitions that the relay should hand over.
    pub(crate) fn list_extra<'a>(
        &self,
        held: impl Iterator<Item = &'a PartitionId>,
    ) -> Vec<&'a PartitionId> {
        let (mut pinned, mut others): (Vec<_>, Vec<_>) =
            held.partition(|id| self.pins.contains_key(id));
        pinned.retain(|id| !self.pins[id]);
        others.sort();
        pinned.extend(others.into_iter().skip(self.unpinned));
        pinned
    }
}

/// Returns the control that drains `relay`.
pub(crate) fn find_drain<'a>(
    controls: &'a [ActiveControl],
    relay: &RelayId,
) -> Option<&'a ActiveControl> {
    controls
        .iter()
        .find(|active| matches!(&active.control, Control::Drain { relay: r, .. } if r == relay))
}
