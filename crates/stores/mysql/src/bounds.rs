//! Limits what a server may send after the login, and notices the errors that can end a
//! transaction.
//!
//! Invariant: for a call with `AnswerSize::Bounded`, the driver never allocates much more than
//! `MAX_ANSWER_BYTES`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use postrider_transport::{AnswerLimit, AnswerSize, MAX_ANSWER_BYTES, Scanner, Violation};

/// A packet of this length continues in the next one.
const FULL_PACKET: usize = 0xff_ffff;
/// The memory that the driver allocates for a row besides its values, roughly.
const ROW_BYTES: usize = 128;

/// The errors that a connection has received, even if the application's code has ignored them.
#[derive(Default)]
pub(crate) struct Conflicts {
    /// A deadlock, a full lock table or MariaDB's changed record. Each ends the transaction.
    pub(crate) has_rollback: AtomicBool,
    /// A lock's timeout, which ends it only with `innodb_rollback_on_timeout`.
    pub(crate) has_timeout: AtomicBool,
}

/// Checks the packets that one connection receives. A packet has a length of three bytes, a
/// sequence number, and a body.
#[derive(Default)]
pub(crate) struct PacketScanner {
    limit: AnswerLimit,
    head: Vec<u8>,
    length: usize,
    missing: usize,
    is_continuation: bool,
    answer_bytes: usize,
    /// The body's first three bytes, which in an error are `0xff` and its number.
    start: Vec<u8>,
    pub(crate) conflicts: Arc<Conflicts>,
}

impl PacketScanner {
    pub(crate) fn new(limit: AnswerLimit) -> Self {
        Self { limit, ..Self::default() }
    }

    fn note_conflict(&mut self, body: &[u8]) {
        self.start.extend(body.iter().take(3 - self.start.len()));
        if let [0xff, low, high] = self.start[..]
            && !self.is_continuation
        {
            match u16::from_le_bytes([low, high]) {
                1213 | 1206 | 1020 => self.conflicts.has_rollback.store(true, Ordering::Release),
                1205 => self.conflicts.has_timeout.store(true, Ordering::Release),
                _ => {}
            }
        }
    }
}

impl Scanner for PacketScanner {
    fn scan(&mut self, mut bytes: &[u8]) -> Result<(), Violation> {
        let is_bounded = self.limit.get() == AnswerSize::Bounded;
        while let Some((&first, rest)) = bytes.split_first() {
            if self.missing > 0 {
                // `0xfe` can start a column count of eight bytes, and the driver would reserve
                // memory for that many columns.
                let is_start = self.missing == self.length && !self.is_continuation;
                if is_bounded && is_start && first == 0xfe && self.length > 8 {
                    return Err("an impossible number of columns");
                }
                let passed = self.missing.min(bytes.len());
                self.note_conflict(&bytes[..passed]);
                self.missing -= passed;
                bytes = &bytes[passed..];
                continue;
            }
            bytes = rest;
            self.head.push(first);
            let [low, middle, high, _] = self.head[..] else { continue };
            self.head.clear();
            self.start.clear();
            self.is_continuation = self.length == FULL_PACKET;
            self.length = u32::from_le_bytes([low, middle, high, 0]) as usize;
            self.missing = self.length;
            self.answer_bytes = self.answer_bytes.saturating_add(self.length + ROW_BYTES);
            if is_bounded && self.answer_bytes > MAX_ANSWER_BYTES {
                return Err("an answer of more than 32 MiB");
            }
        }
        Ok(())
    }

    fn record_sent(&mut self, _bytes: usize) {
        self.answer_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_answer_is_refused_and_many_short_ones_are_not() {
        let rows = [1, 0, 0, 0, 7].repeat(MAX_ANSWER_BYTES / ROW_BYTES / 2);
        let mut scanner = PacketScanner::default();
        for _ in 0..3 {
            scanner.record_sent(1);
            assert_eq!(scanner.scan(&rows), Ok(()));
        }
        assert!(scanner.scan(&rows).is_err());
    }

    #[test]
    fn a_huge_count_of_columns_is_refused_however_it_is_split() {
        let bytes = [7, 0, 0, 1, 0xfe, 0, 0, 2, 0, 0, 0, 9, 0, 0, 1, 0xfe];
        for at in 0..bytes.len() {
            let mut scanner = PacketScanner::default();
            assert_eq!(scanner.scan(&bytes[..at]), Ok(()));
            assert!(scanner.scan(&bytes[at..]).is_err());
        }
    }
}
