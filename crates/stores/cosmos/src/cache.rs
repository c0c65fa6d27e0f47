//! Caches between requests: documents with their ETags, and the times at which lease renewals
//! were seen.
//!
//! Invariant: losing a cached value costs a request or a wait, but never an event.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::control::Versioned;
use crate::leases::document::Lease;

/// Documents as this process last wrote them, with their ETags, by id.
pub(crate) struct WriteCache<T>(Mutex<HashMap<String, (T, String)>>);

impl<T> WriteCache<T> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Removes and returns a cached document and its ETag, so that a write with an unknown outcome
    /// leaves no stale version behind.
    pub(crate) fn take(&self, id: &str) -> Option<(T, String)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(id)
    }

    pub(crate) fn store(&self, id: String, body: T, etag: String) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(id, (body, etag));
    }
}

/// The cached version of a lease that this process holds. The mutex admits one writer at a time.
pub(crate) type LeaseSlot = Arc<tokio::sync::Mutex<Option<Versioned<Lease>>>>;

/// When this process first saw each version of a lease or a relay's document, from which their
/// expiry is counted. Also caches the leases that this process holds.
#[derive(Debug, Default)]
pub(crate) struct LeaseObservations {
    /// For each document id: the last version seen, and when this process first saw that version.
    first_seen: Mutex<HashMap<String, (String, Instant)>>,
    /// The cached lease for each lease id.
    slots: Mutex<HashMap<String, LeaseSlot>>,
}

impl LeaseObservations {
    /// Returns how much of `ttl` is left, counted from when this process first saw this `version`
    /// of the document.
    pub(crate) fn compute_remaining(&self, id: &str, version: &str, ttl: Duration) -> Duration {
        let now = Instant::now();
        let mut first_seen = self.first_seen.lock().unwrap_or_else(PoisonError::into_inner);
        let seen = first_seen.entry(id.to_owned()).or_insert_with(|| (version.to_owned(), now));
        if seen.0 != version {
            *seen = (version.to_owned(), now);
        }
        ttl.saturating_sub(now.saturating_duration_since(seen.1))
    }

    pub(crate) fn has_seen(&self, id: &str) -> bool {
        self.first_seen.lock().unwrap_or_else(PoisonError::into_inner).contains_key(id)
    }

    /// Records the first version of a document that this process sees, with its known age.
    pub(crate) fn backdate(&self, id: &str, version: &str, age: Duration) {
        let now = Instant::now();
        let seen = (version.to_owned(), now.checked_sub(age).unwrap_or(now));
        let mut first_seen = self.first_seen.lock().unwrap_or_else(PoisonError::into_inner);
        first_seen.entry(id.to_owned()).or_insert(seen);
    }

    pub(crate) fn forget(&self, id: &str) {
        self.first_seen.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
    }

    pub(crate) fn get_slot(&self, id: &str) -> LeaseSlot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(slots.entry(id.to_owned()).or_default())
    }
}
