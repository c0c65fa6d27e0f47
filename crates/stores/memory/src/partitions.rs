//! Generations of partitions: raising their number without reordering a key.
//!
//! Invariant: partition p of n is followed by p, p+n, p+2n, … of the new count, so that each new
//! partition has exactly one parent, and a consumer reads it only after the parent's end.

use postrider_core::store::check_raise;
use postrider_core::{ConsumerName, PartitionId, Result};

use crate::MemoryStore;

impl MemoryStore {
    /// Raises the number of partitions. Events committed from now on go to the new generation;
    /// consumers finish the old one first.
    ///
    /// # Errors
    /// `Permanent` unless `count` is a multiple of the present number, above it, and at most
    /// [`MAX_PARTITIONS`](postrider_core::limits::MAX_PARTITIONS).
    pub fn raise_partitions(&self, count: u32) -> Result<()> {
        let now = self.inner.clock.now();
        let mut outbox = self.inner.outbox_mut();
        let old = outbox.count();
        check_raise(old, count)?;
        outbox.raise(count, now);
        drop(outbox);
        self.inner.wakeup.notify_waiters();
        Ok(())
    }

    pub(crate) fn list_partitions(&self, consumer: &ConsumerName) -> Vec<PartitionId> {
        let tables = self.inner.tables();
        let outbox = self.inner.outbox();
        let row = |id: &PartitionId| tables.consumer_row(consumer, id);
        let listed = outbox.partitions.iter().filter(|partition| match row(&partition.id) {
            Some(row) if row.ended => false,
            Some(row) if row.position.is_some() => true,
            Some(_) | None => partition.parent.is_none(),
        });
        listed.map(|partition| partition.id.clone()).collect()
    }
}
