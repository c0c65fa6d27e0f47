//! Builds the headers of an event's Kafka record, and renders its topic.
//!
//! Invariant: texts arrive as they were appended, unescaped. An event's headers cannot replace the
//! sink's own headers. A rendered topic is a valid Kafka topic name.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use postrider_core::{Error, Record, Result};
use postrider_encoding::{
    Composed, Composer, Encoder, Escape, HeaderRules, Message, Template, trace_headers,
    write_rfc3339,
};
use rdkafka::message::{Header, OwnedHeaders};

use crate::config::KafkaConfig;

/// Prefix of CloudEvents attributes (Kafka protocol binding 1.0.2, 3.2.3.1).
const CLOUD_EVENTS_PREFIX: &str = "ce_";
const CONTENT_TYPE: &str = "content-type";
/// Longest name of a topic (Kafka: `Topic.java`).
const MAX_TOPIC_BYTES: usize = 249;

/// What an event's record holds.
pub(crate) struct Encoded<'a> {
    /// The record's key, if a schema registry makes it differ from the event's.
    pub(crate) key: Option<Bytes>,
    pub(crate) composed: Composed<'a>,
}

pub(crate) fn build_composer(config: &KafkaConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules = HeaderRules {
        reserved: &[CONTENT_TYPE],
        escaped: Some(&["ce_*", CONTENT_TYPE]),
        attribute_prefix: CLOUD_EVENTS_PREFIX,
    };
    Composer::new(encoder, &config.message, rules)
}

/// Returns the headers of an event's record.
pub(crate) fn build_headers(record: &Record, composed: &Composed<'_>) -> OwnedHeaders {
    let message = &composed.message;
    let event = &record.event;
    let add = |headers: OwnedHeaders, (key, value): (&str, &str)| {
        headers.insert(Header { key, value: Some(value) })
    };
    let mut id = [0; 36];
    let mut time = [0; 24];
    let own = [
        ("postrider-id", &*event.id().as_uuid().hyphenated().encode_lower(&mut id)),
        ("postrider-topic", event.topic().as_str()),
        ("postrider-type", event.event_type().as_str()),
        ("postrider-time", write_rfc3339(record.appended_at, &mut time)),
        (CONTENT_TYPE, &message.content_type),
    ];
    let capacity = own.len() + message.attributes.len() + composed.headers.len();
    let mut headers = own.into_iter().fold(OwnedHeaders::new_with_capacity(capacity), add);
    for (attribute, value) in &message.attributes {
        headers = add(headers, (&[CLOUD_EVENTS_PREFIX, attribute].concat(), value));
    }
    for (name, value) in trace_headers(event) {
        headers = add(headers, (name, &value));
    }
    for (name, value) in &composed.headers {
        headers = add(headers, (name, value));
    }
    headers
}

/// Returns whether the record's value is null, which makes compaction remove the key.
pub(crate) fn is_tombstone(message: &Message) -> bool {
    postrider_encoding::is_tombstone(&message.content_type, &message.body)
}

/// The topic of an event's record, or a `Permanent` error if the name is invalid or is that of the
/// transactions topic.
pub(crate) type RenderedTopic = Result<Arc<str>>;

/// The error of each topic that does not accept events.
pub(crate) type TopicErrors = HashMap<Arc<str>, Error>;

/// Returns an event's topic, or an error if its name is invalid or the topic accepts no events.
pub(crate) fn check_topic<'t>(
    topic: &'t RenderedTopic,
    errors: &TopicErrors,
) -> Result<&'t Arc<str>> {
    let topic = topic.as_ref().map_err(Error::clone)?;
    errors.get(topic).map_or(Ok(topic), |error| Err(error.clone()))
}

/// Returns the topic of each record. Consecutive records with the same topic share one string and
/// one check. `notes` is the transactions topic.
pub(crate) fn render_topics(
    template: &Template,
    records: &[Record],
    notes: &str,
) -> Vec<RenderedTopic> {
    let mut last: Option<Arc<str>> = None;
    let render = |record: &Record| {
        let topic = match template.constant() {
            Some(topic) => topic,
            None => &template.render(&record.event, Escape::None)?,
        };
        if let Some(last) = last.as_ref().filter(|last| &***last == topic) {
            return Ok(Arc::clone(last));
        }
        match find_topic_problem(topic, notes) {
            // The name is not shown, because a part of it may come from a variable or a file.
            Some(why) => Err(Error::permanent(format!(
                "the Kafka topic for the event's topic {:?} {why}",
                record.event.topic().as_str()
            ))
            .with_remedy("change the sink's `topic` setting")),
            None => Ok(Arc::clone(last.insert(topic.into()))),
        }
    };
    records.iter().map(render).collect()
}

