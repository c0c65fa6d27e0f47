//! A reader's position in the feed, and its encoding as a cursor.
//!
//! Invariant: the store only sees cursors that this feed issued for the same partition, or for the
//! same `Slice` of the feed's keys. The checksum depends on no server's own state, so every server
//! of a feed accepts the same cursors.

use std::collections::VecDeque;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use postrider_core::{PartitionId, Position};
use sha2::{Digest, Sha256};

use crate::problem::{ApiResult, BAD_CURSOR, LONG_CURSOR};
use crate::slice::Slice;

/// Half of the largest request head that `postrider-http` accepts.
const MAX_CURSOR_CHARS: usize = 32 * 1024;
const CHECKSUM_BYTES: usize = 9;
/// The first byte has the version of the layout and two flags.
const VERSION: u8 = 0x10;
const IS_END: u8 = 1;
const IS_KEPT: u8 = 2;
/// What follows the first byte of a kept cursor. Stored cursors may have a count there.
const UNUSED: [u8; 8] = [0; 8];

/// A position in a partition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FeedPosition {
    pub(crate) partition: PartitionId,
    pub(crate) position: Position,
}

/// Where a reader continues.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cursor {
    /// One position for FeedAPI, and one or more for a [`Slice`]. The first is read next.
    pub(crate) positions: VecDeque<FeedPosition>,
    /// Whether the cursor is at the end of a closed partition. Such a cursor stays valid after
    /// retention has deleted the partition's events.
    pub(crate) is_end: bool,
    /// Whether the reader began at `_ack`. It then relies on the server's checkpoint, so only its
    /// explicit acknowledgements may move that.
    pub(crate) is_kept: bool,
}

impl Cursor {
    pub(crate) fn new(positions: impl IntoIterator<Item = FeedPosition>) -> Self {
        Self { positions: positions.into_iter().collect(), is_end: false, is_kept: false }
    }
}

/// Writes and reads the cursors of one feed.
pub(crate) struct CursorCodec(Sha256);

impl CursorCodec {
    pub(crate) fn new(identity: &str) -> Self {
        Self(Sha256::new_with_prefix(Sha256::digest(identity)))
    }

    /// Returns a short text that depends on the feed and on `bytes`, and reveals neither.
    pub(crate) fn hash(&self, bytes: &[u8]) -> String {
        BASE64.encode(&self.0.clone().chain_update("hash").chain_update(bytes).finalize()[..12])
    }

    fn compute_checksum(&self, bytes: &[u8], slice: Option<Slice>) -> [u8; CHECKSUM_BYTES] {
        let Slice { index, count } = slice.unwrap_or(Slice { index: 0, count: 0 });
        let digest = self.0.clone().chain_update(index.to_be_bytes());
        let digest = digest.chain_update(count.to_be_bytes()).chain_update(bytes).finalize();
        std::array::from_fn(|at| digest[at])
    }

    /// Encodes a cursor as text that needs no escapes in a URL or in JSON.
    pub(crate) fn encode(&self, cursor: &Cursor, slice: Option<Slice>) -> ApiResult<String> {
        let flag = |is_set: bool, flag: u8| u8::from(is_set) * flag;
        let mut bytes = Vec::with_capacity(64);
        bytes.push(VERSION | flag(cursor.is_end, IS_END) | flag(cursor.is_kept, IS_KEPT));
        if cursor.is_kept {
            bytes.extend(UNUSED);
        }
        for FeedPosition { partition, position } in &cursor.positions {
            for part in [partition.as_str().as_bytes(), position.as_bytes()] {
                bytes.extend(u16::try_from(part.len()).map_err(|_| LONG_CURSOR)?.to_be_bytes());
                bytes.extend(part);
            }
        }
        bytes.extend(self.compute_checksum(&bytes, slice));
        Some(BASE64.encode(bytes)).filter(|text| text.len() <= MAX_CURSOR_CHARS).ok_or(LONG_CURSOR)
    }

