//! The numbers of events: `seq` of an event, `lastSeq` of its entity.
//!
//! What lives here: what was last seen of a version's number.
//! What does not: looking for gaps (`feed/expired.rs`).
//! Invariant: a number is taken from the very version that the batch demands, so that no two
//! batches of one entity use the same.

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError};

use postrider_core::ETag;

/// Most versions remembered: a few hundred kilobytes.
const MAX_VERSIONS: usize = 4_096;

/// The last numbers of versions that this process has read or written, so that most commits need
/// no read of their own.
#[derive(Debug, Default)]
pub(crate) struct SequenceCache(Mutex<Versions>);

#[derive(Debug, Default)]
struct Versions {
    known: HashMap<(String, ETag), Option<u64>>,
    /// In the order in which they came.
    order: VecDeque<(String, ETag)>,
}

impl SequenceCache {
    /// Remembers the number of a version.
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

    /// Returns the number of a version, if it is cached.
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
