//! Decodes a row of an adopted table in the log into an event.
//!
//! Invariant: a row gives the same event as the table's view, with the payload's bytes unchanged. A
//! row that is not a valid event becomes a malformed entry.

use std::borrow::Cow;

use bytes::Bytes;
use md5::{Digest as _, Md5};
use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES};
use postrider_core::{Entry, Position, Timestamp};
use postrider_postgres_replication::{Tuple, Value};
use postrider_postgres_session::{Columns, Decoder, allocate_payload};
use serde::ser::Serializer as _;
use uuid::Uuid;

use crate::mapping::{
    FieldSource, HeadersSource, PayloadSource, ResolvedMapping, TextFormat, TimestampSource,
};
use crate::time_zone::ZoneOffsets;

/// The length of a UUID with its hyphens. The table's view accepts no other form of a UUID.
const UUID_BYTES: usize = 36;
/// The latest time that the table's view accepts, in milliseconds since 1970.
const MAX_MILLIS: u64 = 100_000_000_000_000;

/// Turns an adopted table's rows into events. An integer id becomes a UUID by being hashed with
/// `identity`, a value that is unique to the outbox.
#[derive(Debug)]
pub(crate) struct RowMapper {
    pub(crate) resolved: ResolvedMapping,
    pub(crate) identity: String,
    /// When `init` last changed `identity`, because the table's sequence had restarted and event
    /// ids would have repeated.
    pub(crate) ids_renewed_at: Option<Timestamp>,
    /// Keeps event ids unique after a restore, which makes the sequence give numbers again. Each
    /// restore adds a pair, newest first: the last number that was restored, and a salt. A higher
    /// number is hashed with that salt (`schema/adopted/event_ids.sql`).
    pub(crate) id_epochs: Vec<(i64, String)>,
    /// Whether the table was adopted under version 12 of Postrider's schema. If the headers' column
    /// holds JSON that is not an object, the event then has no headers.
    pub(crate) is_from_version_12: bool,
    /// The time zone in which a `timestamp` without a zone is read.
    pub(crate) zone: ZoneOffsets,
}

/// A row's values as texts.
struct TextRow<'a>(Vec<Option<&'a [u8]>>);

impl<'a> TextRow<'a> {
    fn raw(&self, index: usize) -> Option<&'a [u8]> {
        self.0.get(index).copied().flatten()
    }

    fn column(&self, index: usize) -> Option<&'a str> {
        std::str::from_utf8(self.raw(index)?).ok()
    }

    fn text(&self, part: &'a FieldSource) -> Option<Cow<'a, str>> {
        match part {
            FieldSource::Constant(text) => Some(Cow::Borrowed(text)),
            FieldSource::Column { index, form } => {
                Some(format_as_text(*form, self.column(*index)?))
            }
        }
    }
}

/// Returns a value's text. An insert has no unchanged values, and this stream asked for no binary
/// values. Of an oversize value it returns the first bytes, which end up only in a dead letter: see
/// [`RowMapper::oversize_bytes`].
fn value_text(value: Value<'_>) -> Option<&[u8]> {
    match value {
        Value::Text(text) | Value::Oversize { head: text, .. } => Some(text),
        Value::Null | Value::Unchanged | Value::Binary(_) => None,
    }
}

/// Converts a value's text in the log to the text that a cast to `text` gives.
fn format_as_text(form: TextFormat, text: &str) -> Cow<'_, str> {
    match (form, text) {
        (TextFormat::Bool, "t") => Cow::Borrowed("true"),
        (TextFormat::Bool, "f") => Cow::Borrowed("false"),
        (TextFormat::Padded, _) => Cow::Borrowed(text.trim_end_matches(' ')),
        (TextFormat::Inet, _) if !text.contains('/') => {
            Cow::Owned(format!("{text}/{}", if text.contains(':') { 128 } else { 32 }))
        }
        (TextFormat::Same | TextFormat::Bool | TextFormat::Inet, _) => Cow::Borrowed(text),
    }
}

/// Decodes the hexadecimal text of a `bytea`, such as `\x00ff`.
fn decode_hex(hex: &[u8]) -> Option<Vec<u8>> {
    let digits = hex.strip_prefix(b"\\x")?;
    let (pairs, rest) = digits.as_chunks::<2>();
    let nibble = |digit: u8| char::from(digit).to_digit(16);
    let byte = |[high, low]: &[u8; 2]| u8::try_from(nibble(*high)? << 4 | nibble(*low)?).ok();
    let mut decoded = allocate_payload(pairs.len());
    for pair in pairs {
        decoded.push(byte(pair)?);
    }
    rest.is_empty().then_some(decoded)
}