/// Lists each valid topic once.
pub(crate) fn list_topics(topics: &[RenderedTopic]) -> Vec<&Arc<str>> {
    let mut names = Vec::from_iter(topics.iter().flatten());
    names.dedup_by(|one, other| Arc::ptr_eq(one, other));
    names.sort_unstable();
    names.dedup();
    names
}

/// Returns why events cannot be sent to a topic, if they cannot.
pub(crate) fn find_topic_problem(topic: &str, notes: &str) -> Option<String> {
    if topic == notes {
        return Some("is reserved for the ids of sent events (transactions_topic)".to_owned());
    }
    find_topic_name_problem(topic)
}

/// Returns why a text is not a valid topic name, or `None` if it is valid.
pub(crate) fn find_topic_name_problem(text: &str) -> Option<String> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if let Some(illegal) = text.chars().find(|c| !legal(*c)) {
        return Some(format!(
            "contains {illegal:?}, but Kafka allows only a-z, A-Z, 0-9, . _ and -"
        ));
    }
    match text {
        "" | "." | ".." => Some("is not a valid Kafka topic name".to_owned()),
        _ if text.len() > MAX_TOPIC_BYTES => {
            Some(format!("has {} bytes, but Kafka allows at most {MAX_TOPIC_BYTES}", text.len()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::{
        ContentType, EventId, EventType, Headers, Key, NewEvent, Position, Topic, TraceContext,
    };
    use postrider_encoding::Encoding;
    use rdkafka::message::Headers as _;

    const SPAN: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn encode_headers(encoding: Encoding, own: &[(&str, &str)]) -> Vec<(String, String)> {
        let mut headers = Headers::new();
        for (name, value) in own {
            headers.insert(name, value).expect("valid");
        }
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
        .identified(|| EventId::from_uuid(Default::default()));
        let appended_at = postrider_core::Timestamp::from_millis(1_672_671_845_678);
        let record = Record { position: Position::START, appended_at, event };
        let composer = build_composer(&KafkaConfig::new("a:1").encoding(encoding)).expect("valid");
        let message = composer.compose(&record).expect("valid");
        let text = |value: Option<&[u8]>| String::from_utf8(value.expect("one").into()).unwrap();
        let headers = super::build_headers(&record, &message);
        headers.iter().map(|one| (one.key.to_owned(), text(one.value))).collect()
    }

    fn get<'a>(headers: &'a [(String, String)], name: &str) -> Vec<&'a str> {
        let found = headers.iter().filter(|(have, _)| have == name);
        found.map(|(_, value)| value.as_str()).collect()
    }

    #[test]
    fn headers_carry_all_that_the_record_itself_does_not() {
        let headers = encode_headers(Encoding::Plain, &[("tenant", "Zürich"), ("x-a", "1")]);
        for (name, value) in [
            ("postrider-id", "00000000-0000-0000-0000-000000000000"),
            ("postrider-topic", "orders"),
            ("postrider-type", "OrderPlaced"),
            ("postrider-time", "2023-01-02T15:04:05.678Z"),
            ("content-type", "application/json"),
            ("traceparent", SPAN),
            ("tracestate", "vendor=1"),
            ("tenant", "Zürich"),
            ("x-a", "1"),
        ] {
            assert_eq!(get(&headers, name), [value], "{name}");
        }
        assert_eq!(headers.len(), 9);
    }

    #[test]
    fn an_events_own_headers_never_stand_for_the_sinks() {
        let own = [("Postrider-Id", "x"), ("CE_id", "y"), ("Content-Type", "z")];
        let headers = encode_headers(Encoding::CloudEventsBinary, &own);
        assert_eq!(get(&headers, "postrider-header-Postrider-Id"), ["x"]);
        assert_eq!(get(&headers, "postrider-header-CE_id"), ["y"]);
        assert_eq!(get(&headers, "postrider-header-Content-Type"), ["z"]);
        assert_eq!(get(&headers, "ce_id").len(), 1);
        assert_eq!(get(&headers, "ce_specversion"), ["1.0"]);
    }

    #[test]
    fn a_name_that_is_no_topic_is_found() {
        for good in ["a", "orders.placed", "A_b-c.1", "..."] {
            assert_eq!(find_topic_name_problem(good), None, "{good}");
        }
        let long = "a".repeat(250);
        for bad in ["", ".", "..", "a b", "a/b", "Zoë", "a:b", &long] {
            assert!(find_topic_name_problem(bad).is_some(), "{bad}");
        }
    }
}
