//! A chunk of a stream, as the server delivers it: many messages at once.
//!
//! What lives here: its head, and the heads of its entries. What does not: reading it piece by
//! piece
//! (`connect.rs`), what stands in a message (`message_id.rs`).
//! Invariant: a head that is malformed is none. A chunk may have 4 GiB: nothing here wants to have
//! more of it at once than a head.

use uuid::Uuid;

use super::wire::{CHUNK_HEADER_BYTES, Input};

/// Bytes of an entry's head, of which the first says how many it is.
const MESSAGE_HEADER_BYTES: usize = 4;
const SUB_BATCH_HEADER_BYTES: usize = 1 + 2 + 4 + 4;
/// First half of the first byte.
const MAGIC: u8 = 0x5;
/// Messages of users; other chunks hold what the server keeps for itself.
const USER_CHUNK: u8 = 0;

/// The header of a chunk: a group of messages that were stored together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChunkHeader {
    /// Offset behind its last message.
    pub(crate) end_offset: u64,
    /// Messages, and packs of them, that follow.
    pub(crate) entries: u16,
}

impl ChunkHeader {
    /// Parses the header of a delivered chunk.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut input = Input(bytes.get(..CHUNK_HEADER_BYTES)?);
        if input.u8()? >> 4 != MAGIC {
            return None;
        }
        let kind = input.u8()?;
        let entries = input.u16()?;
        let records = input.u32()?;
        let _time = input.u64()?;
        let _epoch = input.u64()?;
        let first_offset = input.u64()?;
        let entries = if kind == USER_CHUNK { entries } else { 0 };
        Some(Self { end_offset: first_offset.checked_add(u64::from(records))?, entries })
    }
}

/// The end offset and the message ids of a chunk that was read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Chunk {
    /// Offset behind its last message.
    pub(crate) end_offset: u64,
    /// Ids of those that stand in it one by one: 65,535 at most. Messages that somebody packed
    /// together, and may have compressed, are not among them: this sink packs none.
    pub(crate) ids: Vec<Uuid>,
}

/// One entry: a message, or several that are packed together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A message of so many bytes.
    Message(usize),
    /// So many bytes of them.
    SubBatch(usize),
}

impl Entry {
    /// The longer of its two heads.
    pub(crate) const MAX_HEADER_BYTES: usize = SUB_BATCH_HEADER_BYTES;

    /// Returns the length of an entry's header, given its first byte.
    pub(crate) fn header_bytes(first: u8) -> usize {
        if first & 0x80 == 0 { MESSAGE_HEADER_BYTES } else { SUB_BATCH_HEADER_BYTES }
    }

    /// Parses an entry's header.
    pub(crate) fn read(header: &[u8]) -> Option<Self> {
        let length = u32::from_be_bytes(*header.last_chunk()?);
        let length = usize::try_from(length).ok()?;
        match header.len() {
            MESSAGE_HEADER_BYTES => Some(Self::Message(length)),
            SUB_BATCH_HEADER_BYTES => Some(Self::SubBatch(length)),
            _ => None,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A chunk with its head.
    pub(crate) fn chunk(kind: u8, entries: u16, records: u32, data: &[u8]) -> Vec<u8> {
        let mut chunk = vec![0x50, kind];
        chunk.extend(entries.to_be_bytes());
        chunk.extend(records.to_be_bytes());
        chunk.extend([0; 16]);
        chunk.extend(7_u64.to_be_bytes());
        chunk.extend([0; 4]);
        chunk.extend(u32::try_from(data.len()).expect("small").to_be_bytes());
        chunk.extend([0; 8]);
        chunk.extend(data);
        chunk
    }

    #[test]
    fn a_head_that_is_malformed_is_none() {
        let bytes = chunk(USER_CHUNK, 3, 5, b"");
        assert_eq!(ChunkHeader::read(&bytes), Some(ChunkHeader { end_offset: 12, entries: 3 }));
        for end in 0..bytes.len() {
            assert_eq!(ChunkHeader::read(&bytes[..end]), None, "{end}");
        }
        assert_eq!(
            ChunkHeader::read(&chunk(1, 1, 0, b"")),
            Some(ChunkHeader { end_offset: 7, entries: 0 })
        );
        assert_eq!(ChunkHeader::read(&[&[0x40], &bytes[1..]].concat()), None);
    }

    #[test]
    fn an_entry_is_a_message_or_a_pack() {
        for (header, entry) in [
            (&b"\0\0\x01\x02"[..], Entry::Message(258)),
            (b"\x80\0\x03\0\0\0\x09\0\0\0\x01", Entry::SubBatch(1)),
        ] {
            assert_eq!(Entry::header_bytes(header[0]), header.len());
            assert_eq!(Entry::read(header), Some(entry));
            assert_eq!(Entry::read(&header[1..]), None);
        }
    }
}