    /// Decodes and verifies a cursor. The result has at least one position, and exactly one if
    /// `slice` is `None`, as for FeedAPI's cursors of a single partition.
    pub(crate) fn decode(&self, text: &str, slice: Option<Slice>) -> ApiResult<Cursor> {
        if text.len() > MAX_CURSOR_CHARS {
            return Err(LONG_CURSOR);
        }
        let bytes = BASE64.decode(text).map_err(|_| BAD_CURSOR)?;
        let (bytes, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>().ok_or(BAD_CURSOR)?;
        // Compare hashes, so that the time of the comparison reveals nothing about the valid
        // checksum.
        if Sha256::digest(checksum) != Sha256::digest(self.compute_checksum(bytes, slice)) {
            return Err(BAD_CURSOR);
        }
        parse(bytes)
            .filter(|cursor| slice.is_some() || cursor.positions.len() == 1)
            .ok_or(BAD_CURSOR)
    }
}

fn parse(mut bytes: &[u8]) -> Option<Cursor> {
    fn take_part<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
        let length = u16::from_be_bytes(bytes.split_off(..2)?.try_into().ok()?);
        bytes.split_off(..usize::from(length))
    }
    let flags = bytes.split_off_first()?.checked_sub(VERSION)?;
    let (is_end, is_kept) = (flags & IS_END != 0, flags & IS_KEPT != 0);
    let mut cursor = Cursor { is_end, is_kept, ..Cursor::new([]) };
    if is_kept {
        bytes.split_off(..UNUSED.len())?;
    }
    while !bytes.is_empty() {
        let partition = PartitionId::new(str::from_utf8(take_part(&mut bytes)?).ok()?).ok()?;
        let position = Position::from_bytes(take_part(&mut bytes)?).ok()?;
        cursor.positions.push_back(FeedPosition { partition, position });
    }
    (flags <= IS_END | IS_KEPT && !cursor.positions.is_empty()).then_some(cursor)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_cursor(positions: u32, position_bytes: usize) -> Cursor {
        let position = Position::from_bytes(&vec![7; position_bytes]).expect("short enough");
        let partitions = (0..positions).map(|index| PartitionId::numbered(index, positions));
        Cursor::new(
            partitions.map(|partition| FeedPosition { partition, position: position.clone() }),
        )
    }

    #[test]
    fn a_cursor_reads_back_only_in_its_own_feed_and_slice() {
        let codec = CursorCodec::new("a");
        let slice = Some(Slice { index: 1, count: 2 });
        let cursor = Cursor { is_end: true, is_kept: true, ..make_cursor(3, 16) };
        let text = codec.encode(&cursor, slice).expect("short enough");
        assert_eq!(codec.decode(&text, slice), Ok(cursor));
        assert_eq!(CursorCodec::new("b").decode(&text, slice), Err(BAD_CURSOR));
        for other in [None, Some(Slice::WHOLE), Some(Slice { index: 1, count: 4 })] {
            assert_eq!(codec.decode(&text, other), Err(BAD_CURSOR));
        }
    }

    #[test]
    fn any_changed_or_missing_character_is_refused() {
        let codec = CursorCodec::new("a");
        let text = codec.encode(&make_cursor(1, 16), None).expect("short enough");
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed.replace_range(at..=at, if &text[at..=at] == "A" { "B" } else { "A" });
            assert_eq!(codec.decode(&changed, None), Err(BAD_CURSOR));
            assert_eq!(codec.decode(&text[..at], None), Err(BAD_CURSOR));
        }
    }

    #[test]
    fn no_cursor_is_handed_out_that_would_be_refused() {
        let codec = CursorCodec::new("a");
        assert_eq!(codec.encode(&make_cursor(8, 4_096), Some(Slice::WHOLE)), Err(LONG_CURSOR));
    }

    #[test]
    fn bytes_with_a_valid_checksum_never_panic() {
        let bytes = [VERSION | IS_KEPT, 0, 0, 0, 0, 0, 0, 0, 1, 0, 1, b'p', 0, 1, 7];
        assert!(parse(&bytes).is_some());
        assert!((0..bytes.len()).all(|end| parse(&bytes[..end]).is_none()));
        assert_eq!(parse(&[0x20, 0, 1, b'p', 0, 0]), None);
    }
}
