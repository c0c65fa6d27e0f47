//! The rules of leases, checkpoints, partitions and dead letters that are the same in every store.

use super::numbers::to_i64;
use crate::DeadLetterState::{self, Parked, Requeued, Skipped};
use crate::limits::MAX_PARTITIONS;
use crate::{Error, HeldLease, Key, PartitionId, Position, Result, Successor, key_hash};

/// The values that a write under a lease compares with the stored lease.
#[derive(Debug)]
pub struct LeaseKey<'a> {
    /// The group's name.
    pub group: &'a str,
    /// The partition's name.
    pub partition: &'a str,
    /// The relay's id.
    pub holder: &'a str,
    /// The epoch.
    pub epoch: i64,
}

impl<'a> LeaseKey<'a> {
    /// Borrows the values of `lease`.
    pub fn from_lease(lease: &'a HeldLease) -> Self {
        Self {
            group: lease.group().as_str(),
            partition: lease.partition().as_str(),
            holder: lease.holder().as_str(),
            epoch: to_i64(lease.epoch().get()),
        }
    }
}

/// Returns the error for a write whose lease is no longer held.
pub fn fenced_error(lease: &HeldLease) -> Error {
    Error::fenced(format!(
        "the lease on partition {} (epoch {}) was taken over or released",
        lease.partition(),
        lease.epoch().get()
    ))
}

/// Returns the error for a checkpoint that is already beyond `to`.
pub fn moved_back_error(consumer: &str, partition: &PartitionId, to: &Position) -> Error {
    Error::permanent(format!(
        "checkpoint of {consumer} in partition {partition} would move backwards to {to}; the \
         update was refused"
    ))
}

/// Returns the error for removing a consumer whose relay still holds a lease.
pub fn still_active_error(consumer: &str, partition: &str) -> Error {
    Error::transient(format!("consumer {consumer} is still active in partition {partition}"))
        .with_remedy("stop its relays first")
}

/// Returns the error for a partition that the outbox never had.
pub fn unknown_partition_error(id: &PartitionId) -> Error {
    Error::permanent(format!(
        "partition {id} does not exist in this outbox; it belongs to another source or to a \
         different partition count"
    ))
}

/// Checks that the number of partitions may be raised from `old` to `count`, and fails with
/// `Permanent` if not. `count` must be a multiple of `old`, so that each new partition has exactly
/// one predecessor.
pub fn check_raise(old: u32, count: u32) -> Result<()> {
    if count <= old || !count.is_multiple_of(old) || count > MAX_PARTITIONS {
        let problem = format!("cannot change the number of partitions from {old} to {count}");
        let remedy = format!("use a larger multiple of {old}, at most {MAX_PARTITIONS}");
        return Err(Error::permanent(problem).with_remedy(remedy));
    }
    Ok(())
}

/// Returns the successor that takes over a finished partition's dead letters of `key`, among
/// successors with names such as `3/8`. It is the successor that gets the key's later events,
/// because they must wait behind these dead letters. Dead letters without a readable key go to the
/// first successor.
pub fn find_successor<'a>(successors: &'a [Successor], key: Option<&Key>) -> Option<&'a Successor> {
    let has_key = |(index, count): (u32, u32)| key.is_none_or(|key| key_hash(key) % count == index);
    successors.iter().find(|successor| successor.partition.to_numbers().is_some_and(has_key))
}

/// The write that counts a delivered dead letter as published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CountedBy {
    /// The write that removes the dead letter.
    Removal,
    /// The later write that moves the checkpoint past its position.
    Checkpoint,
}

/// A change of state that an operator can apply to dead letters.
#[derive(Debug, Clone, Copy)]
pub struct StateChange {
    /// The states that the change applies to.
    pub from: [DeadLetterState; 2],
    /// The new state.
    pub to: DeadLetterState,
}

impl StateChange {
    /// What [`DeadLetters::requeue`](crate::DeadLetters::requeue) does.
    pub const REQUEUE: Self = Self { from: [Parked, Skipped], to: Requeued };
    /// What [`DeadLetters::skip`](crate::DeadLetters::skip) does.
    pub const SKIP: Self = Self { from: [Parked, Requeued], to: Skipped };

    /// Returns whether the change leaves malformed dead letters as they are. No relay can send one,
    /// so requeueing it would only let the later events of its key pass it.
    pub fn spares_malformed(self) -> bool {
        self.to == Requeued
    }
}
