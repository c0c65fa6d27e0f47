//! The cells of a PostgreSQL row, and events from them.
//!
//! What lives here: the driver's side of the decoder that all SQL stores share. What does not: any
//! statement.
//! Invariant: an invalid value makes an entry `Malformed`; a column of the wrong type is an error.

pub use postrider_core::store::EventColumns as Columns;
use postrider_core::store::{Cells, HeaderValues, RowDecoder};
use postrider_core::{Entry, Position, Result, Timestamp};
use tokio_postgres::Row;
use uuid::Uuid;

use crate::error::failed;

/// A row as the shared decoder reads it.
pub(crate) struct RowCells<'a>(pub(crate) &'a Row);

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
pub struct Decoder(RowDecoder);

impl Default for Decoder {
    fn default() -> Self {
        Self(RowDecoder::new(HeaderValues::AnyJson))
    }
}

impl Decoder {
    /// Reads an event's columns, which begin at column `first`; headers are a text there.
    pub fn entry(
        &mut self,
        row: &Row,
        first: usize,
        position: Position,
        appended_at: Timestamp,
    ) -> std::result::Result<Entry, tokio_postgres::Error> {
        let columns = Columns {
            id: row.try_get(first)?,
            key: row.try_get(first + 1)?,
            topic: row.try_get(first + 2)?,
            event_type: row.try_get(first + 3)?,
            content_type: row.try_get(first + 4)?,
            headers: row.try_get(first + 5)?,
            payload: row.try_get(first + 6)?,
        };
        Ok(self.entry_of(&columns, position, appended_at))
    }

    /// The event that the columns hold, or what of it could be read.
    pub fn entry_of(&mut self, columns: &Columns<'_>, position: Position, at: Timestamp) -> Entry {
        self.0.decode(columns, position, at)
    }
}
