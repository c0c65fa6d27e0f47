//! Encodes a tick's id (its stamp, made from its time) and a sequence number as a position in the
//! feed.
//!
//! Invariant: encoded positions compare bytewise in the same order as the values that they encode.

use postrider_core::store::to_i64;
use postrider_core::ulid::Ulid;
use postrider_core::{Error, Position, Result, Timestamp};

/// The low bits of a stamp, which number the ticks within one millisecond.
const STAMP_MS_SHIFT: u32 = 16;

/// The position of a record; `Default` is the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct FeedPosition {
    /// The stamp of the record's tick: milliseconds << 16 | a counter. It is the ULID's upper half.
    pub(crate) stamp: i64,
    /// The record's sequence number, which is the ULID's lower half. It is 0 in a position that
    /// only names a time.
    pub(crate) seq: i64,
}

impl FeedPosition {
    pub(crate) fn encode(self) -> Position {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.stamp.to_be_bytes());
        bytes[8..].copy_from_slice(&self.seq.to_be_bytes());
        Ulid::from_bytes(bytes).into()
    }

    /// Decodes a position. It does not check that the position exists in the feed.
    pub(crate) fn decode(position: &Position) -> Result<Self> {
        let bytes = position.to_ulid()?.to_bytes();
        let (halves, _) = bytes.as_chunks();
        let decoded =
            Self { stamp: i64::from_be_bytes(halves[0]), seq: i64::from_be_bytes(halves[1]) };
        if decoded.stamp < 0 || decoded.seq < 0 {
            // This store never sets a top bit: that would mean the year 6429, or a number above
            // 2^63.
            return Err(Error::permanent(format!(
                "position {position} is beyond the head; it comes from another kind of source"
            )));
        }
        Ok(decoded)
    }

    /// Returns the position before all events that were appended at or after `time`.
    pub(crate) fn from_time(time: Timestamp) -> Self {
        let milliseconds = to_i64(time.as_millis());
        let stamp = milliseconds.checked_shl(STAMP_MS_SHIFT).filter(|stamp| *stamp >= 0);
        Self { stamp: stamp.unwrap_or(i64::MAX), seq: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_reads_back_from_its_position_and_keeps_its_order() {
        let positions =
            [(0, 0), (1 << 16, 0), (1 << 16, 7), ((1 << 16) + 1, 2), (i64::MAX, i64::MAX)];
        let positions = positions.map(|(stamp, seq)| FeedPosition { stamp, seq });
        assert!(positions.is_sorted());
        assert!(positions.map(|one| one.encode().to_ulid().expect("16 bytes")).is_sorted());
        for one in positions {
            assert_eq!(FeedPosition::decode(&one.encode()).expect("its own"), one);
        }
        assert_eq!(FeedPosition::default().encode(), Position::START);
        let time = Timestamp::from_millis(5);
        assert_eq!(FeedPosition::from_time(time).encode(), Ulid::from_time(time).into());
    }

    #[test]
    fn a_position_above_every_place_is_refused() {
        let error = FeedPosition::decode(&Position::from_bytes(&[0xff; 16]).expect("16 bytes"));
        assert!(error.expect_err("beyond").to_string().contains("beyond the head"));
    }
}
