//! Groups replication messages into pieces of the stream (`Chunk`), which all readers share.
//!
//! Invariant: every event up to a chunk's end is in that chunk or in an earlier one. An event gets
//! the same position whenever the server sends it again.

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

/// The estimated memory that an event takes besides its payload and texts. The same amount is added
/// once for each `Chunk`.
const EVENT_BYTES: usize = 512;

/// Selects which changes or messages of the stream are events.
pub(crate) enum EventFilter {
    /// The rows of an outbox table that `init` created.
    Own { schema: String, outbox: String },
    /// The rows of an adopted table.
    Adopted(Box<AdoptedTable>),
    /// The logical decoding messages with this prefix.
    Messages(String),
}

impl EventFilter {
    /// Returns whether logical decoding messages with this prefix are events.
    fn has(&self, prefix: &str) -> bool {
        matches!(self, Self::Messages(expected) if expected == prefix)
    }

    /// Returns the layout of a table's rows, or `None` if its rows are not events.
    fn find_layout(&self, relation: &Relation) -> Result<Option<Layout>> {
        match self {
            Self::Own { schema, outbox }
                if relation.namespace == *schema && relation.name == *outbox =>
            {
                Layout::for_outbox(relation).map(Some)
            }
            // An adopted table is matched by its `oid`, which survives a rename.
            Self::Adopted(adopted) if relation.id == adopted.oid => {
                let mapped = adopted.resolve_mapping(&relation.columns)?;
                Ok(Some(Layout::Adopted(Box::new(mapped))))
            }
            Self::Own { .. } | Self::Adopted(_) | Self::Messages(_) => Ok(None),
        }
    }
}

/// Decodes the messages of one replication connection into events, and groups them into `Chunk`
/// values for the readers.
pub(crate) struct ChunkBuilder {
    filter: EventFilter,
    system: u64,
    timeline: u32,
    /// The column layout of each table that a Relation message has described, by the table's `oid`;
    /// `None` for a table that is not the outbox.
    layouts: HashMap<u32, Option<Layout>>,
    decoder: Decoder,
    /// The commit LSN of the transaction that is being received, and the number of its events so
    /// far.
    transaction: Option<(Lsn, u32)>,
    /// The commit time of the transaction that is being received.
    committed_at: Timestamp,
    events: Vec<StreamEvent>,
    bytes: usize,
    end: (Lsn, u32),
    /// The number of skipped messages of an unknown kind.
    pub(crate) unknown_messages: u64,
    /// The outbox's `oid` and the size limit of each column, if the server has just described the
    /// table. It does so before the table's first row, and after each change of the publication.
    pub(crate) new_limits: Option<(u32, Vec<usize>)>,
    /// Whether the stream ended at a row that the server or this program cannot decode.
    pub(crate) is_undecodable: bool,
    /// Notices a repeated event id. Set only for an adopted table whose event ids come from a
    /// sequence.
    pub(crate) ids: Option<IdWatch>,
}

/// The most tables whose column layouts are remembered. At this limit, all tables but the outbox
/// are forgotten.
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

    /// Handles the next `pgoutput` message.
    ///
    /// # Errors
    /// `Corrupt` for a malformed or misplaced message; `Permanent` for a table that can't be read.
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
            // Some servers send this abort in protocol 1 too, for a transaction that they never
            // sent.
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

    /// Adds a logical decoding message as an event. Inside a transaction it is numbered like a row.
    /// Outside of one, its position comes from its own WAL record.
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
            // A commit record can begin at `record_end`, and that transaction's first event must
            // have a later position than this message.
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

    /// Moves the end of the next `Chunk` to the LSN of a keepalive, unless a transaction is being
    /// received.
    pub(crate) fn advance_if_idle(&mut self, lsn: Lsn) {
        if self.transaction.is_none() && lsn > self.end.0 {
            self.end = (lsn, 0);
        }
    }

    /// Returns the LSN and ordinal up to which the stream has been handled.
    pub(crate) fn end(&self) -> (Lsn, u32) {
        self.end
    }

    /// Returns the estimated size of the events that were not taken yet.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns whether a transaction is partly received, and its event ids come from a sequence.
    /// Its remaining rows could then still repeat an id.
    pub(crate) fn is_awaiting_ids(&self) -> bool {
        self.ids.is_some() && self.transaction.is_some()
    }

    /// Returns the events that were decoded since the last call, with the position where they end.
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
