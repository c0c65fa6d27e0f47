//! Notices that the database went back to a backup while a pipeline kept its lease.
//!
//! Invariant: no checkpoint passes an event whose dead letter a restore has taken away. Delivered
//! events need no such care, so only a pipeline that has parked an event pays for the reads.

use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{Checkpoints, ConsumerName, Error, PartitionId, Result, Timestamp};

#[derive(Clone, Copy, Default)]
struct State {
    has_parked: bool,
    /// When the checkpoint was written, as last read.
    updated_at: Option<Timestamp>,
}

/// Compares the stored checkpoint with the one that was there before.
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

    /// Fails as fenced if the checkpoint has become older. Call it before and after each move.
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
