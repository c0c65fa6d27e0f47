//! An event's position in the outbox: its time and sequence number.
//!
//! Invariant: a position is computed from these two columns, and never stored with the event.

use postrider_core::store::{to_i64, to_timestamp};
use postrider_core::ulid::Ulid;
use postrider_core::{Position, Result};
use rusqlite::Connection;

use crate::statements::prepare;

/// An event's position; `Default` is the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct RowPosition {
    pub(crate) at_ms: i64,
    pub(crate) seq: i64,
}

impl RowPosition {
    /// Decodes a stored checkpoint. A position that only names a time has `seq` 0.
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let ulid = Ulid::from_bytes(bytes);
        Self { at_ms: to_i64(ulid.time().as_millis()), seq: to_i64(ulid.low()) }
    }

    pub(crate) fn to_position(self) -> Position {
        Ulid::from_parts(to_timestamp(self.at_ms), 0, self.seq.unsigned_abs()).into()
    }
}

pub(crate) fn read_row_position(row: &rusqlite::Row<'_>) -> rusqlite::Result<RowPosition> {
    Ok(RowPosition { at_ms: row.get(0)?, seq: row.get(1)? })
}

/// Returns the newest event, which retention never deletes.
pub(crate) fn read_head(tx: &Connection) -> Result<Option<RowPosition>> {
    let sql = "SELECT at_ms, seq FROM main.postrider_outbox ORDER BY seq DESC LIMIT 1";
    prepare(tx, "read the feed's head", sql)?.find_row([], read_row_position)
}
