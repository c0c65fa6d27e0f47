//! Reads a long `pgoutput` message piece by piece, and drops the values that are over their limit.
//!
//! Invariant: a value's declared length is checked before its bytes are kept. Of a value that is
//! too long, only the first bytes stay. It is flagged as trimmed, so that no reader can mistake
//! them for the whole value.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES, OVERSIZE_HEAD_BYTES};
use postrider_core::{Error, Result};

use crate::pgoutput::{MAX_COLUMNS, TRIMMED_FLAG};
use crate::tuple::TRIMMED_KIND;

/// How many bytes are kept from the start of a value that is over its size limit. A value up to
/// this length is always kept whole. This length is enough for the start of a payload that a dead
/// letter keeps, in the hex form of `bytea`.
pub const VALUE_HEAD_BYTES: usize = 2 + 2 * OVERSIZE_HEAD_BYTES;
/// The longest content of a logical message, in bytes: an event's payload and headers, and 64 KiB
/// for its key, topic and other names.
const MAX_CONTENT_BYTES: usize = MAX_PAYLOAD_BYTES + MAX_HEADERS_JSON_BYTES + (64 << 10);
/// The most bytes that the values over `VALUE_HEAD_BYTES` may have together in one change, in its
/// old and its new row. The payload counts twice, because the text of a `bytea` has two hex digits
/// for each byte.
const MAX_ROW_BYTES: usize = MAX_CONTENT_BYTES + MAX_PAYLOAD_BYTES;
/// Bytes before the plugin's message: a kind, two log positions and a time.
pub(crate) const DATA_HEAD_BYTES: usize = 25;

/// What `Trimmer` must know about the stream to cut the oversize values out of a long message.
#[derive(Default)]
pub(crate) struct TrimRules {
    /// Whether the stream is inside a streamed block, where each change begins with a transaction
    /// id.
    pub(crate) is_streamed: bool,
    /// A table's id, and the longest value of each of its columns in bytes.
    pub(crate) columns: Option<(u32, Vec<usize>)>,
}

/// The part of the message that comes next.
#[derive(Clone, Copy)]
enum MessagePart {
    Head,
    Prefix,
    LongPrefix,
    Content,
    OldOrNewRow,
    NewRow,
    Column { index: u16, count: u16, is_new: bool },
    End,
}

/// Reads one long message while it arrives, and keeps only the first bytes of each value that is
/// over its size limit.
pub(crate) struct Trimmer {
    output: Vec<u8>,
    /// Bytes of the message that are still to be read.
    unread: usize,
    /// Bytes to copy, and then bytes to drop, before the next part.
    copy: usize,
    skip: usize,
    next: MessagePart,
    /// What is left of [`MAX_ROW_BYTES`].
    room: usize,
    relation: u32,
    /// Where a logical message has its flags in `output`.
    flags_at: usize,
}

impl Trimmer {
    /// Creates a trimmer for a `CopyData` body of `length` bytes.
    pub(crate) fn new(length: usize) -> Self {
        Self {
            output: Vec::new(),
            unread: length,
            copy: 0,
            skip: 0,
            next: MessagePart::Head,
            room: MAX_ROW_BYTES,
            relation: 0,
            flags_at: 0,
        }
    }

    /// Makes room for the whole result at once. A growing buffer would be copied several times.
    ///
    /// A message over 4 MiB gets [`MAX_ROW_BYTES`], because glibc reliably returns a freed block to
    /// the system only above 32 MiB. Pages that are never written cost no memory.
    pub(crate) fn reserve(&mut self) {
        self.output.reserve_exact(if self.unread > 4 << 20 { MAX_ROW_BYTES } else { self.unread });
    }

    /// Consumes the message's bytes from `input`, and returns the trimmed message after the last.
    ///
    /// # Errors
    /// `Corrupt` if the message's lengths disagree, or if it is too long and of a kind that can't
    /// be trimmed.
    pub(crate) fn read(
        &mut self,
        input: &mut BytesMut,
        rules: &TrimRules,
    ) -> Result<Option<Bytes>> {
        loop {
            if self.copy.saturating_add(self.skip) > self.unread {
                return Err(corrupt_error());
            }
            if self.unread == 0 {
                return Ok(Some(std::mem::take(&mut self.output).into()));
            }
            let bytes = &input[..input.len().min(self.unread)];
            if bytes.is_empty() {
                return Ok(None);
            }
            let used = if self.copy + self.skip > 0 {
                let copied = self.copy.min(bytes.len());
                let skipped = self.skip.min(bytes.len() - copied);
                self.output.put_slice(&bytes[..copied]);
                self.copy -= copied;
                self.skip -= skipped;
                copied + skipped
            } else {
                match self.read_part(bytes, rules) {
                    Some(used) => used?,
                    None if bytes.len() == self.unread => return Err(corrupt_error()),
                    None => return Ok(None),
                }
            };
            input.advance(used);
            self.unread -= used;
        }
    }

