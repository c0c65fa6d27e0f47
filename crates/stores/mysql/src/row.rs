//! Reads the cells of the server's rows, and defines SQL fragments that many statements share.
//!
//! Invariant: a cell of an unexpected type is an error, never a panic.

use std::str::FromStr;

use mysql_async::Value;
use postrider_core::store::Cells;
use postrider_core::ulid::Ulid;
use postrider_core::{Error, Result, Timestamp};
use uuid::Uuid;

/// The database's time in microseconds since 1970. `UNIX_TIMESTAMP(NOW())` would be ambiguous for
/// an hour when daylight saving time ends.
pub(crate) const NOW_US: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";
/// The database's time in milliseconds since 1970.
pub(crate) const NOW: &str = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6)) DIV 1000";
/// An event's columns, in the order that `RowDecoder` expects.
pub(crate) const EVENT: &str = "id, `key`, topic, type, content_type, headers, payload";
/// The most bytes of events that one statement reads or moves, unless a single event has more.
pub(crate) const BATCH_BYTES: usize = 8 << 20;

/// Lists a statement's parameters.
macro_rules! values {
    ($($value:expr),* $(,)?) => { vec![$(mysql_async::Value::from($value)),*] };
}
pub(crate) use values;

/// Joins numbers or placeholders with commas.
pub(crate) fn join_list(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

pub(crate) struct Row(pub(crate) mysql_async::Row);

pub(crate) fn shape_error(name: &str) -> Error {
    Error::corrupt(format!("the server's answer has no valid {name}"))
        .with_remedy("check Postrider's tables")
}

impl Row {
    pub(crate) fn read_signed(&self, at: usize) -> Result<i64> {
        self.number(at, "number")?.ok_or_else(|| shape_error("number"))
    }

    /// Reads a number that is not null, and turns a negative number into zero.
    pub(crate) fn read_count(&self, at: usize) -> Result<u64> {
        Ok(self.read_signed(at)?.max(0).unsigned_abs())
    }

    pub(crate) fn read_size(&self, at: usize) -> Result<usize> {
        Ok(u32::try_from(self.read_count(at)?).unwrap_or(u32::MAX) as usize)
    }

    pub(crate) fn read_flag(&self, at: usize) -> Result<bool> {
        Ok(self.read_signed(at)? != 0)
    }

    pub(crate) fn read_time(&self, at: usize) -> Result<Timestamp> {
        self.read_count(at).map(Timestamp::from_millis)
    }

    pub(crate) fn read_text(&self, at: usize) -> Result<&str> {
        self.text(at, "text")?.ok_or_else(|| shape_error("text"))
    }

    pub(crate) fn read_name<T: FromStr<Err = Error>>(&self, at: usize) -> Result<T> {
        self.read_text(at)?.parse()
    }

    pub(crate) fn find_position(&self, at: usize) -> Result<Option<Ulid>> {
        Ok(self.uuid(at, "position")?.map(|bytes| Ulid::from_bytes(bytes.into_bytes())))
    }

    pub(crate) fn read_position(&self, at: usize) -> Result<Ulid> {
        self.find_position(at)?.ok_or_else(|| shape_error("position"))
    }
}

impl Cells for Row {
    fn text(&self, at: usize, name: &'static str) -> Result<Option<&str>> {
        self.bytes(at, name)?.map(str::from_utf8).transpose().map_err(|_| shape_error(name))
    }

    fn bytes(&self, at: usize, name: &'static str) -> Result<Option<&[u8]>> {
        match self.0.as_ref(at) {
            Some(Value::NULL) => Ok(None),
            Some(Value::Bytes(bytes)) => Ok(Some(bytes)),
            _ => Err(shape_error(name)),
        }
    }

    fn number(&self, at: usize, name: &'static str) -> Result<Option<i64>> {
        match self.0.as_ref(at) {
            Some(Value::Int(number)) => Ok(Some(*number)),
            // Decimals arrive as text, and so do all numbers from a statement that is not prepared.
            _ => self.text(at, name)?.map(str::parse).transpose().map_err(|_| shape_error(name)),
        }
    }

    fn uuid(&self, at: usize, name: &'static str) -> Result<Option<Uuid>> {
        self.bytes(at, name)?.map(Uuid::from_slice).transpose().map_err(|_| shape_error(name))
    }
}
