//! Detects that a backup was restored into the open file, or that its outbox was emptied.
//!
//! There are two signs. One is that the newest event is gone. The other is that the relays'
//! progress has fallen while `schema_version` changed, which SQLite's backup API always raises. If
//! progress falls without that change, a consumer was only removed.
//!
//! Invariant: no lease from before a restore writes after it. Otherwise its holder could move a
//! checkpoint past new events, or past dead letters that the backup does not have.

use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{ErrorKind, Result};
use rusqlite::{Connection, OptionalExtension};

use crate::error::map_error;

const ACTION: &str = "look for a restored backup";

/// Reads the newest event. Takes no lock.
const HEAD: &str = "SELECT seq, id FROM main.postrider_outbox ORDER BY seq DESC LIMIT 1";

/// Asks whether the event with `seq` ?1 still has the id ?2, or was pruned. Takes no lock.
const HAS_EVENT: &str = "SELECT ifnull((SELECT id = ?2 FROM main.postrider_outbox WHERE seq = ?1),
    ?1 <= (SELECT ifnull(max(horizon_seq), 0) FROM main.postrider_partition))";

/// Reads a number that grows with each delivered, filtered or parked event, and the highest lease
/// epoch. Takes no lock.
const PROGRESS: &str = "SELECT
    (SELECT total(published) + total(dropped) + total(filtered) FROM main.postrider_checkpoint)
        + (SELECT total(seq) FROM main.sqlite_sequence WHERE name = 'postrider_dead_letter'),
    (SELECT ifnull(max(epoch), 0) FROM main.postrider_lease)";

/// Fences all lease holders by raising each epoch above ?1, under the write lock. Holder and expiry
/// are kept, so that other relays still wait for the holder to stop publishing.
const END_LEASES: &str = "UPDATE main.postrider_lease SET epoch = max(epoch, ?1) + 1";

#[derive(Default)]
struct WatchState {
    schema_version: i64,
    head: Option<(i64, Vec<u8>)>,
    progress: f64,
    epoch: i64,
    restores: u64,
    /// For how many of the `restores` the lease holders have been fenced.
    handled: u64,
}

/// Detects a restored backup, by comparing the newest event and the relays' progress in each
/// transaction with what the earlier transactions saw.
#[derive(Default)]
pub(crate) struct RestoreWatch {
    state: Mutex<WatchState>,
}

fn read_progress(tx: &Connection) -> rusqlite::Result<(f64, i64)> {
    tx.prepare_cached(PROGRESS)?.query_row([], |row| row.try_into())
}

impl WatchState {
    fn is_head_gone(&self, tx: &Connection) -> rusqlite::Result<bool> {
        let Some((seq, id)) = &self.head else { return Ok(false) };
        tx.prepare_cached(HAS_EVENT)?.query_row((seq, id), |row| row.get(0)).map(|has: bool| !has)
    }

    /// Checks for a restore. It ignores a damaged outbox, which the feed's readers report, so that
    /// checkpoints and dead letters stay accessible.
    fn check(&mut self, tx: &Connection) -> Result<()> {
        match self.update(tx).map_err(map_error(ACTION)) {
            Err(error) if error.kind() == ErrorKind::Corrupt => Ok(()),
            result => result,
        }
    }

    fn update(&mut self, tx: &Connection) -> rusqlite::Result<()> {
        let head = tx.prepare_cached(HEAD)?.query_row([], |row| row.try_into()).optional()?;
        let mut pragma = tx.prepare_cached("PRAGMA main.schema_version")?;
        let version = pragma.query_row([], |row| row.get(0))?;
        if head != self.head && self.is_head_gone(tx)?
            || version != self.schema_version && read_progress(tx)?.0 < self.progress
        {
            self.restores += 1;
            self.progress = 0.0;
            tracing::warn!(
                event = "sqlite_backup_restored",
                "a backup was restored into the database, or events were deleted; continuing from \
                 its checkpoints. Events may repeat. Events that are gone will not be delivered"
            );
        }
        self.schema_version = version;
        self.head = head;
        Ok(())
    }
}

impl RestoreWatch {
    fn lock(&self) -> MutexGuard<'_, WatchState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks for a restore. It must be the first read in `tx`: snapshots then begin under the
    /// mutex, so an older snapshot is never mistaken for a restore.
    pub(crate) fn begin_read(&self, tx: &Connection) -> Result<()> {
        self.lock().check(tx)
    }

    /// Ends the leases after a restore. Give the result to [`Self::confirm`] after the commit.
    pub(crate) fn begin_write(&self, tx: &Connection) -> Result<u64> {
        let mut state = self.lock();
        state.check(tx)?;
        if state.restores > state.handled {
            tx.execute(END_LEASES, [state.epoch]).map_err(map_error(ACTION))?;
        }
        Ok(state.restores)
    }

    /// Records the progress and the highest epoch after the writes of `tx`.
    pub(crate) fn end_write(&self, tx: &Connection) {
        // Errors are ignored, because `tx` may have removed the tables.
        if let Ok((progress, epoch)) = read_progress(tx) {
            let mut state = self.lock();
            state.progress = progress;
            state.epoch = state.epoch.max(epoch);
        }
    }

    /// Records that a committed write has ended the leases for the first `restores` restores.
    pub(crate) fn confirm(&self, restores: u64) {
        let mut state = self.lock();
        state.handled = state.handled.max(restores);
    }
}
