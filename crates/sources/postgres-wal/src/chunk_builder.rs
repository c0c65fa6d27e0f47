//! Groups replication messages into chunks of events, transaction by transaction.
//!
//! What lives here: which transaction is open, the number of each of its events, and where the
//! stream stands. What does not: the connection, and who reads (`hub.rs`).
//! Invariant: a chunk's end covers no event that is not in it or in an earlier chunk; an event's
//! place is the same whenever the server sends it again.

use std::collections::HashMap;

use bytes::Bytes;
use postrider_core::{Entry, Error, Event, Result, Timestamp};
use postrider_postgres_replication::pgoutput::{self, Message, Relation};
use postrider_postgres_replication::{Lsn, Tuple};
use postrider_postgres_session::Decoder;
use postrider_postgres_session::log::WalPosition;

use crate::adopted::AdoptedTable;
use crate::emitted;
use crate::events::{self, Layout};
use crate::id_watch::IdWatch;

/// One event of the stream.
pub(crate) struct StreamEvent {
    pub(crate) lsn: Lsn,
    pub(crate) ordinal: u32,
    pub(crate) xid: Option<u64>,
    pub(crate) seq: i64,
    pub(crate) entry: Entry,
}

/// A piece of the stream: its events, and the position where it ends.
pub(crate) struct Chunk {
    pub(crate) events: Vec<StreamEvent>,
    pub(crate) end: (Lsn, u32),
    pub(crate) bytes: usize,
}

/// What an event takes in the buffer besides its payload and texts: event, entry and positions by
/// their sizes; a chunk takes as much. An estimate in bytes.
const EVENT_BYTES: usize = 512;

/// Selects which changes or messages of the stream are events.
pub(crate) enum EventFilter {
    /// The rows of a table that `init` made.
    Own { schema: String, outbox: String },
    /// The rows of one of the application's.
    Adopted(Box<AdoptedTable>),
    /// The messages of this prefix.
    Messages(String),
}

impl EventFilter {
    /// Whether messages of this prefix are.
    fn has(&self, prefix: &str) -> bool {
        matches!(self, Self::Messages(expected) if expected == prefix)
    }

    /// How the rows of a table are read, if they are wanted.
    fn find_layout(&self, relation: &Relation) -> Result<Option<Layout>> {
        match self {
            Self::Own { schema, outbox }
                if relation.namespace == *schema && relation.name == *outbox =>
            {
                Layout::for_outbox(relation).map(Some)
            }
            // By its number, which no change of its name changes.
            Self::Adopted(adopted) if relation.id == adopted.oid => {
                let mapped = adopted.resolve_mapping(&relation.columns)?;
                Ok(Some(Layout::Adopted(Box::new(mapped))))
            }
            Self::Own { .. } | Self::Adopted(_) | Self::Messages(_) => Ok(None),
        }
    }
}

/// Builds chunks from the messages of one connection.
pub(crate) struct ChunkBuilder {
    filter: EventFilter,
    system: u64,
    timeline: u32,
    /// By the server's number; none for a table that is not the outbox.
    layouts: HashMap<u32, Option<Layout>>,
    decoder: Decoder,
    /// Where the open transaction's commit record begins, and its events so far.
    transaction: Option<(Lsn, u32)>,
    /// When it was committed.
    committed_at: Timestamp,
    events: Vec<StreamEvent>,
    bytes: usize,
    end: (Lsn, u32),
    /// Messages of a kind that this program does not know.
    pub(crate) unknown_messages: u64,
    /// The outbox's id and the limits of its columns, if it was just described. That happens
    /// before its first row and after each change of the publication.
    pub(crate) new_limits: Option<(u32, Vec<usize>)>,
    /// Whether the stream ended at a row that the server or this program cannot decode.
    pub(crate) is_undecodable: bool,
    /// Only for a table whose ids come from a sequence.
    pub(crate) ids: Option<IdWatch>,
}

/// Most tables whose layout is remembered; all are described again when there are more.
const MAX_LAYOUTS: usize = 4_096;

impl ChunkBuilder {
    pub(crate) fn new(filter: EventFilter, system: u64, timeline: u32, start: Lsn) -> Self {
        let is_from_version_12 =
            matches!(&filter, EventFilter::Adopted(table) if table.is_from_version_12);
        let ids = match &filter {
            EventFilter::Adopted(table) => table.id_state.clone().map(IdWatch::new),
            EventFilter::Own { .. } | EventFilter::Messages(_) => None,
        };
        Self {
            filter,
            system,
            timeline,
            layouts: HashMap::new(),
            decoder: Decoder::new(is_from_version_12),
            transaction: None,
            committed_at: Timestamp::default(),
            events: Vec::new(),
            bytes: 0,
            end: (start, 0),
            unknown_messages: 0,
            new_limits: None,
            is_undecodable: false,
            ids,
        }
    }

