//! Decodes the messages of `pgoutput`, in versions 1 to 4 of its protocol.
//!
//! Invariant: every length is checked against the bytes that are there, and no memory is reserved
//! for a count that a message only announces. Decoded parts share the message's bytes. Errors name
//! a tag and an offset, never the content.

use bytes::{Buf, Bytes};
use postrider_core::{Error, Result};

use crate::lsn::Lsn;
use crate::tuple::Tuple;

/// Most columns of a row: PostgreSQL's own limit.
pub(crate) const MAX_COLUMNS: u16 = 1_664;
/// The bit in a logical decoding message's flags that says that its oversize content was cut short
/// (`trim.rs`). PostgreSQL uses only bit 0 of these flags.
pub(crate) const TRIMMED_FLAG: u8 = 0x80;

/// One message. Times are the server's, in microseconds since 2000.
///
/// A change has an `xid` only inside a streamed block, and that id may be a subtransaction's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// A transaction begins.
    Begin {
        /// Where the commit's record begins.
        commit: Lsn,
        /// The commit time.
        at: i64,
        /// The transaction's id.
        xid: u32,
    },
    /// The transaction is committed.
    Commit {
        /// Where the commit's record begins.
        commit: Lsn,
        /// Where the commit's record ends.
        end: Lsn,
        /// The commit time.
        at: i64,
    },
    /// The transaction came from another server.
    Origin {
        /// The LSN of the commit in the other server's log.
        commit: Lsn,
        /// The origin's name.
        name: String,
    },
    /// Describes a table before its first change, and after it was altered.
    Relation {
        /// The transaction's id, inside a streamed block.
        xid: Option<u32>,
        /// The table's name and columns.
        relation: Relation,
    },
    /// Announces a type that is not built in. Its `oid` and name are not kept.
    Type,
    /// A row was inserted.
    Insert {
        /// The transaction's id, inside a streamed block.
        xid: Option<u32>,
        /// The table's [`Relation::id`].
        relation: u32,
        /// The new row.
        new: Tuple,
    },
    /// A row was updated.
    Update {
        /// The transaction's id, inside a streamed block.
        xid: Option<u32>,
        /// The table's [`Relation::id`].
        relation: u32,
        /// The old row. The server leaves it out if the replica identity is a key that is
        /// unchanged and stored in line.
        old: Option<OldRow>,
        /// The new row.
        new: Tuple,
    },
    /// A row was deleted.
    Delete {
        /// The transaction's id, inside a streamed block.
        xid: Option<u32>,
        /// The table's [`Relation::id`].
        relation: u32,
        /// The old row.
        old: OldRow,
    },
    /// Tables were truncated.
    Truncate {
        /// The [`Relation::id`] of each truncated table.
        relations: Vec<u32>,
    },
    /// A logical decoding message, written by `pg_logical_emit_message`.
    Logical {
        /// The transaction's id, inside a streamed block.
        xid: Option<u32>,
        /// Whether the message is part of its transaction.
        transactional: bool,
        /// Where the message is in the log.
        lsn: Lsn,
        /// The prefix that the sender gave. A prefix longer than
        /// [`VALUE_HEAD_BYTES`](crate::VALUE_HEAD_BYTES) may arrive empty.
        prefix: String,
        /// The bytes that the sender gave; only the first ones if `oversize` is set.
        content: Bytes,
        /// The content's length in bytes, if it is over the limit of about 20 MiB.
        oversize: Option<u32>,
    },
    /// A block of changes of an open transaction begins.
    StreamStart {
        /// The transaction's id.
        xid: u32,
        /// Whether this is the transaction's first block.
        first: bool,
    },
    /// A block of streamed changes ends.
    StreamStop,
    /// A streamed transaction is committed.
    StreamCommit {
        /// The transaction's id.
        xid: u32,
        /// Where the commit's record begins.
        commit: Lsn,
        /// Where the commit's record ends.
        end: Lsn,
        /// The commit time.
        at: i64,
    },
    /// A streamed transaction or subtransaction is rolled back.
    StreamAbort {
        /// The transaction's id.
        xid: u32,
        /// The id of the subtransaction that was rolled back; equal to `xid` for the whole
        /// transaction.
        subxid: u32,
    },
    /// A message of a two-phase commit, with its tag. Its content is not decoded.
    TwoPhase(u8),
    /// A message with an unknown tag.
    Unknown(u8),
}

