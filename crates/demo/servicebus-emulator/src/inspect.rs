//! Read-only views of an entity's messages and counters, for tests.
//!
//! Invariant: a view changes nothing, and does not run due timers.

use std::collections::BTreeMap;
use std::time::Duration;

use fe2o3_amqp_types::messaging::annotations::OwnedKey;
use fe2o3_amqp_types::primitives::SimpleValue;
use serde_amqp::Value;
use serde_amqp::primitives::Symbol;

use crate::broker::key;
use crate::broker::message::{Message, format_id};
use crate::broker::queue::{QueuedMessage, State};
use crate::shared::{Counts, Shared};

/// The state of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageState {
    /// The message waits for a receiver.
    Active,
    /// A receiver holds the message's lock.
    Locked,
    /// The message can be received only by its sequence number.
    Deferred,
    /// The message becomes available at its scheduled time.
    Scheduled,
}

/// A property's or an annotation's value.
#[derive(Debug, Clone, PartialEq)]
pub enum PropertyValue {
    /// A null value.
    Null,
    /// A string.
    Text(String),
    /// A symbol.
    Symbol(String),
    /// A boolean.
    Boolean(bool),
    /// An integer of any width.
    Integer(i128),
    /// A floating-point number.
    Float(f64),
    /// Milliseconds since 1970.
    Timestamp(i64),
    /// A UUID.
    Uuid(uuid::Uuid),
    /// Bytes.
    Binary(Vec<u8>),
    /// Anything else, as text.
    Other(String),
}

/// A message as it is stored.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct StoredMessage {
    /// The message's sequence number in its entity.
    pub sequence_number: i64,
    /// The message's state.
    pub state: MessageState,
    /// The number of unsuccessful deliveries.
    pub delivery_count: u32,
    /// The message id, formatted as text whatever its AMQP type is.
    pub message_id: Option<String>,
    /// The session id, which AMQP calls `group-id`.
    pub session_id: Option<String>,
    /// The subject, which Service Bus also calls the label.
    pub subject: Option<String>,
    /// The media type of the body.
    pub content_type: Option<String>,
    /// The correlation id, formatted as text whatever its AMQP type is.
    pub correlation_id: Option<String>,
    /// The `reply-to` address.
    pub reply_to: Option<String>,
    /// The `to` address.
    pub to: Option<String>,
    /// The time to live from the message's header.
    pub time_to_live: Option<Duration>,
    /// The `durable` flag from the message's header.
    pub durable: bool,
    /// Application properties.
    pub application_properties: BTreeMap<String, PropertyValue>,
    /// Message annotations as they were sent.
    pub annotations: BTreeMap<String, PropertyValue>,
    /// The concatenated bytes of the message's data sections.
    pub body: Vec<u8>,
    /// The size of the whole encoded message, as it was sent.
    pub wire_bytes: usize,
    /// The reason for which the message was dead-lettered.
    pub dead_letter_reason: Option<String>,
    /// The description that accompanies the dead-letter reason.
    pub dead_letter_description: Option<String>,
}

/// A read-only view of a queue, topic, subscription or dead-letter queue.
#[derive(Debug, Clone)]
pub struct EntityView<'a> {
    pub(crate) shared: &'a Shared,
    pub(crate) path: String,
}

impl EntityView<'_> {
    /// Returns all messages by sequence number; none if the entity does not exist.
    #[must_use]
    pub fn messages(&self) -> Vec<StoredMessage> {
        let all = self.shared.broker.inspect(&self.path, |queue| {
            queue.messages().map(StoredMessage::from_queued).collect()
        });
        all.unwrap_or_default()
    }

    /// Returns all messages in the entity's dead-letter queue.
    #[must_use]
    pub fn dead_letters(&self) -> Vec<StoredMessage> {
        let path = format!("{}/$DeadLetterQueue", self.path);
        EntityView { shared: self.shared, path }.messages()
    }

    /// Returns the entity's counters.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.shared.counts(&key(&self.path))
    }
}

impl StoredMessage {
    fn from_queued(stored: &QueuedMessage) -> Self {
        let message: &Message = &stored.message;
        let properties = &message.properties;
        let dead_letter = stored.dead_letter.as_ref();
        Self {
            sequence_number: stored.sequence_number,
            state: match stored.state {
                State::Ready => MessageState::Active,
                State::Locked { .. } => MessageState::Locked,
                State::Deferred => MessageState::Deferred,
                State::Scheduled { .. } => MessageState::Scheduled,
            },
            delivery_count: stored.delivery_count,
            message_id: message.message_id(),
            session_id: message.session_id().map(str::to_owned),
            subject: properties.subject.clone(),
            content_type: properties.content_type.as_ref().map(|symbol| symbol.0.clone()),
            correlation_id: properties.correlation_id.as_ref().map(format_id),
            reply_to: properties.reply_to.clone(),
            to: properties.to.clone(),
            time_to_live: message.header.ttl.map(|ms| Duration::from_millis(u64::from(ms))),
            durable: message.header.durable,
            application_properties: application_properties(message),
            annotations: annotations(message),
            body: message.data(),
            wire_bytes: message.size,
            dead_letter_reason: dead_letter.and_then(|dead_letter| dead_letter.reason.clone()),
            dead_letter_description: dead_letter
                .and_then(|dead_letter| dead_letter.description.clone()),
        }
    }
}

fn application_properties(message: &Message) -> BTreeMap<String, PropertyValue> {
    let properties = message.application_properties().unwrap_or_default();
    let values = properties.iter().map(|(name, value)| (name.clone(), simple_value(value)));
    values.collect()
}

fn annotations(message: &Message) -> BTreeMap<String, PropertyValue> {
    let named = message.annotations.iter().map(|(name, value)| match name {
        OwnedKey::Symbol(Symbol(name)) => (name.clone(), any_value(value)),
        OwnedKey::Ulong(number) => (number.to_string(), any_value(value)),
    });
    named.collect()
}

fn simple_value(value: &SimpleValue) -> PropertyValue {
    match value {
        SimpleValue::Null => PropertyValue::Null,
        SimpleValue::Bool(value) => PropertyValue::Boolean(*value),
        SimpleValue::Ubyte(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Ushort(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Uint(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Ulong(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Byte(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Short(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Int(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Long(value) => PropertyValue::Integer(i128::from(*value)),
        SimpleValue::Float(value) => PropertyValue::Float(f64::from(value.0)),
        SimpleValue::Double(value) => PropertyValue::Float(value.0),
        SimpleValue::Timestamp(value) => PropertyValue::Timestamp(value.milliseconds()),
        SimpleValue::Uuid(value) => PropertyValue::Uuid(uuid::Uuid::from_bytes(*value.as_inner())),
        SimpleValue::Binary(value) => PropertyValue::Binary(value.to_vec()),
        SimpleValue::String(value) => PropertyValue::Text(value.clone()),
        SimpleValue::Symbol(value) => PropertyValue::Symbol(value.0.clone()),
        other => PropertyValue::Other(format!("{other:?}")),
    }
}

fn any_value(value: &Value) -> PropertyValue {
    match crate::request::to_simple_value(value) {
        Some(simple) => simple_value(&simple),
        None => PropertyValue::Other(format!("{value:?}")),
    }
}