    /// Takes the next message.
    ///
    /// # Errors
    /// `Corrupt` for bytes that are no message, or come at the wrong place; `Permanent` for a table
    /// that can't be read.
    pub(crate) fn handle_message(&mut self, payload: Bytes) -> Result<()> {
        match pgoutput::decode(payload, false)? {
            Message::Begin { commit, at, .. } => {
                if self.transaction.is_some() {
                    return Err(Error::corrupt(
                        "the log has a transaction that begins inside another one",
                    ));
                }
                self.transaction = Some((commit, 0));
                self.committed_at = events::to_timestamp(at);
            }
            Message::Commit { end, .. } => {
                self.transaction = None;
                self.end = (end, 0);
            }
            Message::Relation { relation, .. } => self.describe(&relation)?,
            Message::Insert { relation, new, .. } => self.insert(relation, &new)?,
            Message::Logical { lsn, prefix, content, oversize, .. } if self.filter.has(&prefix) => {
                self.handle_logical_message(lsn, &content, oversize)?;
            }
            Message::Unknown(tag) | Message::TwoPhase(tag) => self.skip(tag),
            // Some servers send it in protocol 1 too, for a transaction that they never sent.
            Message::StreamAbort { .. } => self.skip(b'A'),
            Message::StreamStart { .. } => self.skip(b'S'),
            Message::StreamStop => self.skip(b'E'),
            Message::StreamCommit { .. } => self.skip(b'c'),
            _ => {}
        }
        Ok(())
    }

    /// Counts a message that protocol 1 does not have, and logs the first one.
    fn skip(&mut self, tag: u8) {
        self.unknown_messages += 1;
        if self.unknown_messages == 1 {
            tracing::warn!(
                event = "wal_message_skipped",
                tag,
                "skipped a replication message of an unknown kind"
            );
        }
    }

    fn describe(&mut self, relation: &Relation) -> Result<()> {
        let layout =
            self.filter.find_layout(relation).inspect_err(|_| self.is_undecodable = true)?;
        if let Some(layout) = &layout {
            let limits = (0..relation.columns.len()).map(|index| layout.column_limit(index));
            self.new_limits = Some((relation.id, limits.collect()));
        }
        if self.layouts.len() >= MAX_LAYOUTS {
            self.layouts.retain(|_, layout| layout.is_some());
        }
        if self.layouts.len() >= MAX_LAYOUTS {
            return Err(Error::corrupt(
                "the outbox's table was recreated too many times in the unread part of the log",
            ));
        }
        self.layouts.insert(relation.id, layout);
        Ok(())
    }

    fn insert(&mut self, relation: u32, tuple: &Tuple) -> Result<()> {
        let Some(Some(layout)) = self.layouts.get(&relation) else { return Ok(()) };
        let Some((lsn, ordinal)) = &mut self.transaction else {
            return Err(Error::corrupt("the log has a row outside any transaction"));
        };
        *ordinal = next_ordinal(*ordinal)?;
        let lsn = *lsn;
        let ordinal = *ordinal;
        let Self { system, timeline, .. } = *self;
        let position = WalPosition { system, timeline, lsn, ordinal }.encode()?;
        let at = self.committed_at;
        let found = events::read(&mut self.decoder, layout, tuple, position, at)?;
        if let Some((ids, id)) = self.ids.as_mut().zip(found.id_number) {
            ids.record(id, at);
        }
        self.add(StreamEvent { lsn, ordinal, xid: found.xid, seq: found.seq, entry: found.entry });
        Ok(())
    }

    /// A message of a transaction counts as its rows would; one of none stands for itself.
    fn handle_logical_message(
        &mut self,
        record_end: Lsn,
        content: &Bytes,
        oversize: Option<u32>,
    ) -> Result<()> {
        let (lsn, ordinal) = match &mut self.transaction {
            Some((lsn, ordinal)) => {
                *ordinal = next_ordinal(*ordinal)?;
                (*lsn, *ordinal)
            }
            // `own` is the end of its record. A commit can begin there, and that transaction's
            // first event must have a later position.
            None => (Lsn(record_end.0.saturating_sub(1)), 1),
        };
        let Self { system, timeline, .. } = *self;
        let position = WalPosition { system, timeline, lsn, ordinal }.encode()?;
        let entry = emitted::read(&mut self.decoder, content, oversize, position);
        self.add(StreamEvent { lsn, ordinal, xid: None, seq: 0, entry });
        Ok(())
    }

    fn add(&mut self, event: StreamEvent) {
        let texts = event.entry.cost_bytes().saturating_sub(Event::OVERHEAD_BYTES);
        self.bytes += EVENT_BYTES + texts;
        self.end = (event.lsn, event.ordinal);
        self.events.push(event);
    }

    /// Hears how far the server has read: nothing is open below that.
    pub(crate) fn advance_if_idle(&mut self, lsn: Lsn) {
        if self.transaction.is_none() && lsn > self.end.0 {
            self.end = (lsn, 0);
        }
    }

    /// Where the stream stands.
    pub(crate) fn end(&self) -> (Lsn, u32) {
        self.end
    }

    /// Bytes of the events that wait to be taken.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Whether the rest of the open transaction could show that these events repeat ids.
    pub(crate) fn is_awaiting_ids(&self) -> bool {
        self.ids.is_some() && self.transaction.is_some()
    }

    /// What has come since the last call.
    pub(crate) fn take(&mut self) -> Chunk {
        let events = std::mem::take(&mut self.events);
        let bytes = EVENT_BYTES + std::mem::take(&mut self.bytes);
        Chunk { events, end: self.end, bytes }
    }
}

fn next_ordinal(ordinal: u32) -> Result<u32> {
    let next = ordinal.checked_add(1);
    next.ok_or_else(|| Error::corrupt("a transaction has more rows than PostgreSQL allows"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_later_protocols_are_counted() {
        let mut builder = ChunkBuilder::new(EventFilter::Messages("p".to_owned()), 7, 1, Lsn(8));
        for message in [&b"A\0\0\0\x01\0\0\0\x02"[..], b"E", b"P", b"?"] {
            builder.handle_message(Bytes::from_static(message)).unwrap();
        }
        assert_eq!((builder.unknown_messages, builder.end()), (4, (Lsn(8), 0)));
    }
}
