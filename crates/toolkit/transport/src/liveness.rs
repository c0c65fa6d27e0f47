//! Tracks the state of a connection that a background task drives: up, retired (open, but not used
//! for new events) or down.
//!
//! Invariant: a connection that is retired or down never comes up again.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Whether a connection is up, retired (open, but not used for new events) or down. It starts as
/// up.
#[derive(Debug)]
pub struct Liveness {
    down: CancellationToken,
    /// Is cancelled when the connection must not be used for new events. It is a child of `down`,
    /// so a connection that is down is retired too.
    retired: CancellationToken,
    answered_at: Mutex<Instant>,
}

impl Default for Liveness {
    fn default() -> Self {
        let down = CancellationToken::new();
        Self { retired: down.child_token(), down, answered_at: Mutex::new(Instant::now()) }
    }
}

impl Liveness {
    /// Returns whether the connection takes new events.
    pub fn is_up(&self) -> bool {
        !self.retired.is_cancelled()
    }

    /// Marks the connection as closed to new events. Events in flight may still be answered.
    pub fn retire(&self) {
        self.retired.cancel();
    }

    /// Records that the connection is gone, and wakes the callers of `wait_until_down`.
    pub fn mark_down(&self) {
        self.down.cancel();
    }

    /// Waits until the connection is gone.
    pub async fn wait_until_down(&self) {
        self.down.cancelled().await;
    }

    /// Records that the server answered just now.
    pub fn record_answer(&self) {
        *self.answered_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Closes the connection to new events if the server has answered nothing at all for `time`.
    pub fn retire_if_silent_for(&self, time: Duration) {
        if self.answered_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed() >= time {
            self.retire();
        }
    }
}
