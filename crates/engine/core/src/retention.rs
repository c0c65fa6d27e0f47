//! Retention: deleting old events that every consumer has processed.
//!
//! Invariant: nothing after the slowest consumer's checkpoint is ever deleted, however old. No
//! event at all is deleted while a parked dead letter lacks its content, because the event was over
//! the size limit. A relay writes such a dead letter before its checkpoint, so a store must look
//! for one after it has read the checkpoints, or in the same snapshot.

use std::time::Duration;

use async_trait::async_trait;

use crate::{DeadLetterId, HeldLease, Position, Result};

/// Which events may be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPolicy {
    /// Events younger than this stay, for replays.
    pub keep: Duration,
    /// The most events to delete in one transaction, so that writers are blocked only briefly.
    pub batch: u32,
    /// Whether to count the events without deleting them.
    pub dry_run: bool,
}

/// The result of [`Retention::prune`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Pruned {
    /// The number of deleted events.
    pub events: u64,
    /// The new retention horizon: the position below which events have been pruned. Reads from
    /// earlier positions are rejected.
    pub horizon: Option<Position>,
    /// Whether there may be more to prune now.
    pub more: bool,
}

/// Why pruning has kept events that it could have deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruningDelay {
    /// The reason and the remedy, for an operator.
    pub reason: &'static str,
    /// Whether the delay has lasted so long that `status --check` fails.
    pub is_overdue: bool,
}

/// Deletes old events, by the database's clock.
#[async_trait]
pub trait Retention: Send + Sync {
    /// Deletes up to one batch of events that are older than `keep` and that every consumer has
    /// passed. Deletes nothing if there is no consumer. A relay passes its `lease` to fence the
    /// write.
    ///
    /// # Errors
    /// `Fenced` if another relay has taken over the lease.
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned>;

    /// Returns whether `prune` could delete an event that is older than `keep`.
    async fn has_prunable(&self, keep: Duration) -> Result<bool> {
        let policy = RetentionPolicy { keep, batch: 1, dry_run: true };
        Ok(self.prune(None, &policy).await?.events > 0)
    }

    /// Returns the oldest dead letter that holds retention: it is parked, and its entry is
    /// [over the size limit](crate::Malformed::is_oversize), so only the outbox has the content.
    /// The default is for a store that cannot have such an entry.
    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        Ok(None)
    }

    /// Says why the last call of `prune` has kept events that it could have deleted, if it did.
    fn explain_delay(&self) -> Option<PruningDelay> {
        None
    }

    /// Returns whether the store holds events up to `horizon` that it will delete later, beyond
    /// the `counted` ones of a dry run.
    async fn has_hidden_events(&self, horizon: &Position, counted: u64) -> Result<bool> {
        let _ = (horizon, counted);
        Ok(false)
    }
}
