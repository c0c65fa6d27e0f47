//! A consumer's position in the log, and its encoding in 22 bytes.
//!
//! Invariant: within one cluster, positions have the order in which events are returned.
//!
//! A transaction is identified by its commit LSN, where its commit record begins. The server sends
//! that LSN with the transaction's first message. The record's end comes only with the last
//! message, so using it would mean buffering a transaction of any size.

use postrider_core::{Error, Position, Result};
use postrider_postgres_replication::Lsn;

const BYTES: usize = 22;
/// Highest log position that fits: 64 PiB of log.
const MAX_LSN: u64 = (1 << 56) - 1;
/// Highest timeline that fits.
const MAX_TIMELINE: u32 = (1 << 24) - 1;

/// The name of the log's only partition. The log is one stream, in commit order.
pub const PARTITION: &str = "wal";

/// A position in the log. It covers every transaction whose commit record begins below `lsn`, and
/// the first `ordinal` events of the one whose commit record begins at `lsn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalPosition {
    /// The cluster's system identifier. Positions of two clusters can't be compared.
    pub system: u64,
    /// The timeline, which grows with each promotion.
    pub timeline: u32,
    /// A commit LSN, or an LSN between two commit records.
    pub lsn: Lsn,
    /// How many events of the transaction that commits at `lsn` are covered.
    pub ordinal: u32,
}

impl WalPosition {
    /// Decodes a stored position.
    ///
    /// # Errors
    /// `Permanent` for a position of another kind of source.
    pub fn decode(position: &Position) -> Result<Self> {
        let bytes: &[u8; BYTES] = position.as_bytes().try_into().map_err(|_| {
            Error::permanent(format!(
                "position {position} has {} bytes, but a position in PostgreSQL's log has \
                 {BYTES}; it comes from another kind of source",
                position.as_bytes().len()
            ))
        })?;
        let number = |from: usize, to: usize| {
            bytes[from..to].iter().fold(0u64, |number, byte| number << 8 | u64::from(*byte))
        };
        let small = |from, to| u32::try_from(number(from, to)).expect("at most four bytes");
        Ok(Self {
            system: number(0, 8),
            timeline: small(8, 11),
            lsn: Lsn(number(11, 18)),
            ordinal: small(18, 22),
        })
    }

    /// Encodes the position as bytes.
    ///
    /// # Errors
    /// `Unsupported` beyond 64 PiB of log or 16 million timelines.
    pub fn encode(&self) -> Result<Position> {
        if self.lsn.0 > MAX_LSN || self.timeline > MAX_TIMELINE {
            return Err(Error::unsupported(format!(
                "timeline {} or LSN {} is too large for a position",
                self.timeline, self.lsn
            )));
        }
        let mut bytes = [0; BYTES];
        bytes[0..8].copy_from_slice(&self.system.to_be_bytes());
        bytes[8..11].copy_from_slice(&self.timeline.to_be_bytes()[1..]);
        bytes[11..18].copy_from_slice(&self.lsn.0.to_be_bytes()[1..]);
        bytes[18..22].copy_from_slice(&self.ordinal.to_be_bytes());
        Position::from_bytes(&bytes)
    }

    /// Returns the sort key within one cluster.
    pub fn key(&self) -> (Lsn, u32) {
        (self.lsn, self.ordinal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_read_back_in_order() {
        let decoded = [(7, 1, 0, 0), (7, 1, 255, 9), (7, 1, 256, 0), (7, 1, 256, 70_000)];
        let decoded = decoded.map(|(system, timeline, lsn, ordinal)| WalPosition {
            system,
            timeline,
            lsn: Lsn(lsn),
            ordinal,
        });
        let positions = decoded.map(|at| at.encode().expect("in bounds"));
        assert_eq!(
            positions.clone().map(|position| WalPosition::decode(&position).unwrap()),
            decoded
        );
        assert!(positions.is_sorted_by_key(|position| position.as_bytes().to_vec()));
        assert!(decoded.is_sorted_by_key(WalPosition::key));
    }

    #[test]
    fn what_does_not_fit_is_refused() {
        let at = WalPosition { system: 1, timeline: 1, lsn: Lsn(MAX_LSN + 1), ordinal: 0 };
        assert!(at.encode().is_err());
        assert!(WalPosition::decode(&Position::START).is_err());
    }
}
