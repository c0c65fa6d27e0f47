//! Chooses a reader's start position and its delivery tracker.
//!
//! What lives here: the place for a checkpoint, for a copy of one, and for each `from`. What does
//! not: whether a copy counts (`mirror/adopt.rs`), and reading (`reader.rs`).
//! Invariant: the slot is held at what the database has, whatever a copy says beyond it.

use postrider_core::{Result, StartFrom};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::WalPosition;

use crate::Recover;
use crate::delivery::{Baseline, DeliveryState, DeliveryTracker};
use crate::mirror::StartMode;
use crate::shared::Wal;

/// Where a reader begins.
pub(crate) struct StartPosition {
    pub(crate) position: WalPosition,
    /// The publication under which all before that was read.
    pub(crate) publication: Option<String>,
    /// Whether the consumer was there before.
    pub(crate) is_known: bool,
    /// Whether the place is handed out first, so that it becomes durable.
    pub(crate) checkpoints_first: bool,
    /// Whether that waits for the slot, because no restart could read the next events elsewhere.
    pub(crate) needs_slot: bool,
    /// What the database has.
    pub(crate) stored_lsn: Lsn,
}

impl Wal {
    /// Where a consumer begins of which the database has `known`.
    pub(crate) async fn start(
        &self,
        from: StartFrom,
        known: DeliveryState,
        mode: &StartMode,
    ) -> Result<(DeliveryTracker, StartPosition)> {
        let stored_lsn = known.checkpoint.map(|position| position.lsn);
        // Without a base it has only begun, and has missed nothing yet. With messages, only a new
        // consumer catches up, and that has no rows.
        let is_at_start = self.options.messages.is_some()
            && known.partial_catch_ups.iter().map(|one| one.seq).max() == Some(i64::MIN);
        let is_known = known.baseline.is_some() && !is_at_start;
        if let StartMode::Copied(copy) = mode
            && let Some(position) = copy.checkpoint
        {
            let publication = copy.baseline.as_ref().map(|baseline| baseline.publication.clone());
            let delivery = DeliveryTracker::from_mirror(DeliveryState::clone(copy));
            let stored_lsn = stored_lsn.unwrap_or_default();
            let is_known = copy.baseline.is_some();
            let at = StartPosition {
                position,
                publication,
                is_known,
                checkpoints_first: true,
                needs_slot: false,
                stored_lsn,
            };
            return Ok((delivery, at));
        }
        let fresh = || DeliveryTracker::new(DeliveryState::default());
        let (position, publication, delivery, is_known) = match (from, known.checkpoint, mode) {
            (StartFrom::After(_), Some(position), _) => {
                let publication =
                    known.baseline.as_ref().map(|baseline| baseline.publication.clone());
                (position, publication, DeliveryTracker::new(known), is_known)
            }
            (StartFrom::Now, _, StartMode::Usual | StartMode::Copied(_)) => {
                let baseline = self.read_baseline().await?;
                let Baseline { system, timeline, lsn, .. } = baseline;
                let publication = Some(baseline.publication.clone());
                let mut delivery = fresh();
                delivery.offer_baseline(baseline);
                (WalPosition { system, timeline, lsn, ordinal: 0 }, publication, delivery, is_known)
            }
            (_, _, mode) => {
                let Baseline { system, timeline, .. } = self.read_baseline().await?;
                let is_known = match mode {
                    StartMode::Oldest { gap } => *gap,
                    StartMode::Usual | StartMode::Copied(_) => is_known,
                };
                (WalPosition { system, timeline, lsn: Lsn(0), ordinal: 0 }, None, fresh(), is_known)
            }
        };
        // From the oldest on, it begins where the snapshot is that shows it.
        let checkpoints_first = !is_known && !is_at_start && publication.is_some();
        let halts = self.options.recover == Recover::Halt;
        let needs_slot = checkpoints_first && (halts || !self.allows_exact_catch_up().await);
        let stored_lsn = stored_lsn.unwrap_or(position.lsn);
        Ok((
            delivery,
            StartPosition {
                position,
                publication,
                is_known,
                checkpoints_first,
                needs_slot,
                stored_lsn,
            },
        ))
    }
}
