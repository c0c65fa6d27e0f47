//! Remembers what the database has acknowledged, in order to notice when a failover or restore has
//! lost those writes.
//!
//! Invariant: after such a loss, no write under an affected lease succeeds, and no reader continues
//! at a lost position. Both get `Fenced`, so the relay starts again at the checkpoints that the
//! database still has.

use std::collections::HashMap;

use postrider_core::ulid::Ulid;
use postrider_core::{GroupName, HeldLease, PartitionId};

#[derive(Default)]
pub(crate) struct LossDetector {
    /// The newest head that a read has seen.
    pub(crate) head: Option<Ulid>,
    /// The newest head that a read had seen and a later read found missing from the feed.
    pub(crate) lost_head: Option<Ulid>,
    /// The newest epoch of each lease, and its count of writes.
    leases: HashMap<(GroupName, PartitionId), (u64, u64)>,
}

impl LossDetector {
    /// Records the head that a read found. `missing` is an earlier head that the same read no
    /// longer found in the feed.
    pub(crate) fn record_head(&mut self, head: Ulid, missing: Option<Ulid>) {
        self.lost_head = self.lost_head.max(missing);
        if missing.is_some() && missing == self.head {
            tracing::warn!(
                event = "mysql_feed_tail_lost",
                "the feed's newest events are gone, as after a failover or a restore; consumers \
                 restart at the stored checkpoints, and events may repeat"
            );
            self.head = None;
        }
        self.head = self.head.max(Some(head));
    }

    pub(crate) fn find_lease(&self, group: &GroupName, partition: &PartitionId) -> (u64, u64) {
        self.leases.get(&(group.clone(), partition.clone())).copied().unwrap_or_default()
    }

    /// Returns how many writes under this lease the database has acknowledged to this process. A
    /// lower count in the lease's row shows a loss.
    pub(crate) fn count_writes(&self, lease: &HeldLease) -> u64 {
        let (epoch, writes) = self.find_lease(lease.group(), lease.partition());
        if epoch == lease.epoch().get() { writes } else { 0 }
    }

    pub(crate) fn record_writes(&mut self, lease: &HeldLease, writes: u64) {
        let key = (lease.group().clone(), lease.partition().clone());
        let known = self.leases.entry(key).or_default();
        *known = (lease.epoch().get(), writes).max(*known);
    }
}
