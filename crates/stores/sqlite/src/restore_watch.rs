//! Notices that a backup was restored into the open file, or that its outbox was emptied.
//!
//! What lives here: what this process has seen, and ending the leases when that is gone. What does
//! not: another file at the same path (`file_watch.rs`).
//! Invariant: no lease from before a restore writes after it. Otherwise its holder could move a
//! checkpoint past new events, or past dead letters that the backup does not have.
//!
//! There are two signs. The newest event is gone. Or the relays' progress has fallen while
//! `schema_version` changed, which SQLite's backup API always raises; without that change, a
//! consumer was removed.

use std::sync::{Mutex, MutexGuard, PoisonError};

use postrider_core::{ErrorKind, Result};
use rusqlite::{Connection, OptionalExtension};

use crate::error::map_error;

const ACTION: &str = "look for a restored backup";

/// The newest event. This and the next two take no lock.
const HEAD: &str = "SELECT seq, id FROM main.postrider_outbox ORDER BY seq DESC LIMIT 1";

/// Whether an event is still there, or retention has deleted it.
const HAS_EVENT: &str = "SELECT ifnull((SELECT id = ?2 FROM main.postrider_outbox WHERE seq = ?1),
    ?1 <= (SELECT ifnull(max(horizon_seq), 0) FROM main.postrider_partition))";

/// A number that grows with each event that is delivered, filtered or parked; the highest epoch.
const PROGRESS: &str = "SELECT
    (SELECT total(published) + total(dropped) + total(filtered) FROM main.postrider_checkpoint)
        + (SELECT total(seq) FROM main.sqlite_sequence WHERE name = 'postrider_dead_letter'),
    (SELECT ifnull(max(epoch), 0) FROM main.postrider_lease)";

/// Runs under the write lock. Holder and expiry are kept, so that other relays still wait for the
/// holder to stop publishing.
const END_LEASES: &str = "UPDATE main.postrider_lease SET epoch = max(epoch, ?1) + 1";

#[derive(Default)]
struct WatchState {
    schema_version: i64,
    head: Option<(i64, Vec<u8>)>,
    progress: f64,
    epoch: i64,
    restores: u64,
    /// The restores after which the leases have ended.
    handled: u64,
}

/// Compares each transaction of a store with what the earlier ones saw.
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

    /// A damaged outbox is left to its readers, so that checkpoints and dead letters stay in reach.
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

    /// Must come first in `tx`: its snapshot then begins under the mutex, so none is older than the
    /// one before.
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

    /// Remembers what `tx` has written.
    pub(crate) fn end_write(&self, tx: &Connection) {
        // After a removal there are no tables.
        if let Ok((progress, epoch)) = read_progress(tx) {
            let mut state = self.lock();
            state.progress = progress;
            state.epoch = state.epoch.max(epoch);
        }
    }

    /// Records that the leases have ended after so many restores.
    pub(crate) fn confirm(&self, restores: u64) {
        let mut state = self.lock();
        state.handled = state.handled.max(restores);
    }
}
