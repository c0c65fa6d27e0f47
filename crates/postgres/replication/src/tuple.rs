//! One row of `pgoutput`, whose columns are read without copying.
//!
//! Invariant: a row is validated once, when it is split from its message. Iterating over it
//! afterwards finds exactly the counted columns, all within its bytes.

use bytes::Bytes;

/// A row. Equal rows have equal bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tuple {
    count: u16,
    /// The encoded columns, without the leading count.
    bytes: Bytes,
}

/// A column's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    /// SQL's NULL.
    Null,
    /// A large value that an update left as it was; the server does not send it.
    Unchanged,
    /// A value in text format, as the type's output function writes it, in UTF-8.
    Text(&'a [u8]),
    /// A value in binary format, as the type's send function writes it.
    Binary(&'a [u8]),
    /// A value that was cut short because it is over its size limit: see
    /// [`Walsender::limit_columns`](crate::Walsender::limit_columns).
    Oversize {
        /// The length of the whole value as the server sent it, in bytes.
        length: u32,
        /// The value's first [`VALUE_HEAD_BYTES`](crate::VALUE_HEAD_BYTES) bytes.
        head: &'a [u8],
    },
}

/// The kind byte of an oversize column value that was cut short (`trim.rs`). PostgreSQL's own kinds
/// are all letters.
pub(crate) const TRIMMED_KIND: u8 = 0x80;
/// The bytes before a value: one for its kind, and four for its length.
const TAG_BYTES: usize = 5;

impl Tuple {
    /// Returns the number of columns of the row at the start of `bytes`, and the row's length in
    /// bytes, which includes the leading count.
    ///
    /// # Errors
    /// The offset of the first column that is incomplete or has an unknown kind.
    pub(crate) fn measure(bytes: &[u8]) -> Result<(u16, usize), usize> {
        let (count, mut rest) = bytes.split_first_chunk().ok_or(0usize)?;
        let count = u16::from_be_bytes(*count);
        for _ in 0..count {
            (_, rest) = split_first_column(rest).ok_or(bytes.len() - rest.len())?;
        }
        Ok((count, bytes.len() - rest.len()))
    }

    /// Creates a row from bytes that [`Self::measure`] has accepted, including the leading count.
    pub(crate) fn new(count: u16, bytes: Bytes) -> Self {
        Self { count, bytes: bytes.slice(size_of::<u16>()..) }
    }

    /// Returns the number of columns.
    pub fn column_count(&self) -> usize {
        usize::from(self.count)
    }

    /// Returns the columns' values, in the relation's order.
    #[inline]
    pub fn values(&self) -> Values<'_> {
        Values { rest: &self.bytes }
    }

    /// Returns a value of this row without copying it. The result keeps the whole message alive.
    ///
    /// # Panics
    /// If `value` is not a slice of this row.
    pub fn share(&self, value: &[u8]) -> Bytes {
        self.bytes.slice_ref(value)
    }
}

/// An iterator over the values of a row.
#[derive(Debug, Clone)]
pub struct Values<'a> {
    rest: &'a [u8],
}

impl<'a> Iterator for Values<'a> {
    type Item = Value<'a>;

    #[inline]
    fn next(&mut self) -> Option<Value<'a>> {
        let (value, rest) = split_first_column(self.rest)?;
        self.rest = rest;
        Some(value)
    }
}

/// Returns the first column's value, and the bytes after that column.
#[inline]
fn split_first_column(bytes: &[u8]) -> Option<(Value<'_>, &[u8])> {
    let (kind, rest) = bytes.split_first()?;
    match *kind {
        b'n' => return Some((Value::Null, rest)),
        b'u' => return Some((Value::Unchanged, rest)),
        b't' | b'b' | TRIMMED_KIND => {}
        _ => return None,
    }
    let (head, rest) = bytes.split_first_chunk::<TAG_BYTES>()?;
    let [_, length @ ..] = *head;
    let (value, rest) = rest.split_at_checked(usize::try_from(u32::from_be_bytes(length)).ok()?)?;
    let value = match *kind {
        b't' => Value::Text(value),
        b'b' => Value::Binary(value),
        _ => {
            let (length, head) = value.split_first_chunk()?;
            Value::Oversize { length: u32::from_be_bytes(*length), head }
        }
    };
    Some((value, rest))
}
