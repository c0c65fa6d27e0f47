//! Divides a feed into `n` parts, however many partitions the feed has or had.
//!
//! Invariant: each event belongs to exactly one of the `n` parts, and that part reads the event's
//! partition.

use postrider_core::{Key, PartitionId, key_hash};

/// Part `index` of a feed that is divided into `count` parts by the hash of each event's key. The
/// parts do not depend on the feed's partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slice {
    pub(crate) index: u32,
    pub(crate) count: u32,
}

impl Slice {
    /// The whole feed.
    pub(crate) const WHOLE: Self = Self { index: 0, count: 1 };

    /// Returns `(r, m)`: the partition's events belong to the parts whose index is `r` modulo `m`.
    /// `m` is the greatest common divisor of the numbers of parts and partitions.
    fn find_remainder(self, partition: &PartitionId) -> (u32, u32) {
        let (index, count) = partition.to_numbers().unwrap_or((0, 1));
        let mut divisor = count;
        let mut rest = self.count;
        while rest != 0 {
            (divisor, rest) = (rest, divisor % rest);
        }
        (index % divisor, divisor)
    }

    pub(crate) fn has_partition(self, partition: &PartitionId) -> bool {
        let (remainder, divisor) = self.find_remainder(partition);
        self.index % divisor == remainder
    }

    /// Returns whether every key of `partition` belongs to this part. The partition must pass
    /// [`Self::has_partition`].
    pub(crate) fn has_all(self, partition: &PartitionId) -> bool {
        self.find_remainder(partition).1 == self.count
    }

    /// Returns whether `key` belongs to this part. The partition must pass [`Self::has_partition`].
    ///
    /// A key's part is `key_hash % count`. The remainder modulo the common divisor is taken from
    /// the partition instead, so that a row in the wrong partition still has a reader.
    pub(crate) fn has_key(self, partition: &PartitionId, key: Option<&Key>) -> bool {
        let (_, divisor) = self.find_remainder(partition);
        divisor == self.count
            || key.map_or(0, key_hash) % self.count / divisor == self.index / divisor
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_one_part_in_any_partition_and_the_same_in_all_of_its_own() {
        for number in 0..40 {
            let key = Key::new(format!("key-{number}")).expect("a key");
            for (partitions, count) in (1..=12).flat_map(|a| (1..=12).map(move |b| (a, b))) {
                for index in 0..partitions {
                    let id = PartitionId::numbered(index, partitions);
                    let parts = (0..count).map(|index| Slice { index, count });
                    let parts: Vec<_> = parts
                        .filter(|part| part.has_partition(&id) && part.has_key(&id, Some(&key)))
                        .collect();
                    assert_eq!(parts.len(), 1);
                    if key_hash(&key) % partitions == index {
                        assert_eq!(parts[0].index, key_hash(&key) % count);
                    }
                }
            }
        }
    }
}
