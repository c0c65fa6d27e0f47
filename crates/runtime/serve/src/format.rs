//! How events and cursors are written in each protocol.
//!
//! Invariant: a reader gets the payload's exact bytes. A payload that can't be embedded in JSON is
//! sent in Base64.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use postrider_core::{
    ContentType, EventId, EventType, Key, Malformed, NewEvent, PartitionId, Record, Result, Topic,
};
use postrider_encoding::{Encoder, Lines, custom_headers, escape_header_name};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

/// The type of the event that replaces an entry which can't be read.
const MALFORMED_TYPE: &str = "postrider.malformed";
/// ZeroEventHub headers that are sent even if the reader did not ask for them, because `data` can't
/// be understood without them.
const ENCODING_HEADER: &str = "postrider-encoding";
const TYPE_HEADER: &str = "ce_type";

/// The format of an answer.
pub(crate) enum Format {
    FeedApi,
    /// Holds the reader's partition number and the names of the headers that the reader asks for.
    ZeroEventHub(u32, Vec<String>),
    HttpFeeds,
    ServerSentEvents,
}

impl Format {
    pub(crate) fn content_type(&self) -> &'static str {
        match self {
            Self::FeedApi | Self::ZeroEventHub(..) => "application/x-ndjson",
            Self::HttpFeeds => "application/cloudevents-batch+json",
            Self::ServerSentEvents => "text/event-stream",
        }
    }

    /// Returns whether each event has its own cursor.
    pub(crate) fn has_event_cursors(&self) -> bool {
        matches!(self, Self::HttpFeeds | Self::ServerSentEvents)
    }

    /// Appends an event. `cursor` is only used if [`Self::has_event_cursors`].
    pub(crate) fn write_event(
        &self,
        out: &mut Vec<u8>,
        encoder: &Encoder,
        record: &Record,
        cursor: &str,
    ) {
        match self {
            Self::FeedApi => {
                out.extend(b"{\"data\":");
                write_cloud_event(out, encoder, record, None);
                out.extend(b"}\n");
            }
            Self::ZeroEventHub(partition, wanted) => {
                write_version_1(out, encoder, record, *partition, wanted);
            }
            Self::HttpFeeds => {
                out.push(b',');
                write_cloud_event(out, encoder, record, Some(cursor));
            }
            Self::ServerSentEvents => {
                let _ = write!(out, "id: {cursor}\ndata: ");
                write_cloud_event(out, encoder, record, None);
                out.extend(b"\n\n");
            }
        }
    }

    /// Appends what the format needs after the events of a page or of a part of a stream, such as
    /// the cursor's line. `out` may hold no events.
    pub(crate) fn finish(&self, out: &mut Vec<u8>, cursor: &str, is_end: bool) {
        // Writing to memory never fails.
        let _ = match self {
            Self::FeedApi if is_end => writeln!(out, "{{\"cursor\":\"{cursor}\",\"end\":true}}"),
            Self::FeedApi => writeln!(out, "{{\"cursor\":\"{cursor}\"}}"),
            Self::ZeroEventHub(partition, _) => {
                writeln!(out, "{{\"partition\":{partition},\"cursor\":\"{cursor}\"}}")
            }
            Self::HttpFeeds => {
                match out.first_mut() {
                    Some(comma) => *comma = b'[',
                    None => out.push(b'['),
                }
                writeln!(out, "]")
            }
            // Without events, send the cursor as an event of its own: some clients ignore an `id`
            // without data.
            Self::ServerSentEvents if out.is_empty() => {
                write!(out, "event: cursor\nid: {cursor}\ndata: {cursor}\n\n")
            }
            Self::ServerSentEvents => Ok(()),
        };
    }
}

/// Appends a record as a structured CloudEvent. With `cursor_id`, it is an item of HTTP Feeds,
/// whose `id` must be the cursor.
fn write_cloud_event(
    out: &mut Vec<u8>,
    encoder: &Encoder,
    record: &Record,
    cursor_id: Option<&str>,
) {
    let event = &record.event;
    let mut attributes = vec![("topic", event.topic().as_str().to_owned())];
    let headers: Map<_, _> =
        custom_headers(event).map(|(name, value)| (name.to_owned(), value.into())).collect();
    if !headers.is_empty() {
        attributes.push(("headers", Value::Object(headers).to_string()));
    }
    let Some(cursor) = cursor_id else {
        return encoder.write_structured(out, record, attributes, Lines::One);
    };
    attributes.extend([("id", cursor.to_owned()), ("eventid", event.id().to_string())]);
    if event.headers().get("method") == Some("DELETE") {
        attributes.push(("method", "DELETE".to_owned()));
    }
    encoder.write_structured(out, record, attributes, Lines::Any);
}

fn write_version_1(
    out: &mut Vec<u8>,
    encoder: &Encoder,
    record: &Record,
    partition: u32,
    wanted: &[String],
) {
    let event = &record.event;
    let mut headers = Map::new();
    if !wanted.is_empty() {
        let attributes = encoder.encode(record).attributes.into_iter();
        headers.extend(attributes.map(|(name, value)| (format!("ce_{name}"), value.into())));
        headers.insert("ce_topic".to_owned(), event.topic().as_str().into());
        headers.insert("content-type".to_owned(), event.content_type().as_str().into());
        headers.extend(custom_headers(event).map(|(name, value)| {
            (escape_header_name(name, &["ce_*", "content-type"]).into_owned(), value.into())
        }));
        headers.retain(|name, _| wanted.iter().any(|wanted| wanted == "_all" || wanted == name));
    }
    if event.event_type().as_str() == MALFORMED_TYPE {
        headers.insert(TYPE_HEADER.to_owned(), MALFORMED_TYPE.into());
    }
    let data = Lines::One.embed(event);
    if data.is_none() {
        headers.insert(ENCODING_HEADER.to_owned(), "base64".into());
    }
    let _ = write!(out, "{{\"partition\":{partition},");
    if !headers.is_empty() {
        let _ = write!(out, "\"headers\":{},", Value::Object(headers));
    }
    let _ = match data {
        Some(data) => writeln!(out, "\"data\":{data}}}"),
        None => writeln!(out, "\"data\":\"{}\"}}", BASE64.encode(event.payload())),
    };
}

/// Returns the event that reports a malformed entry to a reader. The event contains neither the
/// entry's bytes nor the decoding error, which may quote those bytes. `position` is formatted for
/// display.
pub(crate) fn describe_malformed(
    malformed: &Malformed,
    key: Option<&Key>,
    partition: &PartitionId,
    position: &str,
) -> Result<Record> {
    let digest = Sha256::digest(format!("{partition} {position}"));
    let id = uuid::Builder::from_custom_bytes(std::array::from_fn(|at| digest[at])).into_uuid();
    let key = key.cloned().map_or_else(|| Key::new("-"), Ok)?;
    let payload = json!({ "partition": partition.as_str(), "position": position }).to_string();
    let event = NewEvent::builder(key, Topic::new("postrider")?, EventType::new(MALFORMED_TYPE)?)
        .payload(ContentType::new("application/json")?, payload)
        .build()?
        .identified(|| EventId::from_uuid(id));
    Ok(Record { position: malformed.position.clone(), appended_at: malformed.appended_at, event })
}
