//! The columns of an answer.
//!
//! What lives here: reading a value as the type that its column should have. What does not: the
//! decoder of events, which all SQL stores share.
//! Invariant: a value of another type is `Corrupt`, never a panic.

use postrider_core::store::Cells;
use postrider_core::{Error, Position, Result, Timestamp};
use tiberius::{ColumnData, Row};
use uuid::Uuid;

/// Milliseconds since 1970 as a time.
pub(crate) fn timestamp(ms: i64) -> Timestamp {
    Timestamp::from_millis(u64::try_from(ms).unwrap_or(0))
}

/// A time as milliseconds since 1970.
pub(crate) fn ms(time: Timestamp) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// A whole number as a column has it.
pub(crate) fn whole(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn not(what: &'static str, wanted: &str) -> Error {
    Error::corrupt(format!("the column {what} is no {wanted}; look at what wrote it"))
}

fn cell<'a>(row: &'a Row, at: usize, what: &'static str) -> Result<&'a ColumnData<'static>> {
    row.cells().nth(at).map(|(_, value)| value).ok_or_else(|| not(what, "column of the answer"))
}

/// A whole number of any width, or nothing for null.
pub(crate) fn maybe_number(row: &Row, at: usize, what: &'static str) -> Result<Option<i64>> {
    Ok(match cell(row, at, what)? {
        ColumnData::I64(number) => *number,
        ColumnData::I32(number) => number.map(i64::from),
        ColumnData::I16(number) => number.map(i64::from),
        ColumnData::U8(number) => number.map(i64::from),
        ColumnData::Bit(on) => on.map(i64::from),
        // A sum of whole numbers is one on some engines.
        ColumnData::Numeric(number) => match number {
            Some(number) => Some(i64::try_from(number.int_part()).map_err(|_| not(what, "count"))?),
            None => None,
        },
        _ => return Err(not(what, "whole number")),
    })
}

/// A whole number of any width.
pub(crate) fn number(row: &Row, at: usize, what: &'static str) -> Result<i64> {
    maybe_number(row, at, what)?.ok_or_else(|| not(what, "whole number"))
}

/// A text, or nothing for null.
pub(crate) fn maybe_text<'a>(
    row: &'a Row,
    at: usize,
    what: &'static str,
) -> Result<Option<&'a str>> {
    match cell(row, at, what)? {
        ColumnData::String(text) => Ok(text.as_deref()),
        _ => Err(not(what, "text")),
    }
}

/// A text.
pub(crate) fn text<'a>(row: &'a Row, at: usize, what: &'static str) -> Result<&'a str> {
    maybe_text(row, at, what)?.ok_or_else(|| not(what, "text"))
}

/// Bytes, or nothing for null.
pub(crate) fn maybe_bytes<'a>(
    row: &'a Row,
    at: usize,
    what: &'static str,
) -> Result<Option<&'a [u8]>> {
    match cell(row, at, what)? {
        ColumnData::Binary(bytes) => Ok(bytes.as_deref()),
        _ => Err(not(what, "binary")),
    }
}

/// Bytes.
pub(crate) fn bytes<'a>(row: &'a Row, at: usize, what: &'static str) -> Result<&'a [u8]> {
    maybe_bytes(row, at, what)?.ok_or_else(|| not(what, "binary"))
}

/// A place in a feed.
pub(crate) fn position(row: &Row, at: usize, what: &'static str) -> Result<Position> {
    let bytes = bytes(row, at, what)?;
    match bytes.len() {
        16 => Position::from_bytes(bytes),
        _ => Err(not(what, "binary of 16 bytes")),
    }
}

/// An id.
pub(crate) fn uuid(row: &Row, at: usize, what: &'static str) -> Result<Uuid> {
    match cell(row, at, what)? {
        ColumnData::Guid(Some(id)) => Ok(*id),
        _ => Err(not(what, "uniqueidentifier")),
    }
}

/// A row as the shared decoder reads it.
pub(crate) struct RowCells<'a>(pub(crate) &'a Row);

impl Cells for RowCells<'_> {
    fn text(&self, at: usize, name: &'static str) -> Result<Option<&str>> {
        maybe_text(self.0, at, name)
    }

    fn bytes(&self, at: usize, name: &'static str) -> Result<Option<&[u8]>> {
        maybe_bytes(self.0, at, name)
    }

    fn number(&self, at: usize, name: &'static str) -> Result<Option<i64>> {
        maybe_number(self.0, at, name)
    }

    fn uuid(&self, at: usize, name: &'static str) -> Result<Option<Uuid>> {
        uuid(self.0, at, name).map(Some)
    }
}
