//! Encodes an event as the fields of a stream entry.
//!
//! Invariant: texts and bytes arrive as they were appended, unescaped, because Redis accepts any.

use bytes::Bytes;
use postrider_core::Record;
use postrider_encoding::{
    CLOUD_EVENTS_PREFIX, Message, custom_headers, format_rfc3339, trace_headers,
};

/// Prefix of the fields that carry an event's own headers.
const EVENT_HEADER_PREFIX: &str = "header-";

/// Returns the field names and values of an event's Redis stream entry, alternating.
pub(crate) fn encode_fields(record: &Record, message: Message) -> Vec<Bytes> {
    let event = &record.event;
    let mut fields = Vec::with_capacity(2 * (9 + event.headers().iter().len()));
    let mut field = |name: &str, value: Bytes| {
        fields.push(Bytes::copy_from_slice(name.as_bytes()));
        fields.push(value);
    };
    let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    field("id", event.id().to_string().into());
    field("key", text(event.key().as_str()));
    field("topic", text(event.topic().as_str()));
    field("type", text(event.event_type().as_str()));
    field("content-type", message.content_type.into());
    field("payload", message.body);
    for (name, value) in trace_headers(event) {
        field(name, value.into());
    }
    for (header, value) in custom_headers(event) {
        field(&format!("{EVENT_HEADER_PREFIX}{header}"), text(value));
    }
    for (attribute, value) in message.attributes {
        field(&format!("{CLOUD_EVENTS_PREFIX}{attribute}"), value.into());
    }
    // The time comes last, so that it shifts no other field for a reader that takes fields by
    // index.
    field("time", format_rfc3339(record.appended_at).into());
    fields
}
