//! Encodes an event as an AMQP 1.0 message, the format that all stream clients use.
//!
//! Invariant: `parse_message_id` finds the event's id in every message that is encoded here.

use bytes::{BufMut, Bytes, BytesMut};
use postrider_core::{Record, Result};
use postrider_encoding::{Composed, Composer, Encoder, HeaderRules, format_rfc3339, trace_headers};

use super::config::RabbitMqStreamConfig;
use super::message_id::{DESCRIBED, LIST, PROPERTIES, SMALL_ULONG, STRING};
use super::wire::to_length;
use crate::encode::{BROKER_HEADERS, KEY, TIME, TOPIC, TYPE, choose_attribute_prefix};

/// The properties that a template may set.
const TEMPLATED: [&str; 4] = ["subject", "reply_to", "correlation_id", "content_encoding"];

/// The descriptors of a message's sections in AMQP 1.0.
const APPLICATION_PROPERTIES: u8 = 0x74;
const DATA: u8 = 0x75;
/// Type codes of AMQP 1.0.
const NULL: u8 = 0x40;
const TIMESTAMP: u8 = 0x83;
const BINARY: u8 = 0xb0;
const SYMBOL: u8 = 0xb3;
const MAP: u8 = 0xd1;

pub(crate) fn build_composer(config: &RabbitMqStreamConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules = HeaderRules {
        reserved: BROKER_HEADERS,
        escaped: Some(BROKER_HEADERS),
        attribute_prefix: choose_attribute_prefix(config.cloudevents_underscore),
    };
    Composer::new(encoder, &config.message, rules)?.with_properties(&config.properties, &TEMPLATED)
}

#[cfg(feature = "kind")]
pub(crate) fn preview(
    config: &RabbitMqStreamConfig,
    record: &Record,
) -> Result<postrider_adapter::Preview> {
    let composer = build_composer(config)?;
    let composed = composer.compose(record)?;
    let mut properties =
        vec![("stream", config.stream.clone()), ("message_id", record.event.id().to_string())];
    let set = list_properties(record, &composed).into_iter();
    properties.extend(set.filter_map(|(name, _, value)| Some((name, value?.to_owned()))));
    let prefix = choose_attribute_prefix(config.cloudevents_underscore);
    let headers = collect_properties(record, &composed, prefix);
    Ok(postrider_adapter::Preview { properties, headers, body: Some(composed.message.body.into()) })
}

/// Returns the name, type code and value of the properties that follow `to`, in AMQP's order.
fn list_properties<'a>(
    record: &'a Record,
    composed: &'a Composed<'_>,
) -> [(&'static str, u8, Option<&'a str>); 5] {
    let property = |name, code, default| (name, code, composed.property(name).or(default));
    [
        property("subject", STRING, Some(record.event.event_type().as_str())),
        property("reply_to", STRING, None),
        property("correlation_id", STRING, None),
        property("content_type", SYMBOL, Some(&composed.message.content_type)),
        property("content_encoding", SYMBOL, None),
    ]
}

/// Encodes an event as a complete message.
pub(crate) fn encode_message(
    record: &Record,
    composed: &Composed<'_>,
    attribute_prefix: &str,
) -> Bytes {
    let event = &record.event;
    let message = &composed.message;
    let mut out = BytesMut::with_capacity(message.body.len() + 512);
    let id = event.id().to_string();
    write_section(&mut out, PROPERTIES);
    write_compound(&mut out, LIST, |list| {
        write_text(list, STRING, &id);
        list.put_bytes(NULL, 2); // user-id, to
        for (_, code, value) in list_properties(record, composed) {
            match value {
                Some(text) => write_text(list, code, text),
                None => list.put_u8(NULL),
            }
        }
        list.put_u8(NULL); // absolute-expiry-time
        list.put_u8(TIMESTAMP);
        list.put_i64(i64::try_from(record.appended_at.as_millis()).unwrap_or(i64::MAX));
        10
    });
    write_section(&mut out, APPLICATION_PROPERTIES);
    write_compound(&mut out, MAP, |map| {
        let mut count = 0;
        for (name, value) in collect_properties(record, composed, attribute_prefix) {
            write_text(map, STRING, &name);
            write_text(map, STRING, &value);
            count += 2;
        }
        count
    });
    write_section(&mut out, DATA);
    out.put_u8(BINARY);
    out.put_u32(to_length(message.body.len()));
    out.put_slice(&message.body);
    out.freeze()
}

