//! Reads an event's length before its bytes, and a large payload in pieces.
//!
//! Invariant: an event with a large payload becomes an entry only when all its bytes have arrived.

use bytes::Bytes;
use postrider_core::limits::{
    MAX_HEADERS_JSON_BYTES, MAX_KEY_BYTES, MAX_NAME_BYTES, MAX_PAYLOAD_BYTES, OVERSIZE_HEAD_BYTES,
};
use postrider_core::{Entry, Error, Key, Malformed, NewEvent, Record, Result};
use tokio_postgres::Row;
use tokio_postgres::types::Type;
use uuid::Uuid;

use crate::connections::Connections;
use crate::error::failed;
use crate::statement::Param;

/// The longest payload that is read together with its row, in bytes. It equals the size of one read
/// of the relay. A longer payload is read in pieces.
const INLINE_BYTES: usize = 1 << 20;
/// The bytes in one piece of a large payload, which arrives as one row for each piece. The driver's
/// buffer grows to the longest row and stays that large.
const PIECE_BYTES: usize = 256 << 10;

/// Returns a row if Postrider created the outbox, and none for an adopted table's view. Takes no
/// locks.
const FIND_OWN_TABLE: &str = "SELECT 1 FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = $1 AND c.relname = $2 AND c.relkind = 'p'";

/// Returns the select list that [`Decoder::read`](crate::row::Decoder::read) takes, over a row `e`
/// whose `headers` are text and whose `payload` is `bytea`. `octet_length` does not read a value.
///
/// # Errors
/// `Transient` when the server can't be asked.
pub async fn select_bounded_event(
    connections: &Connections,
    schema: &str,
    outbox: &str,
) -> Result<String> {
    let params: [Param<'_>; 2] = [(&schema, Type::TEXT), (&outbox, Type::TEXT)];
    let own_table = connections.query("check the outbox", FIND_OWN_TABLE, &params).await?;
    let name = |column: &str, limit: usize| {
        if !own_table.is_empty() {
            // The column's type limits its length already.
            return column.to_owned();
        }
        // An overlong name is cut to one character over its limit, so its event is still refused.
        let max_bytes = 2 * limit;
        format!(
            "CASE WHEN octet_length({column}) > {max_bytes} THEN left({column}, {limit} + 1)
            ELSE {column} END"
        )
    };
    let key = name("e.key", MAX_KEY_BYTES);
    let names = ["e.topic", "e.type", "e.content_type"].map(|column| name(column, MAX_NAME_BYTES));
    Ok(format!(
        "e.id, {key}, {},
        CASE WHEN octet_length(e.headers) <= {MAX_HEADERS_JSON_BYTES} THEN e.headers END,
        CASE WHEN octet_length(e.payload) <= {INLINE_BYTES} THEN e.payload
            ELSE substr(e.payload, 1, {OVERSIZE_HEAD_BYTES}) END,
        octet_length(e.headers),
        CASE WHEN octet_length(e.payload) > {INLINE_BYTES} THEN octet_length(e.payload) END",
        names.join(", ")
    ))
}

/// Returns a lateral subquery `p (start, bytes)` with the pieces of `e.payload`. It has rows only
/// for a [`LargeEvent`]. `|| ''` makes the server decompress the value once, not for each piece.
pub fn select_pieces() -> String {
    format!(
        "LATERAL (SELECT s.start, substr(s.whole, s.start + 1, {PIECE_BYTES})
            FROM (SELECT w.whole, generate_series(0, octet_length(w.whole) - 1, {PIECE_BYTES})
                FROM (SELECT e.payload || ''::bytea OFFSET 0) AS w (whole)) AS s (whole, start)
            WHERE octet_length(e.payload) BETWEEN {INLINE_BYTES} + 1 AND {MAX_PAYLOAD_BYTES}
                AND coalesce(octet_length(e.headers), 0) <= {MAX_HEADERS_JSON_BYTES}
            OFFSET 0) AS p (start, bytes)"
    )
}

/// Returns an empty buffer for a payload of `length` bytes.
///
/// glibc keeps freed blocks of up to 32 MiB, several for each thread. A large payload therefore
/// gets a block above that size. Pages that are never written cost no memory.
pub fn allocate_payload(length: usize) -> Vec<u8> {
    const LARGE_BYTES: usize = 4 << 20;
    const ALWAYS_RETURNED_BYTES: usize = 33 << 20;
    Vec::with_capacity(if length > LARGE_BYTES { ALWAYS_RETURNED_BYTES } else { length })
}

/// The event in a row of [`select_bounded_event`].
pub enum RowEvent {
    /// An entry that arrived whole.
    Complete(Entry),
    /// An event whose payload must be read in pieces.
    Large(Box<LargeEvent>),
}

impl RowEvent {
    /// Returns the event's key, if it is readable.
    pub fn key(&self) -> Option<&Key> {
        self.entry_so_far().key()
    }

    /// Returns the memory that the event takes so far, in bytes, as the relay's memory budget
    /// counts it.
    pub fn cost_bytes(&self) -> usize {
        self.entry_so_far().cost_bytes()
    }

    fn entry_so_far(&self) -> &Entry {
        match self {
            Self::Complete(entry) => entry,
            Self::Large(large) => &large.without_payload,
        }
    }
}

/// An event whose payload is within the limit, but too long to come with its row.
#[derive(Clone)]
pub struct LargeEvent {
    without_payload: Entry,
    /// The event's id, if the row has one.
    pub id: Option<Uuid>,
    /// Bytes of the whole payload.
    pub length: usize,
    payload: Vec<u8>,
}

impl LargeEvent {
    pub(crate) fn new(without_payload: Entry, id: Option<Uuid>, length: usize) -> Self {
        Self { without_payload, id, length, payload: Vec::new() }
    }

    /// Adds the next piece of the payload, whose offset and bytes are the last two columns of
    /// `row`. Returns the entry after the last piece.
    ///
    /// # Errors
    /// `Corrupt` if the row does not hold the next piece.
    pub fn add_piece(&mut self, row: &Row) -> Result<Option<Entry>> {
        const ACTION: &str = "read a large payload";
        let at = row.len().saturating_sub(2);
        let start: i32 = row.try_get(at).map_err(failed(ACTION))?;
        let bytes: &[u8] = row.try_get(at + 1).map_err(failed(ACTION))?;
        let missing = self.length - self.payload.len();
        if usize::try_from(start) != Ok(self.payload.len()) || bytes.len() > missing {
            return Err(Error::corrupt(format!(
                "{ACTION}: the server returned parts that do not add up to the whole payload"
            )));
        }
        if self.payload.is_empty() {
            self.payload = allocate_payload(self.length);
        }
        self.payload.extend_from_slice(bytes);
        if bytes.len() < missing {
            return Ok(None);
        }
        let payload = Bytes::from(std::mem::take(&mut self.payload));
        Ok(Some(match self.without_payload.clone() {
            Entry::Malformed(rest) => Entry::Malformed(Malformed { raw: payload, ..rest }),
            Entry::Record(record) => {
                let rest = &record.event;
                let event = NewEvent::builder(
                    rest.key().clone(),
                    rest.topic().clone(),
                    rest.event_type().clone(),
                )
                .headers(rest.headers().clone())
                .payload(rest.content_type().clone(), payload)
                .build()?
                .identified(|| rest.id());
                Entry::Record(Record { event, ..record })
            }
        }))
    }
}
