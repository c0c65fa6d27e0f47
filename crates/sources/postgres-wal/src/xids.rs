//! A set of transaction ids, in blocks that are stored one by one.
//!
//! Invariant: a block spans 65,536 ids and is never empty. It takes at most 8 KiB, in memory and
//! when it is stored.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Error, Result};
use postrider_postgres_session::log::Snapshot;

/// The number of low bits that distinguish the ids within a block.
const BLOCK_BITS: u32 = 16;
const WORDS: usize = 1 << (BLOCK_BITS - 6);
/// The size of a block's bitmap, which has one bit for each id.
pub(crate) const BITMAP_BYTES: usize = WORDS * 8;
/// With more ids than this, a block's bitmap is smaller than its list.
const MAX_LISTED: usize = BITMAP_BYTES / 2;

/// The first byte of a stored block names its encoding: a list, runs of ids, or a bitmap.
const LIST: u8 = 0;
const RUNS: u8 = 1;
const BITMAP: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
enum Block {
    /// The low bits of each id, sorted.
    Few(Vec<u16>),
    Many(Box<[u64; WORDS]>),
}

/// Returns the index of the bitmap word for an id, and the id's mask in that word.
fn locate_bit(low: u16) -> (usize, u64) {
    (usize::from(low >> 6), 1 << (low & 63))
}

fn read_numbers(bytes: &[u8]) -> Vec<u16> {
    bytes.as_chunks().0.iter().copied().map(u16::from_be_bytes).collect()
}

impl Block {
    fn contains(&self, low: u16) -> bool {
        match self {
            Self::Few(list) => list.binary_search(&low).is_ok(),
            Self::Many(words) => words[locate_bit(low).0] & locate_bit(low).1 != 0,
        }
    }

    fn insert(&mut self, low: u16) {
        match self {
            Self::Few(list) => {
                // Ids arrive nearly in order, so this usually appends.
                let at = list.partition_point(|one| *one < low);
                if list.get(at) == Some(&low) {
                    return;
                }
                list.insert(at, low);
                if list.len() > MAX_LISTED {
                    *self = Self::Many(Self::to_words(list));
                }
            }
            Self::Many(words) => words[locate_bit(low).0] |= locate_bit(low).1,
        }
    }

    fn to_words(list: &[u16]) -> Box<[u64; WORDS]> {
        let mut words = Box::new([0; WORDS]);
        for low in list {
            words[locate_bit(*low).0] |= locate_bit(*low).1;
        }
        words
    }

    fn list(&self) -> Vec<u16> {
        match self {
            Self::Few(list) => list.clone(),
            Self::Many(words) => {
                let mut list = Vec::with_capacity(MAX_LISTED);
                for (at, word) in words.iter().enumerate() {
                    let offset = (at as u16) << 6;
                    let mut left = *word;
                    while left != 0 {
                        list.push(offset + left.trailing_zeros() as u16);
                        left &= left - 1;
                    }
                }
                list
            }
        }
    }

    /// Returns the first and the last id of each run of consecutive ids.
    fn list_runs(list: &[u16]) -> Vec<(u16, u16)> {
        let mut runs: Vec<(u16, u16)> = Vec::new();
        for low in list {
            match runs.last_mut() {
                Some((_, last)) if last.checked_add(1) == Some(*low) => *last = *low,
                _ => runs.push((*low, *low)),
            }
        }
        runs
    }

