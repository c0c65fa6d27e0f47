//! Tells from the keys under way whether the sink has a backlog that is worth lingering for.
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

#[derive(Default)]
pub(crate) struct Load(Mutex<State>);

#[derive(Default)]
struct State {
    keys: usize,
    backlog_at: Option<Instant>,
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
}
