//! How often a store probes its database for new commits while readers wait at the head.
//!
//! A probe is one cheap statement, which one waiting reader runs for all readers of its process.
//! Invariant: a probe only wakes readers. Reads alone decide what is delivered, and an ordinary
//! poll finds what a probe has missed.

use std::time::Duration;

/// The pause between two probes. An event that waits this long for a probe, and is then read, still
/// arrives sooner than with a loop that reads every 20 ms.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The pause after a probe is at least this many times the probe's duration. Probes then keep at
/// most a fifth of one session busy, however slow the database makes them.
const PAUSE_FOR_EACH: u32 = 4;

/// Returns the pause between two probes, for a store whose own interval is `configured`. Whoever
/// raised that setting above its `default` wants fewer statements, so it also paces the probes.
pub fn choose_probe_interval(configured: Duration, default: Duration) -> Duration {
    if configured > default { configured } else { PROBE_INTERVAL }
}

/// Returns the pause after a probe that `took` this long.
pub fn choose_probe_pause(interval: Duration, took: Duration) -> Duration {
    interval.max(took.saturating_mul(PAUSE_FOR_EACH))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn only_a_setting_above_its_default_slows_the_probes() {
        let chosen = [0_u32, 20, 21].map(|ms| choose_probe_interval(ms * MS, 20 * MS));
        assert_eq!(chosen, [PROBE_INTERVAL, PROBE_INTERVAL, 21 * MS]);
    }

    #[test]
    fn only_a_slow_probe_lengthens_the_pause() {
        assert_eq!(choose_probe_pause(PROBE_INTERVAL, 2 * MS), PROBE_INTERVAL);
        assert_eq!(choose_probe_pause(PROBE_INTERVAL, 50 * MS), 200 * MS);
    }
}
