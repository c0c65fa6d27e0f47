//! Decodes the parts of a message that the broker needs, and encodes the message for receivers.
//!
//! Invariant: a receiver gets the exact bytes of the body and the footer. The same holds for the
//! application properties, unless a settlement or dead-lettering has changed them.

use bytes::Bytes;
use fe2o3_amqp_types::messaging::annotations::{Annotations, OwnedKey};
use fe2o3_amqp_types::messaging::{
    ApplicationProperties, Header, MessageAnnotations, MessageId, Properties,
};
use fe2o3_amqp_types::primitives::SimpleValue;
use serde_amqp::Value;
use serde_amqp::described::Described;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::{Symbol, Timestamp};

use crate::refusal::{Refusal, condition};
use crate::wire::{self, Malformed, scan};

/// The longest message id, session id or partition key, in characters.
const ID_CHARS_MAX: usize = 128;
/// The most messages of one batch.
pub(crate) const BATCH_MESSAGES_MAX: usize = 4_500;

const HEADER: u64 = 0x70;
const MESSAGE_ANNOTATIONS: u64 = 0x72;
const DELIVERY_ANNOTATIONS: u64 = 0x71;
const PROPERTIES: u64 = 0x73;
const APPLICATION_PROPERTIES: u64 = 0x74;
const DATA: u64 = 0x75;
const SEQUENCE: u64 = 0x76;
const VALUE: u64 = 0x77;
const FOOTER: u64 = 0x78;

pub(crate) const PARTITION_KEY: &str = "x-opt-partition-key";
pub(crate) const SCHEDULED_TIME: &str = "x-opt-scheduled-enqueue-time";

/// A message as it was sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Message {
    pub header: Header,
    pub annotations: Annotations,
    pub properties: Properties,
    /// The encoded application-properties section; empty if the message has none.
    pub application_properties: Bytes,
    /// The encoded sections of the body and the footer.
    pub body: Bytes,
    /// The message's size in bytes, as it was sent.
    pub size: usize,
}

/// The metadata that a receiver gets with a message.
pub(crate) struct Envelope<'a> {
    pub sequence_number: i64,
    pub enqueued_ms: i64,
    pub delivery_count: u32,
    pub locked_until_ms: Option<i64>,
    /// The value of `x-opt-message-state`: 0 for active, 1 for deferred, 2 for scheduled.
    pub state: i32,
    pub dead_letter: Option<&'a DeadLetterInfo>,
}

/// Why and from where a message became a dead letter.
#[derive(Debug, Clone)]
pub(crate) struct DeadLetterInfo {
    pub source: String,
    pub reason: Option<String>,
    pub description: Option<String>,
}

