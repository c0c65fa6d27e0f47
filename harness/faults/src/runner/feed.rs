//! What only the schedules of the feed over HTTP do.
//!
//! Invariant: a count says what was done, not what was planned.

use anyhow::{Context, Result, bail};

use super::{Action, Runner};
use crate::fixture::ReplacedHistory;
use crate::relays::Relay;
use crate::schedule::Fault;

impl Runner<'_> {
    /// Waits until the feed is served, so that the reader reads while the faults happen.
    pub(super) fn await_feed(&self) -> Result<()> {
        let is_feed = self.schedule.sink.is_feed();
        self.list_relays().into_iter().filter(|_| is_feed).try_for_each(Relay::await_start)
    }

    /// Begins a fault of a SQLite database.
    pub(super) fn disturb_file(&mut self, fault: Fault) -> Result<()> {
        let data = self.fixture.sqlite().context("a schedule without a server has a file")?;
        match fault {
            // SQLite's lock is not fair, so 16 writers can keep a raise out.
            Fault::RaisePartitions => self.faults -= usize::from(data.raise_partitions().is_err()),
            Fault::Replace { lag } => {
                data.back_up()?;
                self.schedule_action(lag, Action::Replace);
            }
            other => bail!("no fault of a file: {other:?}"),
        }
        Ok(())
    }

    /// Restores the older copy. On SQLite, the writers end for it and then start again.
    pub(super) fn replace_database(&mut self) -> Result<ReplacedHistory> {
        if self.fixture.sqlite().is_none() {
            return self.fixture.data().replace();
        }
        for writer in &mut self.writers {
            writer.kill().and_then(|()| writer.wait()).context("end a writer")?;
        }
        let past = self.fixture.data().replace()?;
        for writer in 0..self.writers.len() {
            self.writers[writer] = self.spawn_writer(writer)?;
        }
        Ok(past)
    }

    /// Returns how many raises, restarts and restores have happened.
    ///
    /// # Errors
    /// The database's.
    pub fn count_disturbances(&self) -> Result<[(&'static str, usize); 4]> {
        Ok([
            ("raises", usize::try_from(self.fixture.data().count_raises()?)?),
            ("server_restarts", self.starts.saturating_sub(self.schedule.relays)),
            ("database_restarts", self.database_restarts),
            ("restores", usize::from(self.replaced.is_some())),
        ])
    }
}
