//! Everything that a relay keeps beside the events, under one lock.
//!
//! Invariant: only the newest epoch of a lease, unreleased, may write.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::store::fenced_error;
use postrider_core::ulid::Ulid;
use postrider_core::{
    ConsumerName, Epoch, GroupName, HeldLease, HistoryRow, PartitionId, RelayId, Result, Timestamp,
};

use crate::dead_letter_table::DeadLetterTable;
use crate::outbox::START;

/// A consumer's checkpoint and totals in one partition.
#[derive(Default)]
pub(crate) struct ConsumerRow {
    pub(crate) position: Option<Ulid>,
    pub(crate) published: u64,
    pub(crate) filtered: u64,
    pub(crate) dropped: u64,
    pub(crate) updated_at: Timestamp,
    pub(crate) ended: bool,
    /// The group and the epoch of the lease under which the checkpoint last moved.
    pub(crate) advanced_under: Option<(GroupName, Epoch)>,
}

/// Leases, live relays, checkpoints and dead letters.
#[derive(Default)]
pub(crate) struct RelayTables {
    pub(crate) leases: BTreeMap<GroupName, BTreeMap<PartitionId, LeaseRow>>,
    pub(crate) members: BTreeMap<GroupName, BTreeMap<RelayId, Duration>>,
    pub(crate) consumers: BTreeMap<ConsumerName, BTreeMap<PartitionId, ConsumerRow>>,
    /// Until when each consumer's sending time is reserved, on the monotonic clock.
    pub(crate) rates: BTreeMap<ConsumerName, Duration>,
    pub(crate) letters: DeadLetterTable,
    pub(crate) history: BTreeMap<u64, HistoryRow>,
    /// The version, the text and the time of writing of each record, by its kind and name.
    pub(crate) records: BTreeMap<(String, String), (u64, String, Duration)>,
}

impl RelayTables {
    pub(crate) fn consumer_row(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Option<&ConsumerRow> {
        self.consumers.get(consumer)?.get(partition)
    }

    pub(crate) fn consumer_row_mut(
        &mut self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> &mut ConsumerRow {
        let consumers = self.consumers.entry(consumer.clone()).or_default();
        consumers.entry(partition.clone()).or_default()
    }

    /// Returns the position that every consumer has passed in a partition, or `None` without
    /// consumers.
    pub(crate) fn slowest_position(&self, partition: &PartitionId) -> Option<Ulid> {
        let passed = |consumers: &BTreeMap<PartitionId, ConsumerRow>| match consumers.get(partition)
        {
            Some(row) if row.ended => Ulid::from_bytes([0xff; 16]),
            Some(row) => row.position.unwrap_or(START),
            None => START,
        };
        self.consumers.values().map(passed).min()
    }
}

/// A stored lease. It stays when it is released, because its epoch must never repeat.
pub(crate) struct LeaseRow {
    pub(crate) holder: RelayId,
    pub(crate) epoch: Epoch,
    /// When the lease expires, on the monotonic clock; `None` once it is released.
    pub(crate) until: Option<Duration>,
}

impl LeaseRow {
    pub(crate) fn remaining(&self, now: Duration) -> Duration {
        self.until.unwrap_or_default().saturating_sub(now)
    }

    pub(crate) fn is_held_as(&self, lease: &HeldLease) -> bool {
        self.until.is_some() && self.epoch == lease.epoch() && self.holder == *lease.holder()
    }
}

impl RelayTables {
    pub(crate) fn find_lease(
        &self,
        group: &GroupName,
        partition: &PartitionId,
    ) -> Option<&LeaseRow> {
        self.leases.get(group)?.get(partition)
    }

    pub(crate) fn find_lease_mut(&mut self, lease: &HeldLease) -> Option<&mut LeaseRow> {
        let row = self.leases.get_mut(lease.group())?.get_mut(lease.partition())?;
        row.is_held_as(lease).then_some(row)
    }

    /// Refuses a write under a lease that is no longer the newest.
    pub(crate) fn fence(&self, lease: &HeldLease) -> Result<()> {
        let row = self.find_lease(lease.group(), lease.partition());
        if row.is_some_and(|row| row.is_held_as(lease)) { Ok(()) } else { Err(fenced_error(lease)) }
    }
}
