//! A reader whose checkpoint is a `created_at`. The model gives it the same events and lost slots
//! as the real tracker, to show that it loses events.

use std::collections::BTreeSet;

/// Keeps the highest `created_at` that was sent, and reads the rows above it when the slot is lost.
/// In the model, `created_at` has the order of `seq`.
#[derive(Debug, Default)]
pub(super) struct CreatedAtReader {
    checkpoint: i64,
    pub(super) sent: BTreeSet<i64>,
}

impl CreatedAtReader {
    pub(super) fn send(&mut self, created_at: i64) {
        self.sent.insert(created_at);
        self.checkpoint = self.checkpoint.max(created_at);
    }

    pub(super) fn recover(&mut self, rows: &[(u64, i64)]) {
        let checkpoint = self.checkpoint;
        rows.iter().filter(|(_, at)| *at > checkpoint).for_each(|(_, at)| self.send(*at));
    }
}
