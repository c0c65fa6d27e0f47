//! Caches between requests: documents with their ETags, the times at which lease renewals were
//! seen, and change feed pages.
//!
//! Invariant: losing a cached value costs a request or a wait, but never an event.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde_json::Value;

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

    pub(crate) fn forget(&self, id: &str) {
        self.first_seen.lock().unwrap_or_else(PoisonError::into_inner).remove(id);
    }

    pub(crate) fn get_slot(&self, id: &str) -> LeaseSlot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(slots.entry(id.to_owned()).or_default())
    }
}

/// The most pages that are read ahead and cached. One page can have 4 MB.
const MAX_AHEAD: usize = 16;
/// The memory limit of all cached pages together. An evicted page is read again when it is needed.
const MAX_AHEAD_BYTES: usize = 16 << 20;

/// One page of the change feed, as the SDK returned it.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    /// The documents, with each key's events in order. Empty if the service returned only a new
    /// continuation token.
    pub(crate) documents: Vec<Value>,
    /// The continuation token that reads this page again.
    pub(crate) before: String,
    /// The continuation token that reads the next page.
    pub(crate) after: String,
    /// Whether the page has at least `max_items` documents, so that more may follow.
    pub(crate) full: bool,
}

/// Pages that were read ahead. Each has a cache key, made of its feed range and continuation token,
/// and its size in bytes.
#[derive(Debug, Default)]
pub(crate) struct PageCache(Mutex<VecDeque<(String, Page, usize)>>);

impl PageCache {
    fn lock_pages(&self) -> MutexGuard<'_, VecDeque<(String, Page, usize)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn store(&self, key: String, page: Page) {
        let bytes: usize = page.documents.iter().map(estimate_bytes).sum();
        let mut pages = self.lock_pages();
        pages.push_back((key, page, bytes));
        while pages.len() > MAX_AHEAD
            || pages.iter().map(|(_, _, bytes)| *bytes).sum::<usize>() > MAX_AHEAD_BYTES
        {
            pages.pop_front();
        }
    }

    pub(crate) fn take(&self, key: &str) -> Option<Page> {
        let mut pages = self.lock_pages();
        let at = pages.iter().position(|(stored_key, _, _)| stored_key == key)?;
        pages.remove(at).map(|(_, page, _)| page)
    }
}

/// Estimates the memory of a parsed value, which can be many times that of its text.
fn estimate_bytes(value: &Value) -> usize {
    /// The fixed cost of a JSON object, whose map allocates room for eleven members at once.
    const OBJECT_BYTES: usize = 640;
    let content: usize = match value {
        Value::String(text) => text.len(),
        Value::Array(values) => values.iter().map(estimate_bytes).sum(),
        Value::Object(members) => {
            let sizes = members.iter().map(|(name, one)| name.len() + estimate_bytes(one));
            OBJECT_BYTES + sizes.sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
    };
    size_of::<Value>() + content
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_that_are_read_ahead_are_limited_by_their_memory() {
        let ahead = PageCache::default();
        for key in ["a", "b", "c"] {
            let documents = vec![serde_json::json!({ "data": ["x".repeat(6 << 20)] })];
            let page = Page { documents, before: String::new(), after: String::new(), full: true };
            ahead.store(key.to_owned(), page);
        }
        assert_eq!(["a", "b", "c"].map(|key| ahead.take(key).is_some()), [false, true, true]);
    }
}
