//! Encodes an event as the properties and headers of an AMQP 0-9-1 message.
//!
//! Invariant: every text arrives as it was appended. An event's headers can neither replace the
//! sink's own headers nor route the message.

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use postrider_core::{Error, Record, Result};
use postrider_encoding::{Composed, Composer, Encoder, HeaderRules, format_rfc3339, trace_headers};

use crate::config::RabbitMqConfig;

pub(crate) const TOPIC: &str = "postrider-topic";
pub(crate) const KEY: &str = "postrider-key";
/// The header with the event's type, for readers that cannot take it from a property.
pub(crate) const TYPE: &str = "postrider-type";
/// The properties that a template may set. `message_id` is not among them, because the sink
/// recognises a returned message by it.
const PROPERTIES: [&str; 7] =
    ["type", "content_encoding", "correlation_id", "reply_to", "app_id", "priority", "expiration"];
/// The header with the exact time of appending. The property `timestamp` has only whole seconds.
pub(crate) const TIME: &str = "postrider-time";
/// The broker would treat these headers as extra routing keys, and refuse text values.
const ROUTING_HEADERS: [&str; 2] = ["CC", "BCC"];
/// Headers that the broker writes, and that it or a consumer relies on.
pub(crate) const BROKER_HEADERS: &[&str] = &[
    "x-acquired-count",
    "x-death",
    "x-delivery-count",
    "x-first-death-*",
    "x-last-death-*",
    "x-received-from",
    "x-stream-offset",
];
/// The delivery mode with which a message in a durable queue survives a restart of the broker.
const PERSISTENT: u8 = 2;
/// An upper bound for a header frame without its table of headers, in bytes: class, sizes, flags,
/// delivery mode, timestamp, and three texts of at most 255 bytes each.
const FIXED_BYTES: usize = 1_024;

/// Returns the prefix of CloudEvents attributes from the AMQP 1.0 binding (3.1.3.1), because AMQP
/// 1.0 readers get the headers as application properties. One message may use only one prefix.
pub(crate) fn choose_attribute_prefix(has_underscore: bool) -> &'static str {
    if has_underscore { "cloudEvents_" } else { "cloudEvents:" }
}

pub(crate) fn build_composer(config: &RabbitMqConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules = HeaderRules {
        reserved: BROKER_HEADERS,
        escaped: Some(BROKER_HEADERS),
        attribute_prefix: choose_attribute_prefix(config.cloudevents_underscore),
    };
    Composer::new(encoder, &config.message, rules)?.with_properties(&config.properties, &PROPERTIES)
}

/// Builds the properties of an event's message.
///
/// # Errors
/// `Permanent` if they do not fit in one frame, or a name or property has more than 255 bytes.
pub(crate) fn build_properties(
    record: &Record,
    composed: &Composed<'_>,
    attribute_prefix: &str,
    frame_max: usize,
) -> Result<BasicProperties> {
    let event = &record.event;
    let message = &composed.message;
    let mut headers = HeaderTable { table: FieldTable::default(), bytes: FIXED_BYTES };
    for (name, value) in &composed.headers {
        if ROUTING_HEADERS.contains(&&**name) {
            headers.insert(&name.to_ascii_lowercase(), value)?;
        } else {
            headers.insert(name, value)?;
        }
    }
    for (attribute, value) in &message.attributes {
        headers.insert(&format!("{attribute_prefix}{attribute}"), value)?;
    }
    for (name, value) in trace_headers(event) {
        headers.insert(name, &value)?;
    }
    headers.insert(TOPIC, event.topic().as_str())?;
    headers.insert(KEY, event.key().as_str())?;
    headers.insert(TIME, &format_rfc3339(record.appended_at))?;
    if composed.property("type").is_some() {
        headers.insert(TYPE, event.event_type().as_str())?;
    }
    let mut properties =
        BasicProperties::default().with_type(to_short_string("type", event.event_type().as_str())?);
    for name in PROPERTIES {
        if let Some(value) = composed.property(name) {
            headers.bytes += 1 + value.len();
            properties = set_property(properties, name, value)?;
        }
    }
    if headers.bytes > frame_max {
        return Err(Error::permanent(format!(
            "the event's headers need up to {} bytes, but a frame holds only {frame_max} \
             (frame_max)",
            headers.bytes
        )));
    }
    Ok(properties
        .with_message_id(to_short_string("id", &event.id().to_string())?)
        .with_content_type(to_short_string("content type", &message.content_type)?)
        .with_delivery_mode(PERSISTENT)
        .with_timestamp(record.appended_at.as_millis() / 1_000)
        .with_headers(headers.table))
}

fn set_property(all: BasicProperties, name: &str, value: &str) -> Result<BasicProperties> {
    let text = to_short_string(name, value)?;
    let refuse = |wanted| Error::permanent(format!("the property {name} must be {wanted}"));
    Ok(match name {
        "type" => all.with_type(text),
        "content_encoding" => all.with_content_encoding(text),
        "correlation_id" => all.with_correlation_id(text),
        "reply_to" => all.with_reply_to(text),
        "app_id" => all.with_app_id(text),
        "priority" => all.with_priority(value.parse().map_err(|_| refuse("from 0 to 255"))?),
        // The broker would close the channel, and the events beside this one would be repeated.
        _ if value.parse::<u32>().is_err() => return Err(refuse("a number of milliseconds")),
        _ => all.with_expiration(text),
    })
}

struct HeaderTable {
    table: FieldTable,
    /// An upper bound for the size of the header frame so far.
    bytes: usize,
}