/// A row as it was before an update or a delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldRow {
    /// The values of all columns.
    pub values: Tuple,
    /// Whether the row has all its old values. If not, the columns outside the replica identity are
    /// null, whatever they held.
    pub is_full: bool,
}

/// The definition of a table, valid for the changes that follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relation {
    /// The table's `oid`.
    pub id: u32,
    /// The table's schema; empty for `pg_catalog`.
    pub namespace: String,
    /// The name, unquoted.
    pub name: String,
    /// `d`, `n`, `f` or `i`, as in `pg_class.relreplident`.
    pub replica_identity: u8,
    /// The published columns, in the order of a row's values.
    pub columns: Vec<Column>,
}

/// One column of a [`Relation`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    /// The name, unquoted.
    pub name: String,
    /// The type's `oid`.
    pub type_id: u32,
    /// The type modifier, as in `pg_attribute.atttypmod`.
    pub modifier: i32,
    /// Whether the column is part of the replica identity.
    pub key: bool,
}

/// Decodes one message. `streamed` is whether it lies between a `StreamStart` and its `StreamStop`.
///
/// # Errors
/// `Corrupt` for bytes that don't fit their message.
pub fn decode(payload: Bytes, streamed: bool) -> Result<Message> {
    let mut parts = MessageReader::new(payload)?;
    let message = match parts.tag {
        b'I' | b'U' | b'D' | b'R' | b'Y' | b'T' | b'M' => change(&mut parts, streamed)?,
        b'B' => Message::Begin {
            commit: parts.read_lsn()?,
            at: parts.read_i64()?,
            xid: parts.read_u32()?,
        },
        b'C' => {
            parts.read_u8()?;
            Message::Commit {
                commit: parts.read_lsn()?,
                end: parts.read_lsn()?,
                at: parts.read_i64()?,
            }
        }
        b'O' => Message::Origin { commit: parts.read_lsn()?, name: parts.read_text()? },
        b'S' => Message::StreamStart { xid: parts.read_u32()?, first: parts.read_u8()? != 0 },
        b'E' => Message::StreamStop,
        b'c' => {
            let xid = parts.read_u32()?;
            parts.read_u8()?;
            let commit = parts.read_lsn()?;
            let end = parts.read_lsn()?;
            Message::StreamCommit { xid, commit, end, at: parts.read_i64()? }
        }
        b'A' => {
            let xid = parts.read_u32()?;
            let subxid = parts.read_u32()?;
            // With `streaming = parallel`, the abort's LSN and time follow.
            if !parts.rest.is_empty() {
                parts.read_lsn()?;
                parts.read_i64()?;
            }
            Message::StreamAbort { xid, subxid }
        }
        tag @ (b'b' | b'P' | b'K' | b'r' | b'p') => return Ok(Message::TwoPhase(tag)),
        tag => return Ok(Message::Unknown(tag)),
    };
    if parts.rest.is_empty() {
        Ok(message)
    } else {
        Err(parts.corrupt_error("has unexpected bytes at its end"))
    }
}

/// Decodes a message of a kind that begins with a transaction id inside a streamed block.
fn change(parts: &mut MessageReader, streamed: bool) -> Result<Message> {
    let xid = if streamed { Some(parts.read_u32()?) } else { None };
    Ok(match parts.tag {
        b'R' => Message::Relation { xid, relation: parse_relation(parts)? },
        b'Y' => {
            parts.read_u32()?;
            parts.read_text()?;
            parts.read_text()?;
            Message::Type
        }
        b'T' => {
            let count = parts.read_u32()?;
            parts.read_u8()?;
            let mut relations = Vec::new();
            for _ in 0..count {
                relations.push(parts.read_u32()?);
            }
            Message::Truncate { relations }
        }
        b'M' => {
            let flags = parts.read_u8()?;
            let lsn = parts.read_lsn()?;
            let prefix = parts.read_text()?;
            let length = parts.read_u32()?;
            let mut content = parts.read_bytes(length)?;
            let oversize = (flags & TRIMMED_FLAG != 0).then(|| content.try_get_u32());
            let oversize = oversize.transpose().map_err(|_| parts.truncated_error())?;
            Message::Logical { xid, transactional: flags & 1 == 1, lsn, prefix, content, oversize }
        }
        tag => {
            let relation = parts.read_u32()?;
            let mut next = parts.read_u8()?;
            let mut old = None;
            if matches!((tag, next), (b'U' | b'D', b'K' | b'O')) {
                let row = OldRow { values: parts.read_tuple()?, is_full: next == b'O' };
                if tag == b'D' {
                    return Ok(Message::Delete { xid, relation, old: row });
                }
                old = Some(row);
                next = parts.read_u8()?;
            }
            match (tag, next) {
                (b'I', b'N') => Message::Insert { xid, relation, new: parts.read_tuple()? },
                (b'U', b'N') => Message::Update { xid, relation, old, new: parts.read_tuple()? },
                _ => return Err(parts.corrupt_error("has a row of an unknown kind")),
            }
        }
    })
}