    /// Reads the start of the message's next part, such as a column, and decides how many of its
    /// bytes to copy or to drop. Returns how many bytes it consumed, or `None` if it needs more.
    fn read_part(&mut self, bytes: &[u8], rules: &TrimRules) -> Option<Result<usize>> {
        match self.next {
            MessagePart::Head => return self.read_head(bytes, rules),
            MessagePart::Prefix => {
                match bytes.iter().take(VALUE_HEAD_BYTES + 1).position(|b| *b == 0) {
                    Some(end) => self.copy_until(end + 1, MessagePart::Content),
                    None if bytes.len() > VALUE_HEAD_BYTES => self.next = MessagePart::LongPrefix,
                    None => return None,
                }
            }
            // Of an overlong prefix only the zero byte is kept, because its beginning could equal
            // another prefix.
            MessagePart::LongPrefix => {
                let Ok(text) = std::ffi::CStr::from_bytes_until_nul(bytes) else {
                    return Some(Ok(bytes.len()));
                };
                self.next = MessagePart::Prefix;
                return Some(Ok(text.count_bytes()));
            }
            MessagePart::Content => {
                let length = read_u32(bytes, 0)?;
                self.next = MessagePart::End;
                if length as usize > MAX_CONTENT_BYTES {
                    self.output[self.flags_at] |= TRIMMED_FLAG;
                    self.trim(length);
                    return Some(Ok(4));
                }
                self.copy = 4 + length as usize;
            }
            MessagePart::OldOrNewRow | MessagePart::NewRow => {
                let [kind, count @ ..] = *bytes.first_chunk::<3>()?;
                let count = u16::from_be_bytes(count);
                if count > MAX_COLUMNS {
                    return Some(Err(corrupt_error()));
                }
                let is_new = kind == b'N' || matches!(self.next, MessagePart::NewRow);
                self.copy_until(3, MessagePart::Column { index: 0, count, is_new });
            }
            MessagePart::Column { index, count, is_new } if index == count => {
                self.next = if is_new { MessagePart::End } else { MessagePart::NewRow };
            }
            MessagePart::Column { index, count, is_new } => {
                let used = self.read_column(bytes, self.column_limit(rules, index))?;
                self.next = MessagePart::Column { index: index + 1, count, is_new };
                return Some(used);
            }
            MessagePart::End => return Some(Err(corrupt_error())),
        }
        Some(Ok(0))
    }

    fn read_head(&mut self, bytes: &[u8], rules: &TrimRules) -> Option<Result<usize>> {
        let fields_at = DATA_HEAD_BYTES + if rules.is_streamed { 5 } else { 1 };
        match bytes.get(DATA_HEAD_BYTES)? {
            b'I' | b'U' | b'D' => {
                self.relation = read_u32(bytes, fields_at)?;
                self.copy_until(fields_at + 4, MessagePart::OldOrNewRow);
            }
            b'M' => {
                self.flags_at = fields_at;
                // The nine bytes are the message's flags and its LSN.
                self.copy_until(fields_at + 9, MessagePart::Prefix);
            }
            _ if self.unread <= MAX_CONTENT_BYTES => self.copy_until(self.unread, MessagePart::End),
            _ => return Some(Err(corrupt_error())),
        }
        Some(Ok(0))
    }

    /// Decides whether the next column's value is copied whole, or cut short because it has more
    /// than `limit` bytes.
    fn read_column(&mut self, bytes: &[u8], limit: usize) -> Option<Result<usize>> {
        match bytes.first()? {
            b'n' | b'u' => self.copy = 1,
            b't' | b'b' => {
                let declared = read_u32(bytes, 1)?;
                let length = declared as usize;
                if length > limit {
                    self.output.put_u8(TRIMMED_KIND);
                    self.trim(declared);
                    return Some(Ok(5));
                }
                if length > VALUE_HEAD_BYTES {
                    self.room -= length;
                }
                self.copy = 5 + length;
            }
            _ => return Some(Err(corrupt_error())),
        }
        Some(Ok(0))
    }