impl HeaderTable {
    fn insert(&mut self, name: &str, value: &str) -> Result<()> {
        // The name's length and text, then the value's type, length and text.
        self.bytes += 1 + name.len() + 1 + 4 + value.len();
        self.table
            .insert(to_short_string("header's name", name)?, AMQPValue::LongString(value.into()));
        Ok(())
    }
}

/// Converts a text to an AMQP short string.
///
/// # Errors
/// `Permanent` if the text has more than 255 bytes.
pub(crate) fn to_short_string(what: &str, text: &str) -> Result<ShortString> {
    ShortString::try_new(text).map_err(|_| {
        Error::permanent(format!(
            "the event's {what} has {} bytes, but AMQP 0-9-1 allows at most 255",
            text.len()
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::{
        ContentType, ErrorKind, EventId, EventType, Headers, Key, NewEvent, Position, Timestamp,
        Topic, TraceContext,
    };
    use postrider_encoding::Encoding;
    use uuid::Uuid;

    const SPAN: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    const FRAME: usize = 131_072;

    fn record(headers: Headers) -> Record {
        let event = NewEvent::builder(
            Key::new("Zoë 42").expect("valid"),
            Topic::new("orders").expect("valid"),
            EventType::new("OrderPlaced").expect("valid"),
        )
        .headers(headers)
        .trace(&TraceContext::new(SPAN, Some("vendor=1".into())).expect("valid"))
        .expect("valid")
        .payload(ContentType::new("application/json").expect("valid"), "{}")
        .build()
        .expect("valid")
        .identified(|| EventId::from_uuid(Uuid::from_u128(1)));
        let appended_at = Timestamp::from_millis(1_672_671_845_678);
        Record { position: Position::START, appended_at, event }
    }

    fn encode_properties(encoding: Encoding, headers: Headers) -> Result<BasicProperties> {
        let record = record(headers);
        let composer = build_composer(&RabbitMqConfig::new(Vec::new(), "e").encoding(encoding))?;
        let message = composer.compose(&record)?;
        build_properties(&record, &message, choose_attribute_prefix(false), FRAME)
    }

    fn header(properties: &BasicProperties, name: &str) -> Option<String> {
        match properties.headers().as_ref()?.inner().get(name)? {
            AMQPValue::LongString(text) => Some(text.to_string()),
            other => panic!("{name} is {other:?}"),
        }
    }

    #[test]
    fn every_field_of_the_mapping() {
        let mut headers = Headers::new();
        for (name, value) in
            [("Tenant", "50 % \"é\""), (TOPIC, "forged"), ("CC", "queue"), ("BCC", "queue")]
        {
            headers.insert(name, value).expect("valid");
        }
        let made = encode_properties(Encoding::Plain, headers).expect("made");
        let text = |value: &Option<ShortString>| value.as_ref().map(|text| text.to_string());
        let id = "00000000-0000-0000-0000-000000000001";
        assert_eq!(text(made.message_id()).as_deref(), Some(id));
        assert_eq!(text(made.kind()).as_deref(), Some("OrderPlaced"));
        assert_eq!(text(made.content_type()).as_deref(), Some("application/json"));
        assert_eq!(*made.timestamp(), Some(1_672_671_845));
        assert_eq!(*made.delivery_mode(), Some(2));
        for (name, value) in [
            ("Tenant", Some("50 % \"é\"")),
            ("postrider-topic", Some("orders")),
            ("postrider-key", Some("Zoë 42")),
            ("postrider-time", Some("2023-01-02T15:04:05.678Z")),
            ("traceparent", Some(SPAN)),
            ("tracestate", Some("vendor=1")),
            ("cc", Some("queue")),
            ("CC", None),
            ("BCC", None),
        ] {
            assert_eq!(header(&made, name).as_deref(), value, "{name}");
        }
    }

    #[test]
    fn cloud_events_use_the_names_of_amqp() {
        let binary = encode_properties(Encoding::CloudEventsBinary, Headers::new()).expect("made");
        assert_eq!(header(&binary, "cloudEvents:type").as_deref(), Some("OrderPlaced"));
        let structured =
            encode_properties(Encoding::CloudEventsStructured, Headers::new()).expect("made");
        assert_eq!(header(&structured, "cloudEvents:type"), None);
        let content_type = structured.content_type().as_ref().map(|text| text.to_string());
        assert_eq!(content_type.as_deref(), Some("application/cloudevents+json"));
    }

    #[test]
    fn headers_beyond_a_frame_are_refused_with_the_limit() {
        let many = |count: usize| {
            let mut headers = Headers::new();
            for n in 0..count {
                headers.insert(&format!("h{n}"), &"x".repeat(8_000)).expect("valid");
            }
            encode_properties(Encoding::Plain, headers)
        };
        many(16).expect("16 times 8,000 bytes and a little");
        let error = many(17).expect_err("too many");
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.to_string().contains("131072"), "{error}");
    }

    #[test]
    fn an_event_forges_no_header_of_the_sink_or_the_broker() {
        for name in ["postrider-type", "Postrider-Key", "x-death", "x-stream-offset"] {
            let mut headers = Headers::new();
            headers.insert(name, "forged").expect("valid");
            let made = encode_properties(Encoding::Plain, headers).expect("made");
            assert_eq!(header(&made, name), None, "{name}");
            let renamed = header(&made, &format!("postrider-header-{name}"));
            assert_eq!(renamed.as_deref(), Some("forged"), "{name}");
        }
    }
}