    /// Returns a bitmap in the bit order of SQL's `get_bit`.
    fn to_bitmap(&self) -> Vec<u8> {
        let words = match self {
            Self::Few(list) => &Self::to_words(list),
            Self::Many(words) => words,
        };
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    /// Encodes the block in the shortest of the three encodings.
    fn to_bytes(&self) -> Vec<u8> {
        let list = self.list();
        let runs = Self::list_runs(&list);
        let listed = list.len() * 2;
        let run = runs.len() * 4;
        let (form, body): (u8, Vec<u8>) = if run <= listed.min(BITMAP_BYTES) {
            let ends = runs.iter().flat_map(|(first, last)| [*first, *last]);
            (RUNS, ends.flat_map(u16::to_be_bytes).collect())
        } else if listed <= BITMAP_BYTES {
            (LIST, list.iter().flat_map(|low| low.to_be_bytes()).collect())
        } else {
            (BITMAP, self.to_bitmap())
        };
        [vec![form], body].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self> {
        let corrupt = || Error::corrupt("a stored block of delivered transaction ids is damaged");
        let (form, body) = bytes.split_first().ok_or_else(corrupt)?;
        let mut block = Self::Few(Vec::new());
        if body.is_empty() || body.len() > BITMAP_BYTES {
            return Err(corrupt());
        }
        match (*form, body.len()) {
            (LIST, length) if length % 2 == 0 => {
                let list = read_numbers(body);
                if !list.windows(2).all(|pair| pair[0] < pair[1]) {
                    return Err(corrupt());
                }
                block = Self::Few(list);
            }
            (RUNS, length) if length % 4 == 0 => {
                let mut next = 0u32;
                for &[first, last] in read_numbers(body).as_chunks().0 {
                    if u32::from(first) < next || last < first {
                        return Err(corrupt());
                    }
                    next = u32::from(last) + 1;
                    (first..=last).for_each(|low| block.insert(low));
                }
            }
            (BITMAP, BITMAP_BYTES) => {
                let mut words = Box::new([0; WORDS]);
                for (word, bytes) in words.iter_mut().zip(body.as_chunks().0) {
                    *word = u64::from_le_bytes(*bytes);
                }
                if words.iter().all(|word| *word == 0) {
                    return Err(corrupt());
                }
                block = Self::Many(words);
            }
            _ => return Err(corrupt()),
        }
        Ok(block)
    }
}

/// A set of transaction ids.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Xids {
    blocks: BTreeMap<u64, Block>,
}

/// Returns the number of the block that contains an id.
pub(crate) fn block_number(xid: u64) -> u64 {
    xid >> BLOCK_BITS
}

fn low_bits(xid: u64) -> u16 {
    (xid & u64::from(u16::MAX)) as u16
}

impl Xids {
    pub(crate) fn contains(&self, xid: u64) -> bool {
        self.blocks.get(&block_number(xid)).is_some_and(|block| block.contains(low_bits(xid)))
    }

    pub(crate) fn insert(&mut self, xid: u64) {
        let block = self.blocks.entry(block_number(xid)).or_insert_with(|| Block::Few(Vec::new()));
        block.insert(low_bits(xid));
    }

    pub(crate) fn extend(&mut self, xids: impl IntoIterator<Item = u64>) {
        xids.into_iter().for_each(|xid| self.insert(xid));
    }

    /// Returns the ids of this set that the snapshot does not see. It visits only the snapshot's
    /// open transactions and the blocks from its `xmax` on, which is usually far less than the set.
    pub(crate) fn filter_invisible(&self, snapshot: &Snapshot) -> Self {
        let mut left = Self::default();
        left.extend(snapshot.open().iter().copied().filter(|xid| self.contains(*xid)));
        for (number, block) in self.blocks.range(block_number(snapshot.xmax())..) {
            let ids = block.list().into_iter().map(|low| number << BLOCK_BITS | u64::from(low));
            left.extend(ids.filter(|xid| *xid >= snapshot.xmax()));
        }
        left
    }

    /// Returns each block's number and its stored form, which has at most 8 KiB and one byte.
    pub(crate) fn encode_blocks(&self) -> Vec<(u64, Vec<u8>)> {
        self.blocks.iter().map(|(number, block)| (*number, block.to_bytes())).collect()
    }

    /// Returns each block's number and its bitmap of 8 KiB, for SQL's `get_bit`.
    pub(crate) fn list_bitmaps(&self) -> Vec<(u64, Vec<u8>)> {
        self.blocks.iter().map(|(number, block)| (*number, block.to_bitmap())).collect()
    }

