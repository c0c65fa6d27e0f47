//! Reads events and dead letters from the rows of a SQL store.
//!
//! Invariant: an invalid event becomes `Malformed` with its bytes unchanged; it never stops a feed.
//! A row over the size limit becomes `Malformed` with its first bytes, so no sink gets it
//! truncated.

use std::str::FromStr;

use bytes::Bytes;
use uuid::Uuid;

use super::headers::{HeaderValues, decode_headers};
use super::numbers::to_timestamp;
use crate::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES, OVERSIZE_HEAD_BYTES};
use crate::{
    ContentType, DeadLetter, DeadLetterHead, DeadLetterId, Entry, Error, Event, EventId, EventType,
    Key, LaterEvent, Malformed, NewEvent, Position, Record, Result, Timestamp, Topic,
};

/// The cells of one row. Each method reads the column with index `at`, returns `None` for NULL, and
/// fails for a value of another type. `name` is the column's name, which the error shows.
pub trait Cells {
    /// Reads a text.
    fn text(&self, at: usize, name: &'static str) -> Result<Option<&str>>;
    /// Reads bytes.
    fn bytes(&self, at: usize, name: &'static str) -> Result<Option<&[u8]>>;
    /// Reads an integer.
    fn number(&self, at: usize, name: &'static str) -> Result<Option<i64>>;
    /// Reads a UUID.
    fn uuid(&self, at: usize, name: &'static str) -> Result<Option<Uuid>>;
}

/// An event's columns, unchecked, in the order in which every query selects them. Only `headers`
/// may be missing in a valid event.
#[derive(Default)]
pub struct EventColumns<'a> {
    /// The event's id.
    pub id: Option<Uuid>,
    /// The event's key.
    pub key: Option<&'a str>,
    /// The event's topic.
    pub topic: Option<&'a str>,
    /// The event's type.
    pub event_type: Option<&'a str>,
    /// The payload's media type.
    pub content_type: Option<&'a str>,
    /// The headers as a JSON object.
    pub headers: Option<&'a str>,
    /// The payload.
    pub payload: Option<&'a [u8]>,
}

impl<'a> EventColumns<'a> {
    fn read(row: &'a impl Cells, first: usize, payload: &'a [u8]) -> Result<Self> {
        Ok(Self {
            key: row.text(first + 1, "key")?,
            id: row.uuid(first, "id")?,
            topic: row.text(first + 2, "topic")?,
            event_type: row.text(first + 3, "type")?,
            content_type: row.text(first + 4, "content_type")?,
            headers: row.text(first + 5, "headers")?,
            payload: Some(payload),
        })
    }

    /// Returns the malformed entry for a row or message of `length` bytes whose payload or headers
    /// are over the size limit.
    ///
    /// Only `id`, `key` and the first [`OVERSIZE_HEAD_BYTES`] of `payload` are used, and each may
    /// be missing. The relay parks the entry and never delivers it, not even after a requeue.
    pub fn to_oversize(&self, length: u64, position: Position, appended_at: Timestamp) -> Entry {
        let payload = self.payload.unwrap_or_default();
        let head = payload.get(..OVERSIZE_HEAD_BYTES).unwrap_or(payload);
        let event = self.id.map_or_else(|| "the event".to_owned(), |id| format!("event {id}"));
        let reason = format!(
            "{event} has {length} bytes and is over the limit ({MAX_PAYLOAD_BYTES} for the \
             payload, {MAX_HEADERS_JSON_BYTES} for the headers); the dead letter keeps only \
             its first {} bytes",
            head.len()
        );
        let remedy = "store the content elsewhere and send a reference";
        let reason = crate::codes::LETTERS_OVERSIZE.notice(reason).with_remedy(remedy).to_reason();
        Self { payload: Some(head), ..*self }.to_malformed(position, appended_at, reason)
    }

    fn to_malformed(&self, position: Position, appended_at: Timestamp, reason: String) -> Entry {
        let key = self.key.and_then(|key| Key::new(key).ok());
        let raw = Bytes::copy_from_slice(self.payload.unwrap_or_default());
        Entry::Malformed(Malformed { position, appended_at, key, reason, raw })
    }
}

/// Decodes rows into events and dead letters. Events from one decoder share the memory of equal
/// topics, types and content types.
#[derive(Debug, Default)]
pub struct RowDecoder {
    header_values: HeaderValues,
    topics: Vec<Topic>,
    types: Vec<EventType>,
    content_types: Vec<ContentType>,
}

impl RowDecoder {
    /// Creates a decoder that accepts the JSON values of `header_values` in the column of headers.
    pub fn new(header_values: HeaderValues) -> Self {
        Self { header_values, ..Self::default() }
    }

    /// Returns the event in the columns, or a malformed entry that says what is wrong with them.
    pub fn decode(
        &mut self,
        columns: &EventColumns<'_>,
        position: Position,
        appended_at: Timestamp,
    ) -> Entry {
        self.decode_with(columns, Bytes::copy_from_slice, position, appended_at)
    }

    /// Decodes like [`decode`](Self::decode), with `payload` in place of `columns.payload`. The
    /// event shares the payload's memory instead of copying it.
    pub fn decode_shared(
        &mut self,
        columns: &EventColumns<'_>,
        payload: &Bytes,
        position: Position,
        appended_at: Timestamp,
    ) -> Entry {
        let columns = EventColumns { payload: Some(payload), ..*columns };
        self.decode_with(&columns, |_| payload.clone(), position, appended_at)
    }

    fn decode_with(
        &mut self,
        columns: &EventColumns<'_>,
        own_payload: impl FnOnce(&[u8]) -> Bytes,
        position: Position,
        appended_at: Timestamp,
    ) -> Entry {
        if let Some(payload) = columns.payload.filter(|bytes| bytes.len() > MAX_PAYLOAD_BYTES) {
            return columns.to_oversize(payload.len() as u64, position, appended_at);
        }
        match self.build_event(columns, columns.payload.map(own_payload)) {
            Ok(event) => Entry::Record(Record { position, appended_at, event }),
            Err(error) => columns.to_malformed(position, appended_at, error.chain()),
        }
    }

    /// Decodes the [`EventColumns`] that start at index `first`.
    ///
    /// # Errors
    /// Fails only if the payload can't be read. Any other unreadable cell gives a malformed entry.
    pub fn read_entry(
        &mut self,
        row: &impl Cells,
        first: usize,
        position: Position,
        appended_at: Timestamp,
    ) -> Result<Entry> {
        let payload = require("payload", row.bytes(first + 6, "payload")?)?;
        Ok(match EventColumns::read(row, first, payload) {
            Ok(columns) => self.decode(&columns, position, appended_at),
            Err(error) => {
                let key = row.text(first + 1, "key").ok().flatten();
                let rest = EventColumns { key, payload: Some(payload), ..EventColumns::default() };
                rest.to_malformed(position, appended_at, error.chain())
            }
        })
    }

    /// Decodes the [`EventColumns`] that start at index `first`, followed by a column `oversize`.
    ///
    /// `oversize` is NULL for a complete row. For a row over the size limit it is the length in
    /// bytes, and the query selects only the payload's first bytes: see
    /// [`EventColumns::to_oversize`].
    ///
    /// # Errors
    /// Fails only if the payload or `oversize` can't be read.
    pub fn read_bounded_entry(
        &mut self,
        row: &impl Cells,
        first: usize,
        position: Position,
        appended_at: Timestamp,
    ) -> Result<Entry> {
        let Some(length) = row.number(first + 7, "oversize")? else {
            return self.read_entry(row, first, position, appended_at);
        };
        let columns = EventColumns {
            id: row.uuid(first, "id").ok().flatten(),
            key: row.text(first + 1, "key").ok().flatten(),
            payload: row.bytes(first + 6, "payload")?,
            ..EventColumns::default()
        };
        Ok(columns.to_oversize(length.unsigned_abs(), position, appended_at))
    }

    /// Reads a dead letter from `number, consumer, partition, position, state, reason, attempts,
    /// parked_ms, updated_ms, appended_ms, malformed`, followed by the [`EventColumns`].
    ///
    /// # Errors
    /// Fails if one of the dead letter's own columns is missing or invalid.
    pub fn read_dead_letter(&mut self, row: &impl Cells) -> Result<DeadLetter> {
        const EVENT_AT: usize = 11;
        let text = |at, name| require(name, row.text(at, name)?);
        let bytes = |at, name| require(name, row.bytes(at, name)?);
        let number =
            |at, name| require(name, row.number(at, name)?).map(|n| n.max(0).unsigned_abs());
        let position = Position::from_bytes(bytes(3, "position")?)?;
        let appended_at = Timestamp::from_millis(number(9, "appended_ms")?);
        let entry = match row.text(10, "malformed")? {
            None => self.read_entry(row, EVENT_AT, position, appended_at)?,
            Some(reason) => Entry::Malformed(Malformed {
                position,
                appended_at,
                key: row.text(EVENT_AT + 1, "key")?.map(Key::new).transpose()?,
                reason: reason.to_owned(),
                raw: Bytes::copy_from_slice(bytes(EVENT_AT + 6, "payload")?),
            }),
        };
        Ok(DeadLetter {
            id: DeadLetterId::new(number(0, "number")?),
            consumer: text(1, "consumer")?.parse()?,
            partition: text(2, "partition")?.parse()?,
            entry,
            state: text(4, "state")?.parse()?,
            reason: text(5, "reason")?.to_owned(),
            attempts: u32::try_from(number(6, "attempts")?).unwrap_or(u32::MAX),
            parked_at: Timestamp::from_millis(number(7, "parked_ms")?),
            updated_at: Timestamp::from_millis(number(8, "updated_ms")?),
        })
    }

    /// Reads a [`DeadLetterHead`] from the columns `number, consumer, state, reason, attempts,
    /// parked_ms, updated_ms, id, key, type`.
    ///
    /// # Errors
    /// Fails if one of the dead letter's own columns is missing or invalid.
    pub fn read_head(&mut self, row: &impl Cells) -> Result<DeadLetterHead> {
        let text = |at, name| require(name, row.text(at, name)?);
        let number =
            |at, name| require(name, row.number(at, name)?).map(|n| n.max(0).unsigned_abs());
        Ok(DeadLetterHead {
            id: DeadLetterId::new(number(0, "number")?),
            consumer: text(1, "consumer")?.parse()?,
            state: text(2, "state")?.parse()?,
            reason: text(3, "reason")?.to_owned(),
            attempts: u32::try_from(number(4, "attempts")?).unwrap_or(u32::MAX),
            parked_at: Timestamp::from_millis(number(5, "parked_ms")?),
            updated_at: Timestamp::from_millis(number(6, "updated_ms")?),
            event_id: row.uuid(7, "id").ok().flatten().map(EventId::from_uuid),
            key: text(8, "key").and_then(str::parse).ok(),
            event_type: text(9, "type").and_then(|name| intern(&mut self.types, name)).ok(),
        })
    }

    /// Reads a delayed event from the columns `not_before_ms, key, topic, type`.
    ///
    /// # Errors
    /// Fails if a column is missing or invalid.
    pub fn read_later(&mut self, row: &impl Cells) -> Result<LaterEvent> {
        let text = |at, name| require(name, row.text(at, name)?);
        Ok(LaterEvent {
            not_before: to_timestamp(require("not_before", row.number(0, "not_before")?)?),
            key: text(1, "key")?.parse()?,
            topic: intern(&mut self.topics, text(2, "topic")?)?,
            event_type: intern(&mut self.types, text(3, "type")?)?,
        })
    }

    /// Reads a row of `LaterEvents::list_later`: the id, and the due time in milliseconds.
    pub fn read_due_time(row: &impl Cells) -> Result<(EventId, Timestamp)> {
        let id = EventId::from_uuid(require("id", row.uuid(0, "id")?)?);
        Ok((id, to_timestamp(require("not_before", row.number(1, "not_before")?)?)))
    }

    fn build_event(&mut self, columns: &EventColumns<'_>, payload: Option<Bytes>) -> Result<Event> {
        let key = Key::new(require("key", columns.key)?)?;
        let payload = require("payload", payload)?;
        let id = columns.id.ok_or_else(|| Error::corrupt("id is missing or is not a UUID"))?;
        let id = EventId::from_uuid(id);
        let topic = intern(&mut self.topics, require("topic", columns.topic)?)?;
        let event_type = intern(&mut self.types, require("type", columns.event_type)?)?;
        let content_type = require("content_type", columns.content_type)?;
        let content_type = intern(&mut self.content_types, content_type)?;
        let mut builder = NewEvent::builder(key, topic, event_type).payload(content_type, payload);
        if let Some(headers) = columns.headers {
            let headers = decode_headers(headers, self.header_values)
                .map_err(|error| Error::corrupt("headers").with_source(error))?;
            builder = builder.headers(headers);
        }
        Ok(builder.build()?.identified(|| id))
    }
}

fn require<T>(name: &str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| Error::corrupt(format!("{name} is missing")))
}

/// The length of a decoder's lists of recent topics, event types and content types. A page has few
/// distinct names, so searching a short list is faster than a map.
const MAX_RECENT: usize = 8;

/// Returns the name in `recent` that has this text, so that events share its memory. Parses a new
/// name, and adds it to `recent`.
fn intern<T: Clone + AsRef<str> + FromStr<Err = Error>>(
    recent: &mut Vec<T>,
    text: &str,
) -> Result<T> {
    if let Some(name) = recent.iter().find(|name| name.as_ref() == text) {
        return Ok(name.clone());
    }
    let name: T = text.parse()?;
    if recent.len() == MAX_RECENT {
        recent.remove(0);
    }
    recent.push(name.clone());
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_over_the_limit_leaves_its_key_head_and_length() {
        let payload = vec![0; MAX_PAYLOAD_BYTES + 1];
        let columns =
            EventColumns { key: Some("k"), payload: Some(&payload), ..EventColumns::default() };
        let entry = RowDecoder::default().decode(&columns, Position::START, Timestamp::default());
        assert_eq!(entry.key().map(Key::as_str), Some("k"));
        assert_eq!(entry.payload().len(), OVERSIZE_HEAD_BYTES);
        assert!(entry.malformed_reason().is_some_and(|text| text.contains("16777217 bytes")));
    }
}
