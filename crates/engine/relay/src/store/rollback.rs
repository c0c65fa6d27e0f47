//! Detects that the database was restored from a backup while a pipeline kept its lease.
//!
//! Invariant: no checkpoint passes an event whose dead letter a restore has removed. A restore
//! cannot undo a delivery, so the checkpoint is read back to detect a restore only after the
//! pipeline has parked an event.

use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{Checkpoints, ConsumerName, Error, PartitionId, Result, Timestamp};

#[derive(Clone, Copy, Default)]
struct State {
    has_parked: bool,
    /// The checkpoint's `updated_at` at the last check.
    updated_at: Option<Timestamp>,
}

/// Compares the time of the stored checkpoint with its time at the previous check.
#[derive(Default)]
pub(crate) struct RollbackWatch {
    state: Mutex<State>,
}

impl RollbackWatch {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn record_parking(&self) {
        self.lock().has_parked = true;
    }

    /// Fails with `Fenced` if the stored checkpoint is older than at the last check. Call this
    /// before and after each move of the checkpoint.
    pub(crate) async fn check(
        &self,
        checkpoints: &dyn Checkpoints,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<()> {
        let state = *self.lock();
        if !state.has_parked {
            return Ok(());
        }
        let stored = checkpoints.checkpoint(consumer, partition).await?;
        let updated_at = stored.map(|checkpoint| checkpoint.updated_at);
        if updated_at < state.updated_at {
            return Err(Error::fenced(
                "the checkpoint went back, as after a restore; the relay continues from there",
            ));
        }
        self.lock().updated_at = updated_at;
        Ok(())
    }
}