/// Returns the application properties. A later value replaces an earlier one of the same name.
fn collect_properties(
    record: &Record,
    composed: &Composed<'_>,
    prefix: &str,
) -> Vec<(String, String)> {
    let event = &record.event;
    let mut all: Vec<(String, String)> = Vec::new();
    let mut put = |name: &str, value: &str| match all.iter_mut().find(|(known, _)| known == name) {
        Some((_, old)) => value.clone_into(old),
        None => all.push((name.to_owned(), value.to_owned())),
    };
    for (name, value) in &composed.headers {
        put(name, value);
    }
    for (attribute, value) in &composed.message.attributes {
        put(&format!("{prefix}{attribute}"), value);
    }
    for (name, value) in trace_headers(event) {
        put(name, &value);
    }
    put(TOPIC, event.topic().as_str());
    put(KEY, event.key().as_str());
    put(TYPE, event.event_type().as_str());
    put(TIME, &format_rfc3339(record.appended_at));
    all
}

fn write_section(out: &mut BytesMut, code: u8) {
    out.put_slice(&[DESCRIBED, SMALL_ULONG, code]);
}

/// Writes a list or a map. `fill` writes the elements and returns their number.
fn write_compound(out: &mut BytesMut, code: u8, fill: impl FnOnce(&mut BytesMut) -> u32) {
    out.put_u8(code);
    let begin = out.len();
    out.put_u64(0);
    let count = fill(out);
    let size = to_length(out.len() - begin - 4);
    out[begin..begin + 4].copy_from_slice(&size.to_be_bytes());
    out[begin + 4..begin + 8].copy_from_slice(&count.to_be_bytes());
}

fn write_text(out: &mut BytesMut, code: u8, text: &str) {
    out.put_u8(code);
    out.put_u32(to_length(text.len()));
    out.put_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::super::message_id::*;
    use super::*;
    use postrider_conformance::samples::{event_with_id, fresh_id, record};
    use uuid::Uuid;

    #[test]
    fn the_id_is_found_again_and_nothing_else_is_taken_for_one() {
        let record = record(event_with_id(fresh_id(), "Zo\u{eb} 42", 1), 1);
        let composer = build_composer(&RabbitMqStreamConfig::new(Vec::new(), "s", "p")).unwrap();
        let bytes = encode_message(&record, &composer.compose(&record).unwrap(), "");
        assert_eq!(parse_message_id(&bytes), Some(*record.event.id().as_uuid()));
        // AMQP 1.0, 3.2.4: a content type is a symbol.
        let content_type = record.event.content_type().as_str();
        let length = u8::try_from(content_type.len()).expect("short");
        let symbol = [&[0xb3, 0, 0, 0, length], content_type.as_bytes()].concat();
        assert!(bytes.windows(symbol.len()).any(|part| part == symbol));
        for end in 0..50 {
            assert_eq!(parse_message_id(&bytes[..end]), None, "{end}");
        }
        // A header section, and annotations with one short and one long string.
        let before =
            b"\0\x53\x70\xc0\x02\x01\x41\0\x53\x72\xd1\0\0\0\x0c\0\0\0\x02\xa1\x01k\xb1\0\0\0\0";
        assert_eq!(
            parse_message_id(&[&before[..], &bytes].concat()),
            Some(*record.event.id().as_uuid())
        );
        let uuid = b"\0\x53\x73\xc0\x12\x01\x980123456789abcdef";
        assert_eq!(parse_message_id(uuid), Some(Uuid::from_bytes(*b"0123456789abcdef")));
        for other in [
            &b"\0\x53\x75\xa0\x01x"[..],
            b"\0\x53\x73\x45",
            b"\0\x53\x73\xc0\x04\x01\xa1\x01x",
            b"",
        ] {
            assert_eq!(parse_message_id(other), None, "{other:?}");
        }
    }
}
