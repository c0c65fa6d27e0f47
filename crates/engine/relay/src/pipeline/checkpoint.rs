//! Decides when a pipeline writes its next checkpoint.

use std::time::Duration;

use postrider_core::limits::WINDOW_RECORDS;

use crate::store::ops::{StoreOp, StoreOps};
use crate::store::rounds::CheckpointRounds;
use crate::window::Window;

pub(super) struct CheckpointTimer {
    /// The configured time between two checkpoints.
    interval: Duration,
    rounds: CheckpointRounds,
    has_other_partitions: bool,
    /// When the pipeline's first checkpoint is due.
    first_at: Duration,
    /// The time of the round that the next checkpoint waits for.
    due_at: Option<Duration>,
    /// Whether the reader returns nothing more until its last batch is checkpointed.
    pub(super) is_at_barrier: bool,
}

impl CheckpointTimer {
    pub(super) fn new(
        interval: Duration,
        rounds: CheckpointRounds,
        partitions: usize,
        now: Duration,
    ) -> Self {
        rounds.reset_pace();
        Self {
            interval,
            rounds,
            has_other_partitions: partitions > 1,
            first_at: now + interval,
            due_at: None,
            is_at_barrier: false,
        }
    }

    /// Returns when to call [`Self::queue_if_due`], or `None` if the checkpoint would not move.
    pub(super) fn due_at(&self, window: &Window) -> Option<Duration> {
        window.has_prefix().then(|| self.due_at.unwrap_or_default())
    }

    /// Queues a checkpoint if one is due. It covers the window's leading records that are
    /// confirmed, filtered or stored as dead letters. A pipeline that `is_ending` does not wait for
    /// the sink's next round.
    pub(super) fn queue_if_due(
        &mut self,
        window: &mut Window,
        ops: &mut StoreOps,
        is_ending: bool,
        now: Duration,
    ) {
        if !window.has_prefix() {
            return;
        }
        let reserve = || self.rounds.reserve(self.interval, now).max(self.first_at);
        let is_due = now >= *self.due_at.get_or_insert_with(reserve);
        // Reading stops when too many records wait for a checkpoint.
        let has_many = window.finished() >= WINDOW_RECORDS / 4;
        let is_awaited = self.is_at_barrier && window.len() == 0;
        let is_urgent = is_ending || has_many || is_awaited;
        if (is_due || is_urgent)
            && let Some((to, tally)) = window.take_prefix()
        {
            let is_in_round = self.has_other_partitions && !is_urgent;
            ops.push(StoreOp::Advance { to, end: window.oldest(), tally, is_in_round });
            self.due_at = None;
        }
    }
}
