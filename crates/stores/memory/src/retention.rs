//! Deletes expired documents, and rows that every consumer has passed.
//!
//! Invariant: no row beyond the slowest consumer's checkpoint is deleted, and a consumer without a
//! checkpoint in a partition keeps all of that partition.

use async_trait::async_trait;
use postrider_core::{
    DeadLetterFilter, DeadLetterId, DeadLetterState, Entry, HeldLease, Pruned, Result, Retention,
    RetentionPolicy,
};

use crate::MemoryStore;
use crate::dead_letter_table::DeadLetterTable;
use crate::outbox::{Outbox, Row};

/// A partition's deque is shrunk when its capacity exceeds its length by this factor.
const SPARE_FACTOR: usize = 4;
/// Smaller deques are not worth shrinking.
const KEEP_CAPACITY_ROWS: usize = 1_024;

#[async_trait]
impl Retention for MemoryStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        let now = self.inner.clock.now();
        let mut documents = self.inner.documents();
        let tables = self.inner.tables();
        if let Some(lease) = lease {
            tables.fence(lease)?;
        }
        if !policy.dry_run {
            documents.remove_expired(now);
        }
        drop(documents);
        let mut outbox = self.inner.outbox_mut();
        let mut pruned = Pruned::default();
        let mut left = policy.batch as usize;
        // The removed rows are dropped after the lock is released, so that no reader or writer
        // waits while their payloads are freed.
        let mut removed = Vec::new();
        let is_held = find_holding_letter(&tables.letters).is_some();
        for index in 0..outbox.partitions.len() {
            let partition = &outbox.partitions[index];
            let Some(passed) = tables.slowest_position(&partition.id) else { break };
            let is_old = |row: &Row| !is_held && now.since(row.ulid.time()) >= policy.keep;
            let all = partition.rows.partition_point(|row| row.ulid <= passed && is_old(row));
            let count = all.min(left);
            left -= count;
            pruned.events += count as u64;
            pruned.more |= count < all;
            if !policy.dry_run {
                remove_rows(&mut outbox, index, count, &mut removed);
            }
        }
        let horizons = outbox.partitions.iter().filter_map(|partition| partition.horizon);
        pruned.horizon = horizons.min().map(Into::into);
        drop(outbox);
        drop(tables);
        drop(removed);
        Ok(pruned)
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        Ok(find_holding_letter(&self.inner.tables().letters))
    }
}

fn find_holding_letter(letters: &DeadLetterTable) -> Option<DeadLetterId> {
    let parked = DeadLetterFilter { state: Some(DeadLetterState::Parked), ..Default::default() };
    let is_oversize = |entry: &Entry| matches!(entry, Entry::Malformed(rest) if rest.is_oversize());
    letters.select(&parked).find(|letter| is_oversize(&letter.entry)).map(|letter| letter.id)
}

fn remove_rows(outbox: &mut Outbox, index: usize, rows: usize, removed: &mut Vec<Row>) {
    for _ in 0..rows {
        let partition = &mut outbox.partitions[index];
        let row = partition.rows.pop_front().expect("only counted rows are forgotten");
        partition.horizon = Some(row.ulid);
        outbox.ids.remove(&row.event.id());
        removed.push(row);
    }
    let rows = &mut outbox.partitions[index].rows;
    if rows.capacity() > KEEP_CAPACITY_ROWS.max(rows.len() * SPARE_FACTOR) {
        rows.shrink_to(KEEP_CAPACITY_ROWS.max(rows.len() * 2));
    }
}
