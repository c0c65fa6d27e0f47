//! Tracks whether writes have failed for long enough to suspect a failover.
//!
//! Invariant: at most one caller reconnects in each `RECONNECT_INTERVAL`.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use postrider_transport::Credential;

/// The store reconnects once writes have failed for this long, and `MIN_FAILURES` times in a row.
const MIN_FAILURE_TIME: Duration = Duration::from_secs(2);
const MIN_FAILURES: u32 = 2;
/// The shortest time between two reconnects.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(10);

/// The account's health, judged by recent writes.
#[derive(Debug, Default)]
pub(crate) struct AccountHealth {
    writes: Mutex<WriteHistory>,
    /// The Entra ID credential. It outlives the SDK's clients, so a reconnect needs no new token.
    pub(crate) credential: OnceLock<Credential>,
}

#[derive(Debug, Default)]
struct WriteHistory {
    failing_since: Option<Instant>,
    failures: u32,
    reconnected_at: Option<Instant>,
}

impl AccountHealth {
    /// Records the HTTP status of a write. `None` means that there was no response.
    pub(crate) fn record_write(&self, status: Option<u16>) {
        let mut writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        if is_unreachable(status) {
            writes.failing_since.get_or_insert_with(Instant::now);
            writes.failures = writes.failures.saturating_add(1);
        } else {
            (writes.failing_since, writes.failures) = (None, 0);
        }
    }

    /// Drops the cached Entra ID token after the account refused it, so that the next request gets
    /// a new one.
    pub(crate) fn record_refusal(&self) {
        if let Some(credential) = self.credential.get()
            && let Some(token) = credential.last_token()
        {
            credential.reject(&token);
        }
    }

    /// Returns whether to reconnect now. The caller that gets `true` must do it.
    pub(crate) fn is_reconnect_due(&self) -> bool {
        let mut writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        let failing = writes.failing_since.is_some_and(|since| since.elapsed() >= MIN_FAILURE_TIME);
        let has_waited = writes.reconnected_at.is_none_or(|at| at.elapsed() >= RECONNECT_INTERVAL);
        let due = failing && writes.failures >= MIN_FAILURES && has_waited;
        if due {
            writes.reconnected_at = Some(Instant::now());
        }
        due
    }
}

/// Returns whether a status only says that the service could not be reached.
fn is_unreachable(status: Option<u16>) -> bool {
    matches!(status, None | Some(408 | 500..=599))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_of_whatever_kind_is_somebody() {
        for status in [200, 207, 403, 404, 409, 410, 412, 413, 429, 449] {
            assert!(!is_unreachable(Some(status)), "{status}");
        }
        for status in [None, Some(408), Some(500), Some(503)] {
            assert!(is_unreachable(status), "{status:?}");
        }
    }

    #[test]
    fn a_look_is_due_after_failures_alone_and_not_twice() {
        let health = AccountHealth::default();
        health.record_write(Some(503));
        health.record_write(None);
        assert!(!health.is_reconnect_due(), "not for long");
        let long_ago = Instant::now().checked_sub(MIN_FAILURE_TIME);
        let set = |at| health.writes.lock().expect("no panic").failing_since = at;
        set(long_ago);
        assert!(long_ago.is_none() || health.is_reconnect_due());
        assert!(!health.is_reconnect_due(), "just now");
        health.writes.lock().expect("no panic").reconnected_at = None;
        health.record_write(Some(207));
        set(long_ago);
        assert!(!health.is_reconnect_due(), "one success ends it");
    }
}
