//! How often a store probes its database for new commits while readers wait at the head.
//!
//! A probe is one cheap statement, which one waiting reader runs for all readers of its process.
//! Invariant: a probe only wakes readers. Reads alone decide what is delivered, and an ordinary
//! poll finds what a probe has missed.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The pause between two probes in the first second after an event.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(12);
/// The pause just after an event, when the next one is most likely.
const MIN_PAUSE: Duration = Duration::from_millis(5);
/// After that second, the silence is this many pauses long. An event is then delayed by at most 1 %
/// of the time since the previous one.
const PAUSES_IN_SILENCE: u32 = 100;
/// The longest pause of one store, which it reaches after ten seconds without an event.
const SILENT_INTERVAL: Duration = Duration::from_millis(100);
/// This many stores of a process probe at the usual pace. More stores share that many probes.
const FULL_PACE_STORES: u32 = 4;
/// The pause after slow probes is this many times their duration. Probes then keep about a fifth of
/// one session busy, however slow the database makes them.
const PAUSE_FOR_EACH: u32 = 4;

/// How many stores of this process are probing now.
static PROBERS: AtomicU32 = AtomicU32::new(0);

/// Returns the pause between two probes, for a store whose own interval is `configured`. Whoever
/// raised that setting above its `default` wants fewer statements, so it also paces the probes.
pub fn choose_probe_interval(configured: Duration, default: Duration) -> Duration {
    if configured > default { configured } else { PROBE_INTERVAL }
}

/// Paces the probes of one store, which counts as probing until this is dropped.
#[derive(Debug)]
pub struct ProbePace {
    interval: Duration,
    last_took: Duration,
}

impl ProbePace {
    /// Starts to probe at the `interval` that [`choose_probe_interval`] has returned.
    pub fn start(interval: Duration) -> Self {
        PROBERS.fetch_add(1, Ordering::Relaxed);
        Self { interval, last_took: Duration::MAX }
    }

    /// Returns the pause after a probe that `took` this long, when the last event is `silence` ago.
    pub fn choose_pause(&mut self, silence: Duration, took: Duration) -> Duration {
        // A single slow probe is chance, and must not delay the next event.
        let slow = took.min(std::mem::replace(&mut self.last_took, took));
        let usual = choose_usual_pause(self.interval, silence, PROBERS.load(Ordering::Relaxed));
        usual.max(slow.saturating_mul(PAUSE_FOR_EACH))
    }
}

impl Drop for ProbePace {
    fn drop(&mut self) {
        PROBERS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The pause grows with the silence, so a busy store stays fast among many idle ones.
fn choose_usual_pause(interval: Duration, silence: Duration, probers: u32) -> Duration {
    let shortest = if interval > PROBE_INTERVAL { interval } else { interval.min(MIN_PAUSE) };
    let own = interval.max((silence / PAUSES_IN_SILENCE).min(SILENT_INTERVAL));
    (silence / 2).clamp(shortest, own.max(PROBE_INTERVAL * probers / FULL_PACE_STORES))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_a_setting_above_its_default_slows_the_probes() {
        let chosen = [0_u32, 20, 21].map(|ms| choose_probe_interval(ms * MS, 20 * MS));
        assert_eq!(chosen, [PROBE_INTERVAL, PROBE_INTERVAL, 21 * MS]);
        assert_eq!(choose_usual_pause(100 * MS, Duration::ZERO, 1), 100 * MS);
    }

    #[test]
    fn only_repeated_slow_probes_lengthen_the_pause() {
        let mut pace = ProbePace::start(PROBE_INTERVAL);
        let pauses = [1_u32, 50, 50, 1].map(|ms| pace.choose_pause(Duration::ZERO, ms * MS));
        assert_eq!(pauses, [MIN_PAUSE, MIN_PAUSE, 200 * MS, MIN_PAUSE]);
    }

    #[test]
    fn the_pause_grows_with_the_silence() {
        let pauses = [0_u32, 1_000, 5_000, 600_000]
            .map(|ms| choose_usual_pause(PROBE_INTERVAL, ms * MS, FULL_PACE_STORES));
        assert_eq!(pauses, [MIN_PAUSE, PROBE_INTERVAL, 50 * MS, SILENT_INTERVAL]);
    }

    #[test]
    fn many_stores_share_the_probes_but_a_busy_one_stays_fast() {
        let pauses = [20_u32, 9_000].map(|ms| choose_usual_pause(PROBE_INTERVAL, ms * MS, 100));
        assert_eq!(pauses, [10 * MS, 300 * MS]);
    }
}