fn parse_relation(parts: &mut MessageReader) -> Result<Relation> {
    let id = parts.read_u32()?;
    let namespace = parts.read_text()?;
    let name = parts.read_text()?;
    let replica_identity = parts.read_u8()?;
    let mut columns = Vec::new();
    let count = parts.read_u16()?;
    if count > MAX_COLUMNS {
        return Err(parts.corrupt_error("has too many columns"));
    }
    for _ in 0..count {
        columns.push(Column {
            key: parts.read_u8()? & 1 == 1,
            name: parts.read_text()?,
            type_id: parts.read_u32()?,
            modifier: parts.read_u32()?.cast_signed(),
        });
    }
    Ok(Relation { id, namespace, name, replica_identity, columns })
}

/// Reads the fields of one message in order.
struct MessageReader {
    tag: u8,
    /// Bytes of the whole message.
    length: usize,
    rest: Bytes,
}

impl MessageReader {
    fn new(payload: Bytes) -> Result<Self> {
        let length = payload.len();
        let mut parts = Self { tag: 0, length, rest: payload };
        parts.tag = parts.read_u8()?;
        Ok(parts)
    }

    fn corrupt_error(&self, what: &str) -> Error {
        let Self { tag, length, rest } = self;
        Error::corrupt(format!(
            "read the log: a message with tag {tag:#04x} and {length} bytes {what}, at offset {}",
            length - rest.len()
        ))
    }

    fn truncated_error(&self) -> Error {
        self.corrupt_error("is cut short")
    }

    fn read_u8(&mut self) -> Result<u8> {
        self.rest.try_get_u8().map_err(|_| self.truncated_error())
    }

    fn read_u16(&mut self) -> Result<u16> {
        self.rest.try_get_u16().map_err(|_| self.truncated_error())
    }

    fn read_u32(&mut self) -> Result<u32> {
        self.rest.try_get_u32().map_err(|_| self.truncated_error())
    }

    fn read_i64(&mut self) -> Result<i64> {
        self.rest.try_get_i64().map_err(|_| self.truncated_error())
    }

    fn read_lsn(&mut self) -> Result<Lsn> {
        self.rest.try_get_u64().map(Lsn).map_err(|_| self.truncated_error())
    }

    /// Reads a text up to its zero byte. The session's encoding is UTF-8.
    fn read_text(&mut self) -> Result<String> {
        let end =
            self.rest.iter().position(|byte| *byte == 0).ok_or_else(|| self.truncated_error())?;
        let text = std::str::from_utf8(&self.rest[..end]);
        let text = text.map_err(|_| self.corrupt_error("has a name that is not UTF-8"))?.to_owned();
        self.rest.advance(end + 1);
        Ok(text)
    }

    fn read_bytes(&mut self, length: u32) -> Result<Bytes> {
        match usize::try_from(length) {
            Ok(length) if length <= self.rest.len() => Ok(self.rest.split_to(length)),
            _ => Err(self.truncated_error()),
        }
    }

    fn read_tuple(&mut self) -> Result<Tuple> {
        let (count, length) = Tuple::measure(&self.rest).map_err(|at| {
            self.rest.advance(at);
            self.corrupt_error("has a row that is cut short or of an unknown kind")
        })?;
        Ok(Tuple::new(count, self.rest.split_to(length)))
    }
}

#[cfg(test)]
mod tests;
