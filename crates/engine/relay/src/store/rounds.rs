//! Writes a sink's checkpoints in rounds, so that its partitions share one statement.
//!
//! Invariant: a pipeline's write succeeds only if the store has reported its own checkpoint as
//! moved. Whatever a round has not reported is written alone, which also finds the reason.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use postrider_core::{Advance, Result, lock};
use tokio::sync::oneshot;

use crate::store::ops::StoreWriter;
use crate::store::pace::CheckpointPace;

/// How long the first pipeline of a round waits for the others, whose timers end at the same time.
const GATHER_FOR: Duration = Duration::from_millis(1);

/// The checkpoints of one round. Each sender is used once its checkpoint has moved. Only the first
/// pipeline keeps the round, so the others are woken if that pipeline is cancelled.
type Round = Mutex<Vec<(Advance, oneshot::Sender<()>)>>;

#[derive(Default)]
struct Schedule {
    /// The time of the latest round, which may be in the future.
    round_at: Duration,
    pace: CheckpointPace,
    /// The round that still takes checkpoints.
    open: Weak<Round>,
}

/// The rounds of one sink. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct CheckpointRounds(Arc<Mutex<Schedule>>);

impl CheckpointRounds {
    /// Forgets how fast the writes were. Call it when a pipeline starts, because a failover may
    /// have led to a more distant database.
    pub(crate) fn reset_pace(&self) {
        lock(&self.0).pace = CheckpointPace::default();
    }

    /// Returns the time of the next round. That is `now` if the last one is `interval` ago.
    pub(crate) fn reserve(&self, interval: Duration, now: Duration) -> Duration {
        let Schedule { round_at, pace, .. } = &mut *lock(&self.0);
        if *round_at <= now {
            *round_at = now.max(*round_at + pace.next_interval(interval));
        }
        *round_at
    }

    /// Moves a checkpoint together with the others that are due now.
    pub(crate) async fn write_together(&self, writer: &StoreWriter, own: &Advance) -> Result<()> {
        let (sender, has_moved) = oneshot::channel();
        if let Some(round) = self.join(own.clone(), sender) {
            writer.clock.sleep(GATHER_FOR).await;
            self.write_round(writer, &round).await;
        }
        match has_moved.await {
            Ok(()) => Ok(()),
            Err(_) => self.write_alone(writer, own).await,
        }
    }

    /// Moves a checkpoint at once, in a write of its own.
    pub(crate) async fn write_alone(&self, writer: &StoreWriter, own: &Advance) -> Result<()> {
        let StoreWriter { store, clock, consumer, .. } = writer;
        let Advance { lease, to, tally } = own;
        let began = clock.elapsed();
        store.checkpoints.advance(lease, consumer, to, *tally).await?;
        lock(&self.0).pace.record(clock.elapsed().saturating_sub(began));
        Ok(())
    }

    /// Adds a checkpoint to the open round. Returns the round if it is new: the caller writes it.
    fn join(&self, advance: Advance, sender: oneshot::Sender<()>) -> Option<Arc<Round>> {
        let mut schedule = lock(&self.0);
        if let Some(round) = schedule.open.upgrade() {
            lock(&round).push((advance, sender));
            return None;
        }
        let round = Arc::new(Mutex::new(vec![(advance, sender)]));
        schedule.open = Arc::downgrade(&round);
        Some(round)
    }

    async fn write_round(&self, writer: &StoreWriter, round: &Round) {
        lock(&self.0).open = Weak::new();
        let members = std::mem::take(&mut *lock(round)).into_iter();
        let (advances, senders): (Vec<_>, Vec<_>) =
            members.filter(|(_, sender)| !sender.is_closed()).unzip();
        if advances.len() < 2 {
            return;
        }
        let StoreWriter { store, clock, consumer, .. } = writer;
        let began = clock.elapsed();
        // After an error, each pipeline meets the cause in its own write, and reports it.
        let moved = store.checkpoints.advance_together(consumer, &advances).await;
        let moved = moved.unwrap_or_default();
        if !moved.is_empty() {
            lock(&self.0).pace.record(clock.elapsed().saturating_sub(began));
        }
        for (advance, sender) in advances.iter().zip(senders) {
            if moved.contains(advance.lease.partition()) {
                // The pipeline may have ended meanwhile.
                let _ = sender.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_waits_for_at_most_one_interval_and_not_at_all_after_a_pause() {
        let ms = Duration::from_millis;
        let rounds = CheckpointRounds::default();
        let times = [500, 501, 590, 600, 900].map(|now| rounds.reserve(ms(100), ms(now)));
        assert_eq!(times, [500, 600, 600, 700, 900].map(ms));
    }
}
