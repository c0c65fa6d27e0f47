//! Partitions: independent feeds of one outbox.
//!
//! Invariant: `key_hash` never changes, and the SQL of every store computes the same value.

use std::fmt;
use std::sync::Arc;

use sha2::{Digest, Sha256};

use crate::limits::MAX_NAME_BYTES;
use crate::names::{check_text, text_traits};
use crate::{Key, Result};

/// Names one partition of one source. The text is the store's own: `3/8` on SQL stores
/// (number 3 of 8), a range of hash values on Cosmos DB.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PartitionId(Arc<str>);

impl PartitionId {
    /// Wraps a store's own name for a partition.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](crate::ErrorKind::Permanent) if it is empty, too long, or has
    /// control characters.
    pub fn new(text: impl Into<Arc<str>>) -> Result<Self> {
        let text = text.into();
        check_text("partition", &text, MAX_NAME_BYTES)?;
        Ok(Self(text))
    }

    /// Returns partition `index` of `count`, named as SQL stores do.
    ///
    /// # Panics
    /// If `index` is not below `count`.
    pub fn numbered(index: u32, count: u32) -> Self {
        assert!(index < count, "partition {index} of {count} does not exist");
        Self(format!("{index}/{count}").into())
    }

    /// Returns the index and the count of a numbered partition, such as `3/8`. Returns `None` for
    /// any other name.
    pub fn to_numbers(&self) -> Option<(u32, u32)> {
        let (index, count) = self.0.split_once('/')?;
        let index = index.parse().ok()?;
        let count = count.parse().ok()?;
        (index < count).then_some((index, count))
    }

    /// Returns the text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

text_traits!(PartitionId);

impl fmt::Debug for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Whether a partition still takes events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartitionState {
    /// New events are appended to the partition.
    Open,
    /// The partition keeps the events that it has, and later events go to its successors.
    Closed,
    /// The partition's successors contain all its events, and its positions are valid in the
    /// successors.
    Split,
}

/// A partition that a feed has or once had, with its state and its parent, which is the partition
/// that it succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedPartition {
    /// The store's name for the partition.
    pub id: PartitionId,
    /// A small number for the partition, which never changes. The feed's first partitions are
    /// numbered from 0.
    pub number: u32,
    /// The number of the partition that this partition succeeds, if any. A parent's number is lower
    /// than its child's.
    pub parent: Option<u32>,
    /// Whether the partition still takes new events.
    pub state: PartitionState,
}

impl ListedPartition {
    /// Lists all partitions that an outbox has or had. `counts` holds the number of partitions in
    /// each generation, oldest first, such as 2, 4 and 12. Each count must be a larger multiple of
    /// the previous count.
    pub fn list_generations(counts: &[u32]) -> Vec<Self> {
        // Each count is at least twice the previous count, so the numbers of two generations never
        // overlap.
        let number = |index: u32, count: u32| count.saturating_sub(counts[0]).saturating_add(index);
        let mut listed = Vec::new();
        for (generation, &count) in counts.iter().enumerate() {
            let before = counts[..generation].last().filter(|before| **before > 0);
            let is_newest = generation + 1 == counts.len();
            listed.extend((0..count).map(|index| Self {
                id: PartitionId::numbered(index, count),
                number: number(index, count),
                parent: before.map(|&before| number(index % before, before)),
                state: if is_newest { PartitionState::Open } else { PartitionState::Closed },
            }));
        }
        listed
    }

    /// Returns the partition's parent, then the parent's parent, and so on. `all` must be ordered
    /// by number.
    pub fn list_ancestors<'a>(&self, all: &'a [Self]) -> impl Iterator<Item = &'a Self> + use<'a> {
        let find_parent = |child: &Self| {
            let parent = child.parent.filter(|parent| *parent < child.number)?;
            all.get(all.binary_search_by_key(&parent, |listed| listed.number).ok()?)
        };
        std::iter::successors(find_parent(self), move |child| find_parent(child))
    }
}

/// Returns the stable hash of a key: the first four bytes, big-endian, of the SHA-256 of its UTF-8
/// text.
///
/// A key's partition is `key_hash(key) % count`. The hash is SHA-256 because every SQL dialect has
/// that function.
pub fn key_hash(key: &Key) -> u32 {
    let digest = Sha256::digest(key.as_str().as_bytes());
    u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every SQL store's tests use the same vectors.
    #[test]
    fn vectors_of_the_key_hash() {
        for (key, hash) in [
            ("a", 0xca97_8112),
            ("order-42", 0x3bf8_b157),
            ("Zoë", 0xc6a1_2698),
            ("日本", 0xcf2a_bf0c),
        ] {
            let key = Key::new(key).expect("a valid key");
            assert_eq!(key_hash(&key), hash, "{key}: {:08x}", key_hash(&key));
        }
    }

    #[test]
    fn a_raise_keeps_the_numbers_and_gives_each_child_the_parent_of_its_keys() {
        let listed = ListedPartition::list_generations(&[2, 4, 12]);
        assert!(listed.is_sorted_by(|a, b| a.number < b.number));
        let before = ListedPartition::list_generations(&[2, 4]);
        assert!(before.iter().zip(&listed).all(|(a, b)| (&a.id, a.number) == (&b.id, b.number)));
        let last = listed.last().expect("partitions");
        let ancestors: Vec<_> = last.list_ancestors(&listed).map(|one| one.id.as_str()).collect();
        assert_eq!((last.id.as_str(), ancestors), ("11/12", vec!["3/4", "1/2"]));
    }

    #[test]
    fn numbers_read_back_and_nonsense_is_none() {
        assert_eq!(PartitionId::numbered(3, 8).to_numbers(), Some((3, 8)));
        for text in ["8/8", "x/3", "3", "-1/2", "00-1F"] {
            assert_eq!(PartitionId::new(text).expect("a valid name").to_numbers(), None);
        }
    }
}
