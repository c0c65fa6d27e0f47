//! Tells from the keys under way, and from their rate, whether lingering is worth it.
//!
//! Invariant: a few keys never linger, because each of their events would wait in turn.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// With so many keys under way, larger requests save more time than waiting for them costs.
const BACKLOG_KEYS: usize = 2_048;
/// Calls tend to end together, so the next ones see fewer keys. Above this the backlog goes on.
const TROUGH_KEYS: usize = 512;
/// For how long it goes on: a few rounds of calls.
const TROUGH_TIME: Duration = Duration::from_millis(100);
/// So many keys within [`RATE_WINDOW`] are a high rate. A fast broker never lets them pile up, but
/// spends its time on small requests.
const RATE_KEYS: usize = 2_500;
const RATE_WINDOW: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Load(Mutex<State>);

#[derive(Default)]
struct State {
    keys: usize,
    backlog_at: Option<Instant>,
    /// Since when keys are counted for the rate, and how many have come.
    window: Option<(Instant, usize)>,
    high_rate_at: Option<Instant>,
}

impl Load {
    /// Counts the keys of a call that begins. Returns whether there is a backlog.
    pub(crate) fn add_keys(&self, keys: usize, now: Instant) -> bool {
        let mut state = self.lock_state();
        state.keys += keys;
        if state.keys >= BACKLOG_KEYS {
            state.backlog_at = Some(now);
        }
        state.keys >= TROUGH_KEYS && state.backlog_at.is_some_and(|at| now < at + TROUGH_TIME)
    }

    /// Counts the keys of a call that has no busy key. Returns whether their rate is high.
    pub(crate) fn add_to_rate(&self, keys: usize, now: Instant) -> bool {
        let mut state = self.lock_state();
        let open = state.window.take().filter(|(since, _)| now < *since + RATE_WINDOW);
        let (since, before) = open.unwrap_or((now, 0));
        if before + keys >= RATE_KEYS {
            state.high_rate_at = Some(now);
        } else {
            state.window = Some((since, before + keys));
        }
        state.high_rate_at.is_some_and(|at| now < at + RATE_WINDOW)
    }

    pub(crate) fn remove_keys(&self, keys: usize) {
        self.lock_state().keys -= keys;
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_keys_at_once_are_a_backlog() {
        let load = Load::default();
        let now = Instant::now();
        assert!(!load.add_keys(1_024, now));
        assert!(load.add_keys(1_024, now));
        load.remove_keys(2_048);
        assert!(!load.add_keys(1, now), "a lone event does not wait");
        assert!(load.add_keys(1_024, now));
        assert!(!load.add_keys(1, now + TROUGH_TIME));
    }

    #[test]
    fn small_calls_linger_only_while_their_rate_is_high() {
        let load = Load::default();
        let start = Instant::now();
        let add = |keys, ms| load.add_to_rate(keys, start + Duration::from_millis(ms));
        assert!(!(0..1_000).any(|ms| add(20, ms)));
        assert!((1_000..1_100).any(|ms| add(50, ms)));
        assert!((1_050..2_000).all(|ms| add(50, ms)));
        assert!(!add(1, 2_100));
    }
}
