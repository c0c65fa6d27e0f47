//! Chooses the position at which a reader starts, and creates its delivery tracker.

use postrider_core::{ConsumerName, Result, StartFrom};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::WalPosition;

use crate::Recover;
use crate::delivery::{DeliveryState, DeliveryTracker};
use crate::mirror::StartMode;
use crate::shared::Wal;

/// Whether a reader first returns an empty batch, so that its start becomes a stored checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FirstCheckpoint {
    /// The start is stored already, or a catch-up will give the first checkpoint.
    Skip,
    Immediately,
    /// The first checkpoint waits until the slot exists. A consumer must get every commit after its
    /// checkpoint, and no catch-up could supply those before the slot's start: the table may lack
    /// them, or `recover = "halt"` forbids reading it.
    AfterSlot,
}

/// Where and how a reader starts.
pub(crate) struct StartPosition {
    pub(crate) position: WalPosition,
    /// The fingerprint of the publication under which the earlier events were read. It changes
    /// whenever the publication is altered. `None` if the consumer has no baseline, and so needs
    /// every row of the table.
    pub(crate) publication: Option<String>,
    /// Whether the consumer has read before, so that a gap means that it has missed events.
    pub(crate) is_known: bool,
    pub(crate) first_checkpoint: FirstCheckpoint,
    /// The slot may be acknowledged up to this LSN until the reader reports a checkpoint. A mirror
    /// that is ahead of the database does not raise it.
    pub(crate) stored_lsn: Lsn,
}

fn copy_publication(state: &DeliveryState) -> Option<String> {
    state.baseline.as_ref().map(|baseline| baseline.publication.clone())
}

impl Wal {
    /// Chooses a reader's start from the setting `from`, the state that is `stored` in the
    /// database, and `mode`, the result of comparing that state with the mirrors.
    pub(crate) async fn start(
        &self,
        from: StartFrom,
        stored: DeliveryState,
        mode: &StartMode,
    ) -> Result<(DeliveryTracker, StartPosition)> {
        let stored_lsn = stored.checkpoint.map(|checkpoint| checkpoint.lsn);
        if let StartMode::Copied(copy) = mode
            && let Some(position) = copy.checkpoint
        {
            let start = StartPosition {
                position,
                publication: copy_publication(copy),
                is_known: copy.baseline.is_some(),
                first_checkpoint: FirstCheckpoint::Immediately,
                stored_lsn: stored_lsn.unwrap_or_default(),
            };
            return Ok((DeliveryTracker::from_mirror(DeliveryState::clone(copy)), start));
        }
        // With the setting `messages`, only a new consumer catches up, and its catch-up has no
        // rows. If that catch-up was interrupted, the consumer is still new and has missed nothing.
        let is_in_first_catch_up = self.options.messages.is_some()
            && stored.partial_catch_ups.iter().map(|one| one.seq).max() == Some(i64::MIN);
        let mut is_known = stored.baseline.is_some() && !is_in_first_catch_up;
        let mut tracker = DeliveryTracker::new(DeliveryState::default());
        let (position, publication) = match (from, stored.checkpoint, mode) {
            (StartFrom::After(_), Some(checkpoint), _) => {
                tracker = DeliveryTracker::new(stored);
                (checkpoint, copy_publication(tracker.delivered()))
            }
            (StartFrom::Now, _, StartMode::Usual | StartMode::Copied(_)) => {
                let baseline = self.read_baseline().await?;
                let now = (baseline.position(), Some(baseline.publication.clone()));
                tracker.offer_baseline(baseline);
                now
            }
            // The consumer starts at the oldest event, with a catch-up over the whole table.
            _ => {
                if let StartMode::Oldest { gap } = mode {
                    is_known = *gap;
                }
                (WalPosition { lsn: Lsn(0), ..self.read_baseline().await?.position() }, None)
            }
        };
        let first_checkpoint = if is_known || is_in_first_catch_up || publication.is_none() {
            FirstCheckpoint::Skip
        } else if self.options.recover == Recover::Halt || !self.allows_exact_catch_up().await {
            FirstCheckpoint::AfterSlot
        } else {
            FirstCheckpoint::Immediately
        };
        let stored_lsn = stored_lsn.unwrap_or(position.lsn);
        let start = StartPosition { position, publication, is_known, first_checkpoint, stored_lsn };
        Ok((tracker, start))
    }
}

/// Returns the command that makes a sink start anew. `selection` keeps it from the other routes or
/// members, whose sinks would lose their checkpoints.
pub(crate) fn format_removal(consumer: &ConsumerName, selection: &str) -> String {
    format!("`postrider consumers remove {consumer}{selection}`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_removal_names_its_member() {
        let command = format_removal(&ConsumerName::new("billing").unwrap(), " --member acme");
        assert_eq!(command, "`postrider consumers remove billing --member acme`");
    }
}
