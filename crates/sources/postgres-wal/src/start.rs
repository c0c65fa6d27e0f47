//! Chooses a reader's start position and its delivery tracker.
//!
//! What lives here: the place for a checkpoint, for a copy of one, and for each `from`. What does
//! not: whether a copy counts (`mirror/adopt.rs`), and reading (`reader.rs`).
//! Invariant: the slot is held at what the database has, whatever a copy says beyond it.

use postrider_core::{Result, StartFrom};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::WalPosition;

use crate::Recover;
use crate::delivery::{Base, DeliveryState, DeliveryTracker};
use crate::mirror::StartMode;
use crate::shared::Wal;

/// Where a reader begins.
pub(crate) struct StartPosition {
    pub(crate) place: WalPosition,
    /// The publication under which all before that was read.
    pub(crate) publication: Option<String>,
    /// Whether the consumer was there before.
    pub(crate) is_known: bool,
    /// Whether the place is handed out first, so that it becomes durable.
    pub(crate) begins: bool,
    /// Whether that waits for the slot, because no restart could read the next events elsewhere.
    pub(crate) needs_slot: bool,
    /// What the database has.
    pub(crate) durable: Lsn,
}

impl Wal {
    /// Where a consumer begins of which the database has `known`.
    pub(crate) async fn start(
        &self,
        from: StartFrom,
        known: DeliveryState,
        beginning: &StartMode,
    ) -> Result<(DeliveryTracker, StartPosition)> {
        let durable = known.place.map(|place| place.lsn);
        // Without a base it has only begun, and has missed nothing yet. With messages, only a new
        // consumer catches up, and that has no rows.
        let is_at_start = self.options.messages.is_some()
            && known.recoveries.iter().map(|one| one.seq).max() == Some(i64::MIN);
        let is_known = known.base.is_some() && !is_at_start;
        if let StartMode::Copied(copy) = beginning
            && let Some(place) = copy.place
        {
            let publication = copy.base.as_ref().map(|base| base.publication.clone());
            let delivery = DeliveryTracker::from_mirror(DeliveryState::clone(copy));
            let durable = durable.unwrap_or_default();
            let is_known = copy.base.is_some();
            let at = StartPosition {
                place,
                publication,
                is_known,
                begins: true,
                needs_slot: false,
                durable,
            };
            return Ok((delivery, at));
        }
        let fresh = || DeliveryTracker::new(DeliveryState::default());
        let (place, publication, delivery, is_known) = match (from, known.place, beginning) {
            (StartFrom::After(_), Some(place), _) => {
                let publication = known.base.as_ref().map(|base| base.publication.clone());
                (place, publication, DeliveryTracker::new(known), is_known)
            }
            (StartFrom::Now, _, StartMode::Usual | StartMode::Copied(_)) => {
                let base = self.read_base().await?;
                let Base { system, timeline, lsn, .. } = base;
                let publication = Some(base.publication.clone());
                let mut delivery = fresh();
                delivery.offer_base(base);
                (WalPosition { system, timeline, lsn, ordinal: 0 }, publication, delivery, is_known)
            }
            (_, _, beginning) => {
                let Base { system, timeline, .. } = self.read_base().await?;
                let is_known = match beginning {
                    StartMode::Oldest { gap } => *gap,
                    StartMode::Usual | StartMode::Copied(_) => is_known,
                };
                (WalPosition { system, timeline, lsn: Lsn(0), ordinal: 0 }, None, fresh(), is_known)
            }
        };
        // From the oldest on, it begins where the snapshot is that shows it.
        let begins = !is_known && !is_at_start && publication.is_some();
        let halts = self.options.recover == Recover::Halt;
        let needs_slot = begins && (halts || !self.has_lasting_rows().await);
        let durable = durable.unwrap_or(place.lsn);
        Ok((delivery, StartPosition { place, publication, is_known, begins, needs_slot, durable }))
    }
}