impl Message {
    /// Splits an encoded message into its sections, and decodes those that the broker needs.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        // Copy the bytes. Otherwise one small message would keep the whole read buffer in memory.
        let bytes = Bytes::copy_from_slice(bytes);
        let mut message = Self { size: bytes.len(), ..Self::default() };
        let mut body: Option<(usize, usize)> = None;
        for section in scan::split_sections(&bytes)? {
            let whole = bytes.slice(section.whole.clone());
            match section.code {
                HEADER => message.header = wire::decode(&whole)?,
                DELIVERY_ANNOTATIONS => {}
                MESSAGE_ANNOTATIONS => {
                    message.annotations = wire::decode::<MessageAnnotations>(&whole)?.0;
                }
                PROPERTIES => message.properties = wire::decode(&whole)?,
                APPLICATION_PROPERTIES => message.application_properties = whole,
                DATA | SEQUENCE | VALUE | FOOTER => {
                    let start = body.map_or(section.whole.start, |(start, _)| start);
                    body = Some((start, section.whole.end));
                }
                _ => return Err(Malformed("a message has an unknown section")),
            }
        }
        if let Some((start, end)) = body {
            message.body = bytes.slice(start..end);
        }
        Ok(message)
    }

    /// Decodes a batch: an outer message whose data sections each hold one whole message.
    pub(crate) fn decode_batch(bytes: &[u8]) -> Result<Vec<Self>, Refusal> {
        let mut messages = Vec::new();
        for section in scan::split_sections(bytes)? {
            if section.code != DATA {
                continue;
            }
            if messages.len() == BATCH_MESSAGES_MAX {
                let description = format!("A batch has at most {BATCH_MESSAGES_MAX} messages.");
                return Err(Refusal::new(condition::NOT_ALLOWED, description));
            }
            let value = bytes.get(section.value).unwrap_or_default();
            let inner = scan::binary_range(value).and_then(|inner| value.get(inner));
            let inner = inner.ok_or(Malformed("a data section is not binary"))?;
            messages.push(Self::decode(inner)?);
        }
        if messages.is_empty() {
            return Err(Refusal::new(condition::ARGUMENT_ERROR, "The batch has no messages."));
        }
        Ok(messages)
    }

    pub(crate) fn session_id(&self) -> Option<&str> {
        self.properties.group_id.as_deref()
    }

    /// Returns the message id in the form that duplicate detection compares.
    pub(crate) fn message_id(&self) -> Option<String> {
        self.properties.message_id.as_ref().map(format_id)
    }

    /// Gives the message a random id if it has none. Clients expect an id on every message that
    /// they receive.
    pub(crate) fn ensure_id(&mut self) {
        let id = &mut self.properties.message_id;
        if id.is_none() {
            *id = Some(MessageId::String(uuid::Uuid::new_v4().simple().to_string()));
        }
    }

    pub(crate) fn partition_key(&self) -> Option<&str> {
        match self.annotation(PARTITION_KEY)? {
            Value::String(key) => Some(key),
            _ => None,
        }
    }

    /// Returns the key that decides the partition in an entity with duplicate detection or
    /// sessions: the session id, else the partition key, else the message id.
    pub(crate) fn routing_key(&self) -> Option<String> {
        let key = self.session_id().or_else(|| self.partition_key());
        key.map(str::to_owned).or_else(|| self.message_id())
    }

    /// Returns the scheduled enqueue time, in milliseconds since 1970.
    pub(crate) fn scheduled_ms(&self) -> Option<i64> {
        match self.annotation(SCHEDULED_TIME)? {
            Value::Timestamp(time) => Some(time.milliseconds()),
            _ => None,
        }
    }

    pub(crate) fn annotation(&self, name: &str) -> Option<&Value> {
        let key = OwnedKey::from(name);
        self.annotations.get(&key)
    }

    /// Checks that an entity may accept the message.
    pub(crate) fn check(&self, requires_session: bool) -> Result<(), Refusal> {
        let argument = |text: String| Err(Refusal::new(condition::ARGUMENT_ERROR, text));
        let session = self.session_id().filter(|session| !session.is_empty());
        if requires_session && session.is_none() {
            let text = "The SessionId was not set on a message, and the entity requires sessions.";
            return Err(Refusal::new(condition::NOT_ALLOWED, text));
        }
        let message_id = self.message_id();
        let key = self.partition_key();
        for (name, id) in [
            ("SessionId", self.session_id()),
            ("MessageId", message_id.as_deref()),
            ("PartitionKey", key),
        ] {
            if id.is_some_and(|id| id.chars().count() > ID_CHARS_MAX) {
                return argument(format!("{name} has more than {ID_CHARS_MAX} characters."));
            }
        }
        if let (Some(session), Some(key)) = (session, key)
            && session != key
        {
            return argument("PartitionKey and SessionId must be the same.".to_owned());
        }
        Ok(())
    }

    /// Encodes the message for a receiver, with the broker's metadata from `envelope`.
    pub(crate) fn encode(&self, envelope: &Envelope<'_>) -> Result<Bytes, Malformed> {
        let mut bytes = wire::encode(&self.header_for(envelope))?;
        bytes.extend(wire::encode(&MessageAnnotations(self.annotations_for(envelope)))?);
        bytes.extend(wire::encode(&self.properties)?);
        match envelope.dead_letter {
            Some(dead_letter) => bytes.extend(wire::encode(&self.properties_with(dead_letter)?)?),
            None => bytes.extend(&self.application_properties),
        }
        bytes.extend(&self.body);
        Ok(bytes.into())
    }

    /// Encodes the message for storage; [`Self::decode`] restores it.
    pub(crate) fn to_bytes(&self) -> Result<Vec<u8>, Malformed> {
        let mut bytes = wire::encode(&self.header)?;
        bytes.extend(wire::encode(&MessageAnnotations(self.annotations.clone()))?);
        bytes.extend(wire::encode(&self.properties)?);
        bytes.extend(&self.application_properties);
        bytes.extend(&self.body);
        Ok(bytes)
    }

    /// Builds the header with every field, because clients treat a missing field as unknown, not as
    /// its default.
    fn header_for(&self, envelope: &Envelope<'_>) -> Value {
        let fields = vec![
            Value::Bool(self.header.durable),
            Value::Ubyte(self.header.priority.0),
            self.header.ttl.map_or(Value::Null, Value::Uint),
            Value::Bool(envelope.delivery_count == 0),
            Value::Uint(envelope.delivery_count),
        ];
        let descriptor = Descriptor::Code(HEADER);
        Value::Described(Box::new(Described { descriptor, value: Value::List(fields) }))
    }

    fn annotations_for(&self, envelope: &Envelope<'_>) -> Annotations {
        let mut annotations = self.annotations.clone();
        let mut put = |name: &str, value: Value| annotations.insert(OwnedKey::from(name), value);
        put("x-opt-sequence-number", Value::Long(envelope.sequence_number));
        put("x-opt-enqueued-time", to_timestamp(envelope.enqueued_ms));
        put("x-opt-message-state", Value::Int(envelope.state));
        if let Some(until) = envelope.locked_until_ms {
            put("x-opt-locked-until", to_timestamp(until));
        }
        if let Some(dead_letter) = envelope.dead_letter {
            put("x-opt-deadletter-source", Value::String(dead_letter.source.clone()));
        }
        annotations
    }

    fn properties_with(
        &self,
        dead_letter: &DeadLetterInfo,
    ) -> Result<ApplicationProperties, Malformed> {
        let mut properties = self.application_properties()?;
        let mut put = |name: &str, text: &Option<String>| {
            if let Some(text) = text {
                properties.insert(name.to_owned(), SimpleValue::String(text.clone()));
            }
        };
        put("DeadLetterReason", &dead_letter.reason);
        put("DeadLetterErrorDescription", &dead_letter.description);
        Ok(properties)
    }

    pub(crate) fn application_properties(&self) -> Result<ApplicationProperties, Malformed> {
        if self.application_properties.is_empty() {
            return Ok(ApplicationProperties::default());
        }
        wire::decode(&self.application_properties)
    }

    /// Returns the concatenated bytes of all data sections. The result is empty if the body is an
    /// AMQP value or sequence.
    pub(crate) fn data(&self) -> Vec<u8> {
        let mut data = Vec::new();
        for section in scan::split_sections(&self.body).unwrap_or_default() {
            let value = self.body.get(section.value).unwrap_or_default();
            if section.code == DATA
                && let Some(inner) = scan::binary_range(value)
            {
                data.extend(value.get(inner).unwrap_or_default());
            }
        }
        data
    }

    /// Sets the application properties that a receiver passed when it abandoned, deferred or
    /// dead-lettered the message.
    pub(crate) fn change_properties(
        &mut self,
        changes: impl IntoIterator<Item = (String, SimpleValue)>,
    ) -> Result<(), Malformed> {
        let mut properties = self.application_properties()?;
        properties.0.as_inner_mut().extend(changes);
        self.application_properties = wire::encode(&properties)?.into();
        Ok(())
    }
}

/// Formats a message id of any type as text.
pub(crate) fn format_id(id: &MessageId) -> String {
    match id {
        MessageId::String(text) => text.clone(),
        MessageId::Ulong(number) => number.to_string(),
        MessageId::Uuid(id) => uuid::Uuid::from_bytes(*id.as_inner()).to_string(),
        MessageId::Binary(bytes) => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
    }
}

/// Converts milliseconds since 1970 to an AMQP timestamp.
pub(crate) fn to_timestamp(ms: i64) -> Value {
    Value::Timestamp(Timestamp::from_milliseconds(ms))
}

/// Returns the text of a string or a symbol. Clients send either.
pub(crate) fn as_text(value: &Value) -> Option<&str> {
    match value {
        Value::String(text) | Value::Symbol(Symbol(text)) => Some(text),
        _ => None,
    }
}
