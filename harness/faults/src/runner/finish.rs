//! The end of a schedule.
//!
//! Invariant: a relay gets at most one signal to stop, so that it can drain.

use std::time::Duration;

use anyhow::{Context, Result};
use postrider_servers::wait::Wait;

use super::{RelayState, Runner};
use crate::relays::RESTART_AFTER;

impl Runner<'_> {
    /// Puts everything right.
    ///
    /// # Errors
    /// The machine's.
    pub fn heal(&mut self) -> Result<()> {
        self.destinations.iter().try_for_each(|destination| destination.heal())?;
        let is_needed = self.destinations.iter().any(|destination| destination.needs_true_clock());
        if let Some(clock) = self.setup.clock.as_ref().filter(|_| is_needed) {
            self.clock_seconds = 0;
            clock.move_by(0)?;
        }
        self.fixture.data().heal()?;
        for mut holder in std::mem::take(&mut self.holders) {
            // A transaction that was ended with its session is an ordinary end.
            while holder.try_wait().context("wait for a lock's holder")?.is_none() {
                self.fixture.data().roll_back_orphans()?;
                std::thread::sleep(RESTART_AFTER);
            }
        }
        Ok(())
    }

    /// Replaces each relay that may still die at a failpoint.
    pub(crate) fn disarm(&mut self) -> Result<()> {
        for slot in 0..self.slots.len() {
            if matches!(&self.slots[slot], RelayState::Up(relay) if relay.is_armed()) {
                self.kill(slot, Duration::ZERO, None)?;
            }
        }
        self.tick()
    }

    /// Stops every relay in order.
    ///
    /// # Errors
    /// When one does not end, or not with success.
    pub fn close(&mut self, within: Duration) -> Result<()> {
        for slot in std::mem::take(&mut self.slots) {
            // A second signal would end it at once, in the middle of its drain.
            let (mut relay, was_signalled) = match slot {
                RelayState::Up(relay) | RelayState::Stopped(relay) => (relay, false),
                RelayState::Leaving(relay) => (relay, true),
                RelayState::Down => continue,
            };
            // One that never starts is signalled all the same, and judged by how it ends.
            let start = Wait::new("the relay has started", within);
            while relay.try_wait()?.is_none()
                && !relay.can_handle_signals()?
                && start.pause().is_ok()
            {}
            if was_signalled {
                relay.finish(within)?;
            } else if relay.try_wait()?.is_none() {
                relay.stop(within)?;
            }
        }
        self.record_takeovers()
    }
}
