//! Encodes a record as an AMQP message.
//!
//! Invariant: the session id and the partition key are the same text, because an entity with
//! sessions refuses anything else. Equal keys give equal session ids, and different keys give
//! different ones.

use fe2o3_amqp::types::messaging::{
    ApplicationProperties, Data, Header, Message, MessageAnnotations, MessageId, Properties,
};
use fe2o3_amqp::types::primitives::{SimpleValue, Symbol, Timestamp as AmqpTimestamp, Value};
use postrider_core::{Error, Record, Result, TRACEPARENT, TRACESTATE};
use postrider_encoding::{Composer, Encoder, HeaderRules, format_rfc3339};
use sha2::{Digest, Sha256};

use crate::config::{LongKeys, ServiceBusConfig};
use crate::timing::TimingHeaders;

/// Application property with the event's topic.
pub const TOPIC_PROPERTY: &str = "postrider-topic";
/// Application property with the event's key. It is set only if the session id is the key's hash.
pub const KEY_PROPERTY: &str = "postrider-key";
/// Application property with the event's id. It is set only for a fleet's member, whose message id
/// is a hash of the event's id and the member's name.
const ID_PROPERTY: &str = "postrider-id";
/// Application property with the time of the append.
const TIME_PROPERTY: &str = "postrider-time";
/// Annotation with the partition key.
const PARTITION_KEY: &str = "x-opt-partition-key";
/// Annotation with the time before which receivers do not get the message.
const SCHEDULED_TIME: &str = "x-opt-scheduled-enqueue-time";
/// The property from which Microsoft's clients read the sender's trace context.
const DIAGNOSTIC_ID: &str = "Diagnostic-Id";
/// Properties that the service sets on a message that it dead-letters.
const SERVICE_PROPERTIES: &[&str] = &["DeadLetterReason", "DeadLetterErrorDescription"];
/// Longest session id, partition key and message id, in characters as .NET counts them (UTF-16).
const MAX_KEY_CHARS: usize = 128;
/// The application property with the event's type. It is set only if the subject has another text.
const TYPE_PROPERTY: &str = "postrider-type";
/// The properties that a template may set. The message id and the session id are not among them,
/// because duplicate detection and the order of a key depend on them.
const PROPERTIES: [&str; 5] =
    ["subject", "correlation_id", "to", "reply_to", "reply_to_session_id"];

pub(crate) fn build_composer(config: &ServiceBusConfig) -> Result<Composer> {
    let encoder = Encoder::from_settings(config.encoding, config.source.as_deref())?;
    let rules = HeaderRules {
        reserved: &[SERVICE_PROPERTIES, &[DIAGNOSTIC_ID]].concat(),
        escaped: Some(SERVICE_PROPERTIES),
        attribute_prefix: if config.cloudevents_underscore {
            "cloudEvents_"
        } else {
            "cloudEvents:"
        },
    };
    Composer::new(encoder, &config.message, rules)?.with_properties(&config.properties, &PROPERTIES)
}

/// Encodes records as AMQP messages.
#[derive(Debug, Clone)]
pub(crate) struct MessageEncoder {
    pub(crate) composer: Composer,
    /// The character between `cloudEvents` and an attribute's name (AMQP protocol binding,
    /// 3.1.3.1).
    pub(crate) separator: char,
    pub(crate) long_keys: LongKeys,
    pub(crate) timing: TimingHeaders,
    /// In a fleet, the name of the member that the events come from.
    pub(crate) member: Option<String>,
}

impl MessageEncoder {
    pub(crate) fn new(config: &ServiceBusConfig) -> Result<Self> {
        Ok(Self {
            composer: build_composer(config)?,
            separator: if config.cloudevents_underscore { '_' } else { ':' },
            long_keys: config.long_keys,
            member: None,
            timing: TimingHeaders {
                scheduled_time: config.scheduled_time_header.clone(),
                time_to_live: config.time_to_live_header.clone(),
            },
        })
    }