/// Parses a time into milliseconds since 1970. `zone` is given for a text without an offset.
fn parse_millis(text: &str, zone: Option<&ZoneOffsets>) -> Option<u64> {
    let at: jiff::Timestamp = match zone {
        None => text.parse().ok()?,
        Some(zone) => zone.to_instant(text.parse().ok()?)?,
    };
    // A time before 1970 counts as the start of 1970.
    Some(u64::try_from(at.as_millisecond()).unwrap_or(0))
}

/// Formats header names and values as a JSON object, and keeps their order.
fn to_json_object(headers: Vec<(&String, Cow<'_, str>)>) -> String {
    let mut text = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut text);
    serializer.collect_map(headers).expect("texts always serialise");
    String::from_utf8(text).expect("JSON is UTF-8")
}

impl RowMapper {
    fn is_before_renewal(&self, committed_at: Timestamp) -> bool {
        self.ids_renewed_at.is_some_and(|at| committed_at <= at)
    }

    fn parse_id(&self, text: &str, committed_at: Timestamp) -> Option<Uuid> {
        if self.resolved.id_is_number {
            let identity = &self.identity;
            let number: Option<i64> = text.parse().ok();
            // Undelivered rows from before and after a restart of the sequence can have the same
            // number, so the older rows' ids also depend on their commit time.
            let named = if self.is_before_renewal(committed_at) {
                Md5::digest(format!("{identity}/{text}/{}", committed_at.as_millis()))
            } else if let Some((_, salt)) =
                self.id_epochs.iter().find(|(last, _)| number > Some(*last))
            {
                Md5::digest(format!("{identity}/{salt}/{text}"))
            } else {
                Md5::digest(format!("{identity}/{text}"))
            };
            return Some(Uuid::from_bytes(named.into()));
        }
        (text.len() == UUID_BYTES).then(|| Uuid::try_parse(text).ok()).flatten()
    }

    fn read_timestamp(&self, texts: &TextRow<'_>) -> Option<Timestamp> {
        let found = match self.resolved.at {
            TimestampSource::Zoned(index) => parse_millis(texts.column(index)?, None),
            TimestampSource::Local(index) => parse_millis(texts.column(index)?, Some(&self.zone)),
            TimestampSource::Millis(index) => {
                texts.column(index)?.parse().ok().filter(|ms| *ms <= MAX_MILLIS)
            }
            TimestampSource::Unknown => None,
        };
        found.map(Timestamp::from_millis)
    }

    fn read_headers<'a>(&'a self, texts: &TextRow<'a>) -> Option<Cow<'a, str>> {
        match &self.resolved.headers {
            HeadersSource::Nothing => None,
            HeadersSource::Json(part) => texts
                .text(part)
                .filter(|text| !self.is_from_version_12 || text.trim_start().starts_with('{')),
            HeadersSource::Text(part) => texts.text(part).filter(|text| !text.is_empty()),
            HeadersSource::Columns(columns) => {
                let value =
                    |(name, part): &'a (String, FieldSource)| Some((name, texts.text(part)?));
                let found: Vec<_> = columns.iter().filter_map(value).collect();
                (!found.is_empty()).then(|| Cow::Owned(to_json_object(found)))
            }
        }
    }

    /// Returns the size limit for a column's values, in bytes; the stream cuts longer values short.
    /// It is 0 if an event needs no more than the first `VALUE_HEAD_BYTES`, which are always kept,
    /// and `None` if no text of the event comes from the column.
    pub(crate) fn column_limit(&self, column: usize) -> Option<usize> {
        let ResolvedMapping { id, key, topic, event_type, content_type, .. } = &self.resolved;
        let is_column = |part: &FieldSource| match part {
            FieldSource::Column { index, .. } => *index == column,
            FieldSource::Constant(_) => false,
        };
        let payload = match &self.resolved.payload {
            // The text of a `bytea` is `\x` and two digits for each byte.
            PayloadSource::Bytes(index) => (*index == column).then_some(2 + 2 * MAX_PAYLOAD_BYTES),
            PayloadSource::Text(part) => is_column(part).then_some(MAX_PAYLOAD_BYTES),
        };
        let headers = match &self.resolved.headers {
            HeadersSource::Nothing => None,
            HeadersSource::Json(part) | HeadersSource::Text(part) => {
                is_column(part).then_some(MAX_HEADERS_JSON_BYTES)
            }
            HeadersSource::Columns(parts) => {
                parts.iter().any(|(_, part)| is_column(part)).then_some(0)
            }
        };
        let is_name = [id, key, topic, event_type].into_iter().chain(content_type).any(is_column);
        payload.or(headers).or(is_name.then_some(0))
    }

    /// Adds up the lengths of the event's oversize values. Other columns may have any size.
    fn oversize_bytes(&self, tuple: &Tuple) -> u64 {
        let length = |(index, value)| match value {
            Value::Oversize { length, .. }
                if self.resolved.payload == PayloadSource::Bytes(index) =>
            {
                u64::from(length.saturating_sub(2) / 2)
            }
            Value::Oversize { length, .. } if self.column_limit(index).is_some() => length.into(),
            _ => 0,
        };
        tuple.values().enumerate().map(length).sum()
    }

