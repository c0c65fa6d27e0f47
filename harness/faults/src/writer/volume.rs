//! Makes a schedule last until its writers have committed enough events, however busy the machine.
//!
//! Invariant: the faults are spread over at least [`MIN_EVENTS`] events, or the schedule fails.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// With fewer events, most faults would meet an idle relay.
pub const MIN_EVENTS: u64 = 500;
/// Writers that get nothing committed end after this time.
const GIVE_UP: Duration = Duration::from_secs(120);
/// Writers that stand still for this long may be waiting for a later step of the schedule.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);

/// The number of committed events, which all writers share as the length of a file.
pub struct Volume(File);

impl Volume {
    /// Starts at zero.
    pub fn create() -> io::Result<Self> {
        Ok(Self(tempfile::Builder::new().append(true).tempfile()?.into_file()))
    }

    /// Returns the standard output for a writer's process.
    pub fn to_output(&self) -> io::Result<Stdio> {
        self.0.try_clone().map(Stdio::from)
    }

    /// Returns the count that this process was given as its standard output.
    pub fn from_output() -> io::Result<Self> {
        Ok(Self(io::stdout().as_fd().try_clone_to_owned()?.into()))
    }

    /// Counts committed events. If that fails, the writers only write more.
    pub fn add(&self, events: u64) {
        let _ = (&self.0).write_all(&Vec::from_iter((0..events).map(|_| b'.')));
    }

    fn count(&self) -> u64 {
        self.0.metadata().map_or(0, |file| file.len())
    }

    /// Returns whether a writer that was to write for `length` must go on.
    pub fn needs_more(&self, begun: Instant, length: Duration) -> bool {
        begun.elapsed() < length || self.count() < MIN_EVENTS && begun.elapsed() < GIVE_UP
    }

    /// Fails unless enough events were committed.
    pub fn check(&self) -> anyhow::Result<()> {
        let count = self.count();
        anyhow::ensure!(count >= MIN_EVENTS, "only {count} events were written amid the faults");
        Ok(())
    }
}

/// The time by which a schedule's faults begin. It stands still while the writers are behind.
pub struct FaultClock {
    writing: Duration,
    now: Duration,
    read_at: Instant,
    count: u64,
    counted_at: Instant,
}

impl FaultClock {
    /// Starts the clock of a schedule whose writers were to write for this long.
    pub fn start(writing: Duration) -> Self {
        let read_at = Instant::now();
        Self { writing, now: Duration::ZERO, read_at, count: 0, counted_at: read_at }
    }

    /// Returns the schedule's time.
    pub fn read(&mut self, volume: &Volume) -> Duration {
        let passed = std::mem::replace(&mut self.read_at, Instant::now()).elapsed();
        let count = volume.count();
        if std::mem::replace(&mut self.count, count) != count {
            self.counted_at = Instant::now();
        }
        let earned = self.writing.mul_f64(count as f64 / MIN_EVENTS as f64);
        if self.now < earned || count >= MIN_EVENTS || self.is_blocked() {
            self.now += passed;
        }
        self.now
    }

    /// Returns whether the writers commit nothing, although events are missing.
    pub fn is_blocked(&self) -> bool {
        self.count < MIN_EVENTS && self.counted_at.elapsed() >= BLOCKED_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_and_the_end_wait_for_the_writers() {
        let volume = Volume::create().expect("a file");
        let mut clock = FaultClock::start(Duration::from_secs(1));
        assert_eq!(clock.read(&volume), Duration::ZERO);
        volume.add(MIN_EVENTS - 1);
        assert!(clock.read(&volume) > Duration::ZERO);
        assert!(volume.needs_more(Instant::now(), Duration::ZERO) && volume.check().is_err());
        volume.add(1);
        assert!(!volume.needs_more(Instant::now(), Duration::ZERO) && volume.check().is_ok());
    }
}
