//! Detects a partition that no relay of the group takes.
//!
//! Invariant: a hand-over or a crashed relay raises no alarm, because the partition then has a new
//! holder within `lease_ttl`.

use std::time::Duration;

use postrider_core::{Notice, PartitionId};

use crate::options::RelayOptions;
use crate::status::STALL_AFTER;

/// Watches one free partition at a time.
#[derive(Debug, Default)]
pub(crate) struct FreePartitionMonitor {
    watched: Option<(PartitionId, Duration)>,
    /// Why the relay is not ready, once the partition has been free for too long.
    pub(crate) reason: Option<Notice>,
}

impl FreePartitionMonitor {
    /// Records which partitions are free and left to other relays. Warns if the watched partition
    /// stays free for too long.
    pub(crate) fn record(&mut self, free: &[PartitionId], options: &RelayOptions, now: Duration) {
        let Some((partition, since)) = self.watched.as_ref().filter(|(id, _)| free.contains(id))
        else {
            *self = Self { watched: free.first().map(|id| (id.clone(), now)), reason: None };
            return;
        };
        if self.reason.is_none() && now >= *since + options.lease_ttl + STALL_AFTER {
            let group = &options.group;
            let problem = format!("no relay of group {group} has acquired partition {partition}");
            let reason = Notice::from(problem).with_remedy(
                "give all relays of the group the same kind of source and the same sinks, or use \
                 separate groups",
            );
            tracing::warn!(event = "partition_unassigned", "{reason}");
            self.reason = Some(reason);
        }
    }
}