    /// Encodes a record as a complete message.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if its key is too long and
    /// such keys are refused, or if a header of [`TimingHeaders`] has a bad value.
    pub(crate) fn encode_message(&self, record: &Record) -> Result<Message<Data>> {
        let event = &record.event;
        let session = self.session_id(record)?;
        let composed = self.composer.compose(record)?;
        let encoded = &composed.message;
        if !encoded.content_type.is_ascii() {
            return Err(Error::permanent(
                "the event's content type has non-ASCII characters, which AMQP does not allow",
            ));
        }
        let templated = |name| composed.property(name).map(str::to_owned);
        let properties = Properties {
            subject: templated("subject").or_else(|| Some(event.event_type().as_str().to_owned())),
            content_type: Some(Symbol::from(encoded.content_type.as_str())),
            correlation_id: templated("correlation_id").map(MessageId::String),
            to: templated("to"),
            reply_to: templated("reply_to"),
            reply_to_group_id: templated("reply_to_session_id"),
            ..identity_properties(self.message_id(record), &session)
        };
        let mut application = ApplicationProperties::default();
        for (name, value) in &composed.headers {
            application.insert(name.to_string(), text(&**value));
        }
        // Receivers get these two headers even if they are no valid trace context.
        for (name, value) in event.headers().iter() {
            if name.eq_ignore_ascii_case(TRACEPARENT) || name.eq_ignore_ascii_case(TRACESTATE) {
                application.insert(name.to_owned(), text(value));
            }
        }
        if composed.property("subject").is_some() {
            application.insert(TYPE_PROPERTY.to_owned(), text(event.event_type().as_str()));
        }
        for (name, value) in &encoded.attributes {
            application.insert(format!("cloudEvents{}{name}", self.separator), text(value));
        }
        if let Some(trace) = event.trace() {
            application.insert(DIAGNOSTIC_ID.to_owned(), text(trace.traceparent.as_str()));
            application.insert(TRACEPARENT.to_owned(), text(trace.traceparent));
            if let Some(state) = trace.tracestate {
                application.insert(TRACESTATE.to_owned(), text(state));
            }
        }
        application.insert(TOPIC_PROPERTY.to_owned(), text(event.topic().as_str()));
        application.insert(TIME_PROPERTY.to_owned(), text(format_rfc3339(record.appended_at)));
        if session != event.key().as_str() {
            application.insert(KEY_PROPERTY.to_owned(), text(event.key().as_str()));
        }
        if self.member.is_some() {
            application.insert(ID_PROPERTY.to_owned(), text(event.id().to_string()));
        }
        let mut annotations = build_annotations(&session);
        if let Some(ms) = self.timing.read_scheduled_ms(event.headers())? {
            let time = Value::Timestamp(AmqpTimestamp::from_milliseconds(ms));
            annotations.insert(SCHEDULED_TIME.into(), time);
        }
        let ttl = self.timing.read_time_to_live_ms(event.headers())?;
        Ok(Message {
            header: ttl.is_some().then(|| Header { ttl, ..Header::default() }),
            delivery_annotations: None,
            message_annotations: Some(annotations),
            properties: Some(properties),
            application_properties: Some(application),
            body: Data::from(encoded.body.as_ref()),
            footer: None,
        })
    }

    /// Builds the outer message of a batch. Besides `body`, it has only the first message's id,
    /// session id and partition key.
    ///
    /// # Errors
    /// As [`encode_message`](Self::encode_message).
    pub(crate) fn encode_envelope<B>(&self, first: &Record, body: B) -> Result<Message<B>> {
        let session = self.session_id(first)?;
        Ok(Message {
            header: None,
            delivery_annotations: None,
            message_annotations: Some(build_annotations(&session)),
            properties: Some(identity_properties(self.message_id(first), &session)),
            application_properties: None,
            body,
            footer: None,
        })
    }

    /// Returns the event's id, or in a fleet a hash of that id and the member's name. Two members
    /// may have the same event id, and the service silently drops a repeated message id. The hash
    /// has the form of a UUID, because receivers' inboxes need one.
    fn message_id(&self, record: &Record) -> String {
        let id = record.event.id();
        let Some(member) = &self.member else { return id.to_string() };
        let digest = Sha256::digest(format!("{id}/{member}"));
        let bytes = std::array::from_fn(|index| digest[index]);
        uuid::Builder::from_custom_bytes(bytes).into_uuid().to_string()
    }

