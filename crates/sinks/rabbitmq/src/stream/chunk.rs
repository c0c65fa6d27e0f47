//! Parses the headers in a chunk, the unit in which the server stores and delivers messages.
//!
//! Invariant: a chunk may have 4 GiB, so nothing here needs more of it at once than one header.

use uuid::Uuid;

use super::wire::{CHUNK_HEADER_BYTES, Input};

/// The size of an entry's header for a single message, and for a sub-entry batch.
const MESSAGE_HEADER_BYTES: usize = 4;
const SUB_BATCH_HEADER_BYTES: usize = 1 + 2 + 4 + 4;
/// The upper four bits of a chunk's first byte.
const MAGIC: u8 = 0x5;
/// The type of a chunk that holds messages. Other types hold the server's own data.
const USER_CHUNK: u8 = 0;

/// The header of a chunk: a group of messages that were stored together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ChunkHeader {
    /// The offset after the chunk's last message.
    pub(crate) end_offset: u64,
    /// How many messages and sub-entry batches follow the header. It is 0 for a chunk of the
    /// server's own data.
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
    /// The offset after the chunk's last message.
    pub(crate) end_offset: u64,
    /// The ids of the chunk's messages, at most 65,535. Messages in a sub-entry batch, which may be
    /// compressed, are left out: this sink writes no such batches.
    pub(crate) ids: Vec<Uuid>,
}

/// One item in a RabbitMQ chunk, which the stream protocol calls an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// A single message, with its size in bytes.
    Message(usize),
    /// A sub-entry batch of several messages, with its size in bytes.
    SubBatch(usize),
}

impl Entry {
    /// The size of the longer of the two kinds of header.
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

    /// Builds a chunk whose first message has the offset 7.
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
