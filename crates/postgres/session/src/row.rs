//! Decodes PostgreSQL rows into events.
//!
//! Invariant: an invalid value makes an entry `Malformed`; a column of the wrong type is an error.

use std::collections::HashMap;

use bytes::Bytes;
use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES};
pub use postrider_core::store::EventColumns as Columns;
use postrider_core::store::{Cells, HeaderValues, RowDecoder};
use postrider_core::{Entry, Position, Result, Timestamp};
use serde::ser::Serializer as _;
use serde_json::value::RawValue;
use tokio_postgres::Row;
use uuid::Uuid;

use crate::error::failed;
use crate::large::{LargeEvent, RowEvent};

/// A payload above this size is not copied: it shares the buffer of the server's message. A smaller
/// payload is copied, because it could otherwise keep a buffer alive that is many times its size.
const SHARE_ABOVE_BYTES: usize = 4 << 20;

/// Wraps a row of the driver, so that `RowDecoder`, which all stores use, can read its columns.
pub struct RowCells<'a>(pub &'a Row);

impl Cells for RowCells<'_> {
    fn text(&self, at: usize, name: &'static str) -> Result<Option<&str>> {
        self.0.try_get(at).map_err(failed(name))
    }

    fn bytes(&self, at: usize, name: &'static str) -> Result<Option<&[u8]>> {
        self.0.try_get(at).map_err(failed(name))
    }

    fn number(&self, at: usize, name: &'static str) -> Result<Option<i64>> {
        self.0.try_get(at).map_err(failed(name))
    }

    fn uuid(&self, at: usize, name: &'static str) -> Result<Option<Uuid>> {
        self.0.try_get(at).map_err(failed(name))
    }
}

/// Decodes events. It accepts any JSON in headers, because they may come from an adopted table.
pub struct Decoder {
    rows: RowDecoder,
    is_from_version_12: bool,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new(false)
    }
}

/// Gives all header names that differ only in case the spelling of the first, so that the last
/// value counts. Returns `None` if the text is not a JSON object.
fn unify_header_names(headers: &str) -> Option<String> {
    let by_name: HashMap<String, &RawValue> = serde_json::from_str(headers).ok()?;
    let mut pairs = Vec::from_iter(&by_name);
    // The values borrow from the text, so their addresses give its order.
    pairs.sort_by_key(|(_, value)| value.get().as_ptr());
    let mut spellings = HashMap::new();
    let unified = pairs
        .into_iter()
        .map(|(name, value)| (*spellings.entry(name.to_ascii_lowercase()).or_insert(name), value));
    let mut text = Vec::new();
    serde_json::Serializer::new(&mut text).collect_map(unified).ok()?;
    String::from_utf8(text).ok()
}

impl Decoder {
    /// Creates a decoder. Set `is_from_version_12` for a table that was adopted under version 12 of
    /// Postrider's schema. Two header names of one row may then differ only in case, and the last
    /// value counts.
    pub fn new(is_from_version_12: bool) -> Self {
        Self { rows: RowDecoder::new(HeaderValues::AnyJson), is_from_version_12 }
    }

    /// Decodes the columns into an entry. `shared`, if given, holds the same bytes as their
    /// payload, and is used without copying.
    fn decode(
        &mut self,
        columns: &Columns<'_>,
        shared: Option<&Bytes>,
        position: Position,
        at: Timestamp,
    ) -> Entry {
        let mut decode = |columns: &Columns<'_>, position| match shared {
            Some(payload) => self.rows.decode_shared(columns, payload, position, at),
            None => self.rows.decode(columns, position, at),
        };
        if !self.is_from_version_12 {
            return decode(columns, position);
        }
        match decode(columns, position) {
            Entry::Malformed(malformed) => {
                let Some(headers) = columns.headers.and_then(unify_header_names) else {
                    return Entry::Malformed(malformed);
                };
                decode(&Columns { headers: Some(&headers), ..*columns }, malformed.position)
            }
            record @ Entry::Record(_) => record,
        }
    }

    /// Reads the columns of `select_bounded_event`, which begin at column `first`.
    pub fn read(
        &mut self,
        row: &Row,
        first: usize,
        position: Position,
        appended_at: Timestamp,
    ) -> std::result::Result<RowEvent, tokio_postgres::Error> {
        let columns = Columns {
            id: row.try_get(first)?,
            key: row.try_get(first + 1)?,
            topic: row.try_get(first + 2)?,
            event_type: row.try_get(first + 3)?,
            content_type: row.try_get(first + 4)?,
            headers: row.try_get(first + 5)?,
            payload: row.try_get(first + 6)?,
        };
        let length = |at| {
            let bytes = row.try_get::<_, Option<i32>>(at);
            bytes.map(|bytes| bytes.unwrap_or(0).unsigned_abs() as usize)
        };
        let headers = length(first + 7)?;
        // The length column is NULL if the payload came whole, because NULL is cheaper to send.
        let payload = length(first + 8)?.max(columns.payload.map_or(0, <[u8]>::len));
        if headers > MAX_HEADERS_JSON_BYTES || payload > MAX_PAYLOAD_BYTES {
            let length = headers as u64 + payload as u64;
            return Ok(RowEvent::Complete(columns.to_oversize(length, position, appended_at)));
        }
        if columns.payload.is_some_and(|head| head.len() < payload) {
            let rest = Columns { payload: Some(&[]), ..columns };
            let rest = self.decode(&rest, None, position, appended_at);
            return Ok(RowEvent::Large(Box::new(LargeEvent::new(rest, columns.id, payload))));
        }
        Ok(RowEvent::Complete(self.decode(&columns, None, position, appended_at)))
    }

    /// Decodes the columns into an event, or into a malformed entry. For a large payload it calls
    /// `share`, which returns the same bytes without copying them.
    pub fn decode_entry(
        &mut self,
        columns: &Columns<'_>,
        share: impl FnOnce(&[u8]) -> Bytes,
        position: Position,
        at: Timestamp,
    ) -> Entry {
        let large = columns.payload.filter(|payload| payload.len() > SHARE_ABOVE_BYTES);
        self.decode(columns, large.map(share).as_ref(), position, at)
    }
}