    fn session_id(&self, record: &Record) -> Result<String> {
        let key = record.event.key().as_str();
        let chars = key.encode_utf16().count();
        match self.long_keys {
            _ if chars <= MAX_KEY_CHARS => Ok(key.to_owned()),
            LongKeys::Refuse => Err(Error::permanent(format!(
                "the key has {chars} characters, but a Service Bus session id has at most \
                 {MAX_KEY_CHARS}"
            ))
            .with_remedy("use shorter keys, or set long_keys = \"hash\"")),
            LongKeys::Hash => {
                let digest = Sha256::digest(key.as_bytes());
                let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
                Ok(format!("sha256:{hex}"))
            }
        }
    }
}

fn identity_properties(id: String, session: &str) -> Properties {
    Properties {
        message_id: Some(MessageId::String(id)),
        group_id: Some(session.to_owned()),
        ..Properties::default()
    }
}

fn build_annotations(session: &str) -> MessageAnnotations {
    MessageAnnotations::builder().insert(PARTITION_KEY, Value::String(session.to_owned())).build()
}

fn text(value: impl Into<String>) -> SimpleValue {
    SimpleValue::String(value.into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use postrider_core::{
        ContentType, EventId, EventType, Headers, Key, NewEvent, Position, Timestamp, Topic,
        TraceContext,
    };
    use postrider_encoding::Encoding;
    use uuid::Uuid;

    pub(crate) fn encoder(encoding: Encoding, long_keys: LongKeys) -> MessageEncoder {
        MessageEncoder {
            composer: build_composer(&ServiceBusConfig::new().encoding(encoding)).expect("valid"),
            separator: ':',
            long_keys,
            timing: TimingHeaders::default(),
            member: None,
        }
    }

    pub(crate) fn record(number: u128, key: &str, payload: Vec<u8>) -> Record {
        let mut headers = Headers::new();
        headers.insert("Tenant", "50 % \"é\"").expect("valid");
        headers.insert(TOPIC_PROPERTY, "forged").expect("valid");
        let span = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let event = NewEvent::builder(
            Key::new(key).expect("valid"),
            Topic::new("orders").expect("valid"),
            EventType::new("OrderPlaced").expect("valid"),
        )
        .id(EventId::from_uuid(Uuid::from_u128(number)))
        .headers(headers)
        .trace(&TraceContext::new(span, Some("vendor=1".into())).expect("valid"))
        .expect("valid")
        .payload(ContentType::new("application/json").expect("valid"), payload)
        .build()
        .expect("valid")
        .identified(|| EventId::from_uuid(Uuid::nil()));
        let appended_at = Timestamp::from_millis(1_672_671_845_678);
        Record { position: Position::START, appended_at, event }
    }

    fn property(message: &Message<Data>, name: &str) -> Option<String> {
        match message.application_properties.as_ref()?.get(name)? {
            SimpleValue::String(text) => Some(text.clone()),
            other => panic!("{name} is {other:?}"),
        }
    }

    #[test]
    fn each_member_has_its_own_message_id_for_one_event() {
        let record = record(1, "k", Vec::new());
        let ids = ["a", "a", "b"].map(|member| {
            let plain = encoder(Encoding::Plain, LongKeys::Refuse);
            let encoder = MessageEncoder { member: Some(member.to_owned()), ..plain };
            let message = encoder.encode_message(&record).expect("valid");
            let application = message.application_properties.expect("there");
            assert_eq!(application.get(ID_PROPERTY), Some(&text(record.event.id().to_string())));
            message.properties.expect("there").message_id
        });
        assert!(ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
    }

    #[test]
    fn every_field_of_the_mapping() {
        let record = record(1, "Zoë 42", b"{\"a\": 1.0}\n\xff".to_vec());
        let plain =
            encoder(Encoding::Plain, LongKeys::Refuse).encode_message(&record).expect("encoded");
        assert_eq!(&plain.body.0[..], b"{\"a\": 1.0}\n\xff");
        let properties = plain.properties.clone().expect("set");
        let id = "00000000-0000-0000-0000-000000000001";
        assert_eq!(properties.message_id, Some(MessageId::String(id.into())));
        assert_eq!(properties.group_id.as_deref(), Some("Zoë 42"));
        assert_eq!(properties.subject.as_deref(), Some("OrderPlaced"));
        assert_eq!(properties.content_type, Some(Symbol::from("application/json")));
        let annotations = plain.message_annotations.clone().expect("set");
        assert_eq!(annotations.0, super::build_annotations("Zoë 42").0);
        let span = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        for (name, value) in [
            ("Tenant", "50 % \"é\""),
            ("postrider-topic", "orders"),
            ("postrider-time", "2023-01-02T15:04:05.678Z"),
            ("postrider-header-postrider-topic", "forged"),
            ("traceparent", span),
            ("tracestate", "vendor=1"),
            ("Diagnostic-Id", span),
        ] {
            assert_eq!(property(&plain, name).as_deref(), Some(value), "{name}");
        }
        assert_eq!(property(&plain, KEY_PROPERTY), None);
        assert_eq!(plain.application_properties.expect("set").len(), 7);
    }

    #[test]
    fn cloud_events_use_the_amqp_bindings_names() {
        let record = record(1, "k", b"{}".to_vec());
        let binary = encoder(Encoding::CloudEventsBinary, LongKeys::Refuse);
        let for_jms = MessageEncoder { separator: '_', ..binary.clone() };
        let for_jms = for_jms.encode_message(&record).expect("encoded");
        assert_eq!(property(&for_jms, "cloudEvents_type").as_deref(), Some("OrderPlaced"));
        let binary = binary.encode_message(&record).expect("encoded");
        assert_eq!(property(&binary, "cloudEvents:specversion").as_deref(), Some("1.0"));
        assert_eq!(property(&binary, "cloudEvents:type").as_deref(), Some("OrderPlaced"));
        assert_eq!(&binary.body.0[..], b"{}");
        let structured = encoder(Encoding::CloudEventsStructured, LongKeys::Refuse);
        let structured = structured.encode_message(&record).expect("encoded");
        let content_type = structured.properties.clone().expect("set").content_type;
        assert_eq!(content_type, Some(Symbol::from("application/cloudevents+json")));
        assert_eq!(property(&structured, "cloudEvents:type"), None);
        assert!(structured.body.0.starts_with(b"{\"specversion\":\"1.0\""));
    }

    #[test]
    fn long_keys_are_refused_or_hashed_and_short_ones_never() {
        let refuse = encoder(Encoding::Plain, LongKeys::Refuse);
        let hash = encoder(Encoding::Plain, LongKeys::Hash);
        let exact = record(1, &"é".repeat(128), Vec::new());
        for encoder in [&refuse, &hash] {
            let message = encoder.encode_message(&exact).expect("128 characters pass");
            assert_eq!(message.properties.expect("set").group_id, Some("é".repeat(128)));
        }
        // A character outside Unicode's basic plane counts twice, because the service counts UTF-16
        // units.
        for key in ["x".repeat(129), "🐎".repeat(65)] {
            let long = record(1, &key, Vec::new());
            let error = refuse.encode_message(&long).expect_err("too long");
            assert_eq!(error.kind(), postrider_core::ErrorKind::Permanent);
            assert!(error.to_string().contains("128"), "{error}");
            let message = hash.encode_message(&long).expect("hashed");
            let session = message.properties.clone().expect("set").group_id.expect("set");
            assert!(session.starts_with("sha256:") && session.len() == 71, "{session}");
            assert_eq!(property(&message, KEY_PROPERTY), Some(key));
        }
    }

    #[test]
    fn an_event_forges_no_property_of_the_sink_or_the_service() {
        for name in [KEY_PROPERTY, "Postrider-Topic", "DeadLetterReason"] {
            let mut headers = Headers::new();
            headers.insert(name, "forged").expect("valid");
            let mut record = record(1, "k", Vec::new());
            let old = &record.event;
            let event =
                NewEvent::builder(old.key().clone(), old.topic().clone(), old.event_type().clone());
            record.event = event.headers(headers).build().expect("valid").identified(|| old.id());
            let message =
                encoder(Encoding::Plain, LongKeys::Hash).encode_message(&record).expect("valid");
            assert_eq!(property(&message, name), None, "{name}");
            let renamed = property(&message, &format!("postrider-header-{name}"));
            assert_eq!(renamed.as_deref(), Some("forged"), "{name}");
        }
    }
}
