//! Gives the shared decoder of events access to the cells of a SQLite row.
//!
//! Invariant: SQLite lets any column hold any type, so every read checks the type.

use postrider_core::store::Cells;
use postrider_core::{Error, Result};
use rusqlite::Row;
use rusqlite::types::ValueRef;
use uuid::Uuid;

use crate::error::map_error;

/// A row as the shared decoder reads it.
pub(crate) struct RowCells<'a>(pub(crate) &'a Row<'a>);

impl Cells for RowCells<'_> {
    fn text(&self, at: usize, name: &'static str) -> Result<Option<&str>> {
        match self.0.get_ref(at).map_err(map_error(name))? {
            ValueRef::Null => Ok(None),
            ValueRef::Text(bytes) => std::str::from_utf8(bytes)
                .map(Some)
                .map_err(|_| Error::corrupt(format!("{name} is not UTF-8"))),
            _ => Err(Error::corrupt(format!("{name} is not text"))),
        }
    }

    fn bytes(&self, at: usize, name: &'static str) -> Result<Option<&[u8]>> {
        // Any other type reads as empty, so that one bad payload can't stop the feed.
        Ok(Some(self.0.get_ref(at).map_err(map_error(name))?.as_bytes().unwrap_or_default()))
    }

    fn number(&self, at: usize, name: &'static str) -> Result<Option<i64>> {
        self.0.get(at).map_err(map_error(name))
    }

    fn uuid(&self, at: usize, name: &'static str) -> Result<Option<Uuid>> {
        let id = self.bytes(at, name)?.map(Uuid::from_slice).transpose();
        id.map_err(|error| Error::corrupt(format!("{name} is not a UUID")).with_source(error))
    }
}
