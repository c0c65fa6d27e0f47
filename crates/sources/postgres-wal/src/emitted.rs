//! Decodes the events that the SQL function `emit` writes only to the log.
//!
//! Invariant: a message that is not a valid event becomes a malformed entry.

use bytes::Bytes;
use postrider_core::{Entry, Position, Timestamp};
use postrider_postgres_session::{Columns, Decoder};
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

/// The JSON header before the payload. Every field is optional, because a direct caller of
/// `pg_logical_emit_message` can write anything.
#[derive(Deserialize, Default)]
struct MessageHeader<'a> {
    id: Option<Uuid>,
    key: Option<String>,
    topic: Option<String>,
    #[serde(rename = "type")]
    event_type: Option<String>,
    content_type: Option<String>,
    #[serde(borrow)]
    headers: Option<&'a RawValue>,
    at: Option<u64>,
}

/// Splits a message into its JSON header and its payload. The header's length comes first.
fn split(content: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = content.split_first_chunk()?;
    rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)
}

/// Decodes one message. If `oversize` is set, it is the message's length in bytes, and `content` is
/// only the message's beginning.
pub(crate) fn read(
    decoder: &mut Decoder,
    content: &Bytes,
    oversize: Option<u32>,
    position: Position,
) -> Entry {
    let (head, payload) = split(content).unwrap_or((&[], content));
    let head: MessageHeader<'_> = serde_json::from_slice(head).unwrap_or_default();
    let headers = head.headers.map(RawValue::get).filter(|text| *text != "null");
    let columns = Columns {
        id: head.id,
        key: head.key.as_deref(),
        topic: head.topic.as_deref(),
        event_type: head.event_type.as_deref(),
        content_type: head.content_type.as_deref(),
        headers,
        payload: Some(payload),
    };
    let at = head.at.map(Timestamp::from_millis).unwrap_or_default();
    match oversize {
        Some(length) => columns.to_oversize(length.into(), position, at),
        // The payload is copied. Sharing the message's bytes would keep its large header in memory,
        // and the relay's memory budget does not count that.
        None if payload.len() < content.len() / 2 => {
            decoder.decode_entry(&columns, Bytes::copy_from_slice, position, at)
        }
        None => decoder.decode_entry(&columns, |payload| content.slice_ref(payload), position, at),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(head: &str, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(head.len()).expect("short").to_be_bytes();
        [&length[..], head.as_bytes(), payload].concat()
    }

    #[test]
    fn a_message_is_an_event_with_the_payload_as_it_was() {
        let head = r#"{"id" : "018f0000-0000-7000-8000-000000000001", "key" : "k", "topic" : "t",
            "type" : "T", "content_type" : "a/b", "headers" : {"x":"1"}, "at" : 5}"#;
        let bytes = content(head, &[0, 255]);
        let Entry::Record(record) =
            read(&mut Decoder::default(), &bytes.into(), None, Position::START)
        else {
            panic!("it is readable");
        };
        assert_eq!(&record.event.payload()[..], [0, 255]);
        assert_eq!(record.event.headers().get("x"), Some("1"));
        assert_eq!(record.appended_at, Timestamp::from_millis(5));
        assert_eq!(record.event.key().as_str(), "k");
    }

    #[test]
    fn anything_else_is_handed_out_as_what_it_is() {
        let long = u32::MAX.to_be_bytes();
        let odd = [&b""[..], b"abc", &long, b"\0\0\0\x02{}rest", b"\0\0\0\x01{", b"\0\0\0\x04null"];
        for bytes in odd {
            let entry =
                read(&mut Decoder::default(), &bytes.to_vec().into(), None, Position::START);
            assert!(matches!(entry, Entry::Malformed(_)), "{bytes:?}");
        }
    }
}