    /// Adds a block from its stored form.
    ///
    /// # Errors
    /// `Corrupt` if the number or the bytes are invalid.
    pub(crate) fn decode_block(&mut self, number: u64, bytes: &[u8]) -> Result<()> {
        if number > block_number(u64::MAX) {
            return Err(Error::corrupt(
                "the checkpoint is damaged: a stored transaction id is out of range",
            ));
        }
        self.blocks.insert(number, Block::from_bytes(bytes)?);
        Ok(())
    }

    /// Returns a set with a copy of only the blocks that have these numbers.
    pub(crate) fn copy_blocks(&self, numbers: &BTreeSet<u64>) -> Self {
        let copy = |number: &u64| self.blocks.get_key_value(number);
        let copies = numbers.iter().filter_map(copy);
        Self { blocks: copies.map(|(number, block)| (*number, block.clone())).collect() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn set(ids: impl IntoIterator<Item = u64>) -> Xids {
        let mut set = Xids::default();
        ids.into_iter().for_each(|xid| set.insert(xid));
        set
    }

    fn any_ids() -> impl Strategy<Value = BTreeSet<u64>> {
        let offset = prop_oneof![Just(0u64), Just(65_000), Just(u64::MAX - 70_000)];
        let dense = (offset.clone(), 1..9_000u64, 1..3u64)
            .prop_map(|(from, count, step)| (0..count).map(|i| from + i * step).collect());
        let sparse = (offset, prop::collection::btree_set(0..70_000u64, 0..200))
            .prop_map(|(from, ids)| ids.into_iter().map(|id| from + id).collect());
        prop_oneof![dense, sparse]
    }

    proptest! {
        #[test]
        fn a_set_is_what_was_put_in_and_reads_back(ids in any_ids(), others in any_ids()) {
            let set = set(ids.iter().copied());
            let mut again = Xids::default();
            for (number, bytes) in set.encode_blocks() {
                prop_assert!(bytes.len() <= BITMAP_BYTES + 1);
                again.decode_block(number, &bytes).expect("its own");
            }
            for xid in ids.union(&others) {
                prop_assert_eq!(set.contains(*xid), ids.contains(xid));
                prop_assert_eq!(again.contains(*xid), ids.contains(xid));
            }
            let bits: u32 = set.list_bitmaps().into_iter().map(|(_, bitmap)| {
                bitmap.iter().map(|byte| byte.count_ones()).sum::<u32>()
            }).sum();
            prop_assert_eq!(bits as usize, ids.len());
        }

        #[test]
        fn what_a_snapshot_does_not_see_is_left(
            ids in any_ids(), which in 0..4usize, from in 0..9u64
        ) {
            let last = ids.last().copied().unwrap_or(0);
            let xmax = [0, ids.first().copied().unwrap_or(0) + 100, last, last + 1][which];
            let open: Vec<u64> = (0..xmax).rev().take(200).filter(|x| x % 9 == from).collect();
            let open: Vec<String> = open.iter().rev().map(u64::to_string).collect();
            let text = format!("{}:{xmax}:{}", open.first().map_or("0", |x| x), open.join(","));
            let snapshot = Snapshot::parse(&text).expect("a snapshot");
            let unseen = set(ids.iter().copied().filter(|xid| !snapshot.sees(*xid)));
            prop_assert_eq!(set(ids).filter_invisible(&snapshot), unseen);
        }

        #[test]
        fn bytes_of_any_kind_are_read_or_refused(bytes in prop::collection::vec(0..4u8, 0..40)) {
            let mut set = Xids::default();
            if set.decode_block(7, &bytes).is_ok() {
                let blocks = set.encode_blocks();
                prop_assert!(matches!(&blocks[..], [(7, written)] if written.len() > 1));
            }
        }
    }

    #[test]
    fn a_million_ids_take_little() {
        let dense = set(5_000_000..6_000_000);
        let many = dense.blocks.values().filter(|block| matches!(block, Block::Many(_))).count();
        assert!(dense.blocks.len() <= 17 && many >= 15, "{} blocks", dense.blocks.len());
        let bytes: usize = dense.encode_blocks().iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(bytes < 100, "a run each");
    }
}
