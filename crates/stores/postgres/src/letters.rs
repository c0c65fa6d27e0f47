//! Converts dead letters from rows, and to the parameters of a statement.
//!
//! Invariant: a letter reads back as it was written, an unreadable one with its bytes as found.

use postrider_core::store::RowDecoder;
use postrider_core::{DeadLetter, Result};
use postrider_postgres_session::RowCells;
use tokio_postgres::Row;

/// Expands to the columns of the dead letter `d`, in the order that [`read_dead_letters`] reads.
macro_rules! letter_columns {
    () => {
        "d.number, d.consumer, d.partition, d.position, d.state, d.reason, d.attempts::bigint,
            (extract(epoch FROM d.parked_at) * 1000)::bigint,
            (extract(epoch FROM d.updated_at) * 1000)::bigint, d.appended_ms, d.malformed,
            d.id, d.key, d.topic, d.type, d.content_type, d.headers::text, d.payload"
    };
}
pub(crate) use letter_columns;

/// Replaces NUL, which PostgreSQL's `text` can't hold but a broker's error message may contain.
pub(crate) fn replace_nul(reason: &str) -> String {
    reason.replace('\0', "\u{fffd}")
}

pub(crate) fn clamp_attempts(attempts: u32) -> i32 {
    i32::try_from(attempts).unwrap_or(i32::MAX)
}

pub(crate) fn read_dead_letters(rows: &[Row]) -> Result<Vec<DeadLetter>> {
    let mut decoder = RowDecoder::default();
    rows.iter().map(|row| decoder.read_dead_letter(&RowCells(row))).collect()
}
