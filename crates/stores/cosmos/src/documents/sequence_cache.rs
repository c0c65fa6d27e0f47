//! Caches each entity's `lastSeq`, the number of its latest event, by the entity's ETag.
//!
//! Invariant: a batch takes `lastSeq` from the version whose ETag it requires, so two batches of
//! one entity never give out the same number.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use postrider_core::ETag;

/// The most document versions in the cache. Together they take a few hundred kilobytes.
const MAX_VERSIONS: usize = 4_096;

/// The number of the latest event (`lastSeq`) in each document version that this process has read
/// or written, so that most commits need no extra read.
#[derive(Debug, Default)]
pub(crate) struct SequenceCache(Mutex<Versions>);

#[derive(Debug, Default)]
struct Versions {
    known: HashMap<(String, ETag), Option<u64>>,
    /// The keys of `known`, oldest first.
    order: VecDeque<(String, ETag)>,
}

impl SequenceCache {
    /// Caches the `lastSeq` of a document's version, and evicts the oldest version if the cache is
    /// full.
    pub(crate) fn insert(&self, partition_key: &str, etag: &ETag, last_seq: Option<u64>) {
        let version = (partition_key.to_owned(), etag.clone());
        let mut versions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if versions.known.insert(version.clone(), last_seq).is_none() {
            versions.order.push_back(version);
        }
        if versions.order.len() > MAX_VERSIONS
            && let Some(eldest) = versions.order.pop_front()
        {
            versions.known.remove(&eldest);
        }
    }

    /// Returns the `lastSeq` of the document version with this ETag: `None` if the version is not
    /// cached, and `Some(None)` if it has no `lastSeq`.
    pub(crate) fn get(&self, partition_key: &str, etag: &ETag) -> Option<Option<u64>> {
        let versions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        versions.known.get(&(partition_key.to_owned(), etag.clone())).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_eldest_version_is_forgotten_first() {
        let numbers = SequenceCache::default();
        let etag = |n: usize| ETag::new(n.to_string());
        for n in 0..=MAX_VERSIONS {
            numbers.insert("p", &etag(n), Some(1));
            numbers.insert("p", &etag(n), Some(2));
        }
        assert_eq!(numbers.get("p", &etag(0)), None);
        assert_eq!(numbers.get("p", &etag(1)), Some(Some(2)));
        assert_eq!(numbers.get("q", &etag(1)), None);
    }
}
