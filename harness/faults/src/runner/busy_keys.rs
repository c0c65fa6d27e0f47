//! Times the faults of a schedule with busy keys by what passes on the wire.
//!
//! Invariant: each fault begins just after a chain was seen, however slow the machine is.

use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;

use super::Runner;
use crate::destination::ChainCounts;

/// Includes the start of a killed broker on a busy machine.
const CHAIN_WITHIN: Duration = Duration::from_secs(120);
/// A count reads all committed events, so there are this many ticks between two.
const TICKS_PER_COUNT: usize = 60;

impl Runner<'_> {
    /// Makes the faults one after the other, and then ends the writers.
    pub(crate) fn run_faults_amid_chains(&mut self, tick: Duration) -> Result<()> {
        let faults = std::mem::take(&mut self.due);
        let played = faults.into_iter().try_for_each(|(_, action)| {
            self.wait_for_chain(tick)?;
            self.run_action(action)?;
            while self.has_pending_faults() {
                self.tick()?;
                std::thread::sleep(tick);
            }
            Ok(())
        });
        let mut played = played.and_then(|()| self.wait_for_chain(tick));
        while played.is_ok() && self.check_volume().is_err() {
            played = self.wait_for_chain(tick);
        }
        self.writers.iter_mut().try_for_each(|writer| writer.kill()).context("end a writer")?;
        played
    }

    /// Delays the requests of all open connections while the relays work off the backlog, and then
    /// lets them arrive behind the newest events.
    pub(crate) fn settle_with_late_requests(
        &mut self,
        settle: fn(&mut Runner<'_>) -> Result<()>,
    ) -> Result<()> {
        self.record_takeovers()?;
        let takeovers = self.marks.len();
        self.destinations[0].hold_requests()?;
        settle(self)?;
        self.record_takeovers()?;
        // Nothing fences the requests of a relay that has died or lost its lease.
        if takeovers == self.marks.len() {
            self.destinations[0].release_requests();
        }
        self.count_chains().map(drop)
    }

    /// Waits for a new chain, and for the schedule's first refusal in the middle of one.
    fn wait_for_chain(&mut self, tick: Duration) -> Result<()> {
        let what = "a key is pipelined, and one was refused in mid-chain";
        let before = self.count_chains()?.events;
        Wait::new(what, CHAIN_WITHIN).every(Duration::ZERO).until(|| {
            for _ in 0..TICKS_PER_COUNT {
                self.tick()?;
                std::thread::sleep(tick);
            }
            let now = self.count_chains()?;
            Ok(now.events > before && now.refused_midway > 0)
        })
    }

    fn count_chains(&self) -> Result<ChainCounts> {
        Ok(self.destinations[0].count_chains(&self.fixture.data().read_committed()?))
    }
}