    /// Decodes one row. `committed_at` is the event's time if the row has no time.
    pub(crate) fn read(
        &self,
        decoder: &mut Decoder,
        tuple: &Tuple,
        position: Position,
        committed_at: Timestamp,
    ) -> DecodedRow {
        let texts = TextRow(tuple.values().map(value_text).collect());
        let resolved = &self.resolved;
        let part = |part| texts.text(part);
        let id = part(&resolved.id);
        let is_drawn = resolved.id_is_number && !self.is_before_renewal(committed_at);
        let id_number = if is_drawn { id.as_ref().and_then(|id| id.parse().ok()) } else { None };
        let key = part(&resolved.key);
        let topic = part(&resolved.topic);
        let event_type = part(&resolved.event_type);
        let headers = self.read_headers(&texts);
        let content_type = resolved.content_type.as_ref().and_then(part);
        // The payload is either borrowed from the row, or converted into a new buffer.
        let (in_row, converted) = match &resolved.payload {
            PayloadSource::Bytes(index) => (None, texts.raw(*index).and_then(decode_hex)),
            PayloadSource::Text(FieldSource::Column { index, form: TextFormat::Same }) => {
                (texts.raw(*index), None)
            }
            PayloadSource::Text(part) => {
                (None, texts.text(part).map(|text| text.into_owned().into_bytes()))
            }
        };
        let converted = converted.map(Bytes::from);
        let columns = Columns {
            id: id.and_then(|text| self.parse_id(&text, committed_at)),
            key: key.as_deref(),
            topic: topic.as_deref(),
            event_type: event_type.as_deref(),
            content_type: Some(content_type.as_deref().unwrap_or(resolved.default_content_type)),
            headers: headers.as_deref(),
            payload: converted.as_deref().or(in_row),
        };
        let number = |column: Option<usize>| texts.column(column?);
        let at = self.read_timestamp(&texts).unwrap_or(committed_at);
        let share = |payload: &[u8]| converted.clone().unwrap_or_else(|| tuple.share(payload));
        DecodedRow {
            id_number,
            xid: number(resolved.xid).and_then(|text| text.parse().ok()),
            seq: number(resolved.seq).and_then(|text| text.parse().ok()).unwrap_or(0),
            entry: match self.oversize_bytes(tuple) {
                0 => decoder.decode_entry(&columns, share, position, at),
                length => columns.to_oversize(length, position, at),
            },
        }
    }
}

/// An entry, with the `xid` and `seq` of its row.
pub(crate) struct DecodedRow {
    /// The integer that the event's id was hashed from; `None` if the id is not an integer, or if
    /// the row is from before a restart of the sequence, so that its id includes its commit time.
    pub(crate) id_number: Option<i64>,
    pub(crate) xid: Option<u64>,
    pub(crate) seq: i64,
    pub(crate) entry: Entry,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_what_a_cast_to_text_makes_of_them() {
        assert_eq!(format_as_text(TextFormat::Bool, "t"), "true");
        assert_eq!(format_as_text(TextFormat::Bool, "f"), "false");
        assert_eq!(format_as_text(TextFormat::Padded, "ab  "), "ab");
        assert_eq!(format_as_text(TextFormat::Same, "ab  "), "ab  ");
        assert_eq!(format_as_text(TextFormat::Inet, "10.0.0.1"), "10.0.0.1/32");
        assert_eq!(format_as_text(TextFormat::Inet, "::1"), "::1/128");
        assert_eq!(format_as_text(TextFormat::Inet, "10.0.0.0/8"), "10.0.0.0/8");
    }

    #[test]
    fn bytes_are_read_to_the_last() {
        let all: Vec<u8> = (0..=255).collect();
        let hex: String = all.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(decode_hex(format!("\\x{hex}").as_bytes()), Some(all));
        assert_eq!(decode_hex(b"\\x"), Some(Vec::new()));
        for odd in [&b"\\x0"[..], b"00", b"\\x0g", b""] {
            assert_eq!(decode_hex(odd), None);
        }
    }

    #[test]
    fn times_are_read_as_the_server_writes_them() {
        let utc = ZoneOffsets::default();
        assert_eq!(parse_millis("1970-01-01 01:00:00.0015+01", None), Some(1));
        assert_eq!(parse_millis("2024-02-29 12:00:00+05:30", None), Some(1_709_188_200_000));
        assert_eq!(parse_millis("1970-01-01 00:00:01", Some(&utc)), Some(1_000));
        assert_eq!(parse_millis("1950-01-01 00:00:00+00", None), Some(0));
        for none in ["infinity", "-infinity", "", "0044-03-15 00:00:00+00 BC"] {
            assert_eq!(
                (parse_millis(none, None), parse_millis(none, Some(&utc))),
                (None, None),
                "{none}"
            );
        }
    }
}
