//! Converts events to the JSON that the database takes, and from the JSON that it lists.

use std::collections::BTreeMap;
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use postrider_core::limits::MAX_PAYLOAD_BYTES;
use postrider_core::{Event, TRACEPARENT, TRACESTATE};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::adapter::Dialect;
use crate::types::{Timestamp, TraceContext};
use crate::{EventId, NewEvent, Received};

#[derive(Serialize)]
struct Row<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<EventId>,
    key: &'a str,
    topic: &'a str,
    r#type: &'a str,
    content_type: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    not_before: Option<String>,
    #[serde(flatten)]
    payload: Payload,
}

impl Row<'_> {
    /// Returns whether PostgreSQL cannot refuse this event, and so need not parse its `json`.
    fn is_usual(&self, json: &str) -> bool {
        let names = [self.key, self.topic, self.r#type, self.content_type];
        self.id.is_none()
            && self.not_before.is_none()
            && self.headers.keys().all(|name| [TRACEPARENT, TRACESTATE].contains(name))
            && names.into_iter().chain(self.headers.values().copied()).all(is_plain)
            && json.len() <= MAX_PAYLOAD_BYTES
            && !json.contains('\\')
    }
}

/// Returns whether a text has 1 to 255 printable ASCII characters.
fn is_plain(text: &str) -> bool {
    (1..=255).contains(&text.len()) && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

#[derive(Serialize)]
#[serde(untagged)]
enum Payload {
    Inline {
        base64: String,
    },
    /// The place of the id and the payload in a blob, because SQLite cannot decode base 64.
    InBlob {
        at: usize,
        length: usize,
    },
}

/// The arguments of one append. Only SQLite has a blob, and only there the caller makes the ids.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) json: String,
    pub(crate) blob: Vec<u8>,
    pub(crate) ids: Vec<EventId>,
}

impl Batch {
    pub(crate) fn new(dialect: Dialect, events: &[NewEvent], trace: Option<&TraceContext>) -> Self {
        let make_id = || if dialect == Dialect::Sqlite { Uuid::now_v7() } else { Uuid::nil() };
        let identify = |new: &NewEvent| new.clone().identified(|| EventId::from_uuid(make_id()));
        let identified = Vec::from_iter(events.iter().map(identify));
        let mut batch = Self::default();
        let rows = Vec::from_iter(events.iter().zip(&identified).map(|(new, event)| Row {
            id: new.id(),
            key: event.key().as_str(),
            topic: event.topic().as_str(),
            r#type: event.event_type().as_str(),
            content_type: event.content_type().as_str(),
            headers: list_headers(event, trace),
            not_before: event.not_before().map(|time| time.to_string()),
            payload: batch.add_payload(dialect, event),
        }));
        let json = serde_json::to_string(&rows).expect("texts and numbers have a JSON form");
        let json = match (dialect, rows.as_slice()) {
            (Dialect::MySql, _) => to_ascii(json),
            (Dialect::Postgres, [row]) if row.is_usual(&json) => format!("\t\r\t{json}"),
            _ => json,
        };
        Self { json, ..batch }
    }

    fn add_payload(&mut self, dialect: Dialect, event: &Event) -> Payload {
        if dialect != Dialect::Sqlite {
            return Payload::Inline { base64: STANDARD.encode(event.payload()) };
        }
        let at = self.blob.len();
        self.ids.push(event.id());
        self.blob.extend_from_slice(event.id().as_uuid().as_bytes());
        self.blob.extend_from_slice(event.payload());
        Payload::InBlob { at, length: event.payload().len() }
    }
}

fn list_headers<'a>(
    event: &'a Event,
    trace: Option<&'a TraceContext>,
) -> BTreeMap<&'a str, &'a str> {
    let own = event.headers();
    let mut headers = BTreeMap::from_iter(own.iter());
    if let Some(trace) = trace
        && own.get(TRACEPARENT).is_none()
    {
        headers.insert(TRACEPARENT, &trace.traceparent);
        if let Some(state) = &trace.tracestate
            && own.get(TRACESTATE).is_none()
        {
            headers.insert(TRACESTATE, state);
        }
    }
    headers
}

/// Escapes JSON, so that it survives a connection in latin1 or utf8mb3.
fn to_ascii(json: String) -> String {
    if json.is_ascii() {
        return json;
    }
    let mut escaped = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => escaped.push(byte.into()),
            _ => write!(escaped, "\\u{unit:04x}").expect("a string takes any text"),
        }
    }
    escaped
}

#[derive(Deserialize)]
struct Listed {
    id: EventId,
    key: String,
    topic: String,
    r#type: String,
    content_type: String,
    headers: Option<BTreeMap<String, String>>,
    not_before: Option<String>,
    hex: String,
}

/// Reads the answer of the statement `APPENDED`.
pub(crate) fn parse_listing(json: &str) -> Option<Vec<Received>> {
    let convert = |row: Listed| {
        let read_byte = |at| u8::from_str_radix(row.hex.get(at..at + 2)?, 16).ok();
        let payload: Option<Vec<u8>> = (0..row.hex.len()).step_by(2).map(read_byte).collect();
        let mut event = Received::new(row.id);
        event.payload = payload?.into();
        event.key = row.key;
        event.topic = row.topic;
        event.event_type = row.r#type;
        event.content_type = row.content_type;
        event.headers = row.headers.unwrap_or_default();
        if let Some(time) = row.not_before {
            event.not_before = Some(Timestamp::parse(&time)?);
        }
        Some(event)
    };
    serde_json::from_str::<Vec<Listed>>(json).ok()?.into_iter().map(convert).collect()
}
