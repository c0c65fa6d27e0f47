//! The latest failed attempts of one sink.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use postrider_core::{Error, EventId, Key, Timestamp};

/// How many failures are kept for each sink: as many as fit on a screen.
const MAX_FAILURES: usize = 20;

/// A failed attempt, whether or not its event became a dead letter.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RecentFailure {
    /// When the attempt failed, by the relay's clock.
    pub at: Timestamp,
    /// The event's key.
    pub key: Key,
    /// The event's id, unless the event is malformed.
    pub event_id: Option<EventId>,
    /// Why the attempt failed. Show the error's [evidence](Error::evidence) only to people who may
    /// see payloads.
    pub error: Error,
}

/// One sink's latest failures, newest first. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct RecentFailures(Arc<Mutex<VecDeque<RecentFailure>>>);

impl RecentFailures {
    pub(crate) fn push(&self, failure: RecentFailure) {
        let mut failures = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        failures.push_front(failure);
        failures.truncate(MAX_FAILURES);
    }

    pub(super) fn list(&self) -> Vec<RecentFailure> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }
}