    fn column_limit(&self, rules: &TrimRules, index: u16) -> usize {
        let table = rules.columns.as_ref().filter(|(relation, _)| *relation == self.relation);
        let limit = table.and_then(|(_, limits)| limits.get(usize::from(index)));
        limit.map_or(self.room, |limit| self.room.min(*limit)).max(VALUE_HEAD_BYTES)
    }

    fn copy_until(&mut self, bytes: usize, next: MessagePart) {
        self.copy = bytes;
        self.next = next;
    }

    /// Cuts an oversize value short: writes its original length in four bytes, and arranges that
    /// its first bytes are copied and the rest are dropped.
    fn trim(&mut self, length: u32) {
        let head = VALUE_HEAD_BYTES;
        self.output.put_u32(u32::try_from(4 + head).expect("a head is short"));
        self.output.put_u32(length);
        self.copy = head;
        self.skip = length as usize - head;
    }
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn corrupt_error() -> Error {
    Error::corrupt(
        "read the log: the server sent an oversized replication message that is malformed",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pgoutput::{Message, decode};
    use crate::tuple::Value;

    fn value(length: usize) -> Vec<u8> {
        let declared = u32::try_from(length).expect("fits").to_be_bytes();
        [&b"t"[..], &declared, &vec![b'x'; length]].concat()
    }

    fn trim(parts: &[&[u8]], rules: &TrimRules, piece_bytes: usize) -> Result<Message> {
        let bytes = [&[&[b'w'; DATA_HEAD_BYTES][..]], parts].concat().concat();
        let mut trimmer = Trimmer::new(bytes.len());
        let mut input = BytesMut::new();
        for piece in bytes.chunks(piece_bytes) {
            input.put_slice(piece);
            if let Some(message) = trimmer.read(&mut input, rules)? {
                return decode(message.slice(DATA_HEAD_BYTES..), rules.is_streamed);
            }
            assert!(input.len() <= VALUE_HEAD_BYTES, "the input is consumed as it arrives");
        }
        panic!("the message has no end");
    }

    #[test]
    fn only_values_over_their_limit_are_trimmed_however_the_bytes_arrive() {
        let long = value(9_000);
        let text = &long[5..];
        let trimmed = Value::Oversize { length: 9_000, head: &text[..VALUE_HEAD_BYTES] };
        for (xid, piece_bytes) in [(&b""[..], 1), (b"1234", 7), (b"", 1 << 20)] {
            let columns = Some((7, vec![8_999, 9_000, 0, 0]));
            let rules = TrimRules { is_streamed: !xid.is_empty(), columns };
            let old = [&b"\0\0\0\x07O\0\x01"[..], &long].concat();
            let parts = [b"U", xid, &old, b"N\0\x04", &long, &long, b"n", &value(1)];
            let Ok(Message::Update { new, .. }) = trim(&parts, &rules, piece_bytes) else {
                panic!("not an update");
            };
            assert!(new.values().eq([trimmed, Value::Text(text), Value::Null, Value::Text(b"x")]));
        }
    }

    #[test]
    fn the_values_of_a_row_share_one_limit() {
        let long = value(MAX_ROW_BYTES / 2 + 1);
        let parts = [&b"I\0\0\0\x07N\0\x03"[..], &long, &long, &value(1)];
        let Ok(Message::Insert { new, .. }) = trim(&parts, &TrimRules::default(), 1 << 18) else {
            panic!("not an insert");
        };
        let values: Vec<_> = new.values().collect();
        assert!(matches!(values[..], [Value::Text(_), Value::Oversize { .. }, Value::Text(b"x")]));
    }

    #[test]
    fn a_long_prefix_is_dropped_and_a_long_content_leaves_head_and_length() {
        let long = value(MAX_CONTENT_BYTES + 1);
        let parts = [&b"M\x01"[..], &[0; 8], &long[5..1 << 20], b"\0", &long[1..]];
        let message = trim(&parts, &TrimRules::default(), 1 << 18);
        let Ok(Message::Logical { prefix, content, oversize, transactional: true, .. }) = message
        else {
            panic!("not a transactional message");
        };
        assert_eq!((prefix.len(), content.len()), (0, VALUE_HEAD_BYTES));
        assert_eq!(oversize.map(|length| length as usize), Some(MAX_CONTENT_BYTES + 1));
    }

    #[test]
    fn lengths_that_disagree_are_refused() {
        for row in [&b"\0\x01t\xff\xff\xff\xffx"[..], b"\0\x01nn", b"\0\x02n", b"\xff\xffn", b"\0"]
        {
            assert!(trim(&[b"I\0\0\0\x07N", row], &TrimRules::default(), 3).is_err(), "{row:?}");
        }
    }
}
