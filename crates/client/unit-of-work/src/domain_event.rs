//! Domain events: the application's own event types, and their conversion to a `NewEvent`.
//!
//! Invariant: `TYPE` and `TOPIC` are constants, so that renaming a struct changes no message.

use std::any::Any;

use postrider_core::application_codes::MESSAGE_INVALID;
use postrider_core::{
    ContentType, Error, EventType, Headers, Key, NewEvent, NewEventBuilder, Received, Result, Topic,
};

/// Name of the header that carries [`DomainEvent::VERSION`].
pub const EVENT_VERSION: &str = "event-version";

/// A type that `serde` can write as JSON. It exists so that the compiler reports a missing derive
/// of `Serialize`, and not a sealed trait.
pub trait ToJson: serde::Serialize {}

impl<T: serde::Serialize> ToJson for T {}

/// Something that happened in the application. Derive it: `#[derive(serde::Serialize,
/// DomainEvent)]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a domain event",
    label = "not a domain event",
    note = "derive it: `#[derive(serde::Serialize, DomainEvent)]` with `#[event(…)]`"
)]
pub trait DomainEvent: ToJson {
    /// What happened, for example `OrderPlaced`; the message's type or subject.
    const TYPE: &'static str;
    /// The version of the payload's schema, starting at 1. It is sent in the header
    /// [`EVENT_VERSION`].
    const VERSION: u32;
    /// The topic that the event is sent to.
    const TOPIC: &'static str;
    /// The types under which events are sent. Only an enum has several.
    const SENT_TYPES: &'static [&'static str] = &[Self::TYPE];

    /// Returns the key, such as the order's id. Events with the same key keep their order.
    fn key(&self) -> String;

    /// Returns the type under which this event is sent.
    fn sent_type(&self) -> &'static str {
        Self::TYPE
    }

    /// Converts the domain event into an event for `append`, with its fields as the JSON payload.
    /// Add more with [`with_id`](NewEvent::with_id) and [`with_header`](NewEvent::with_header).
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if it cannot be serialised,
    /// its key is empty or too long, or its payload is too large.
    fn to_event(&self) -> Result<NewEvent>
    where
        Self: Sized,
    {
        to_builder(self, to_json(self)?)?.build()
    }

    /// Returns whether a received event has this type's topic and name, in any version.
    fn matches(event: &Received) -> bool {
        event.topic == Self::TOPIC && Self::SENT_TYPES.contains(&event.event_type.as_str())
    }

    /// Reads the JSON payload of an event that [matches](Self::matches).
    ///
    /// # Errors
    /// The code `message.invalid`, if the event does not match, or its payload does not fit.
    fn read(event: &Received) -> Result<Self>
    where
        Self: serde::de::DeserializeOwned,
    {
        let refuse = |problem: &str| {
            Error::permanent(format!("{event} {problem} {}", Self::TYPE)).with_code(MESSAGE_INVALID)
        };
        if !Self::matches(event) {
            return Err(refuse("is no").with_remedy("call matches first"));
        }
        let read: Self = serde_json::from_slice(&event.payload).map_err(|error| {
            refuse("has a payload that does not fit").with_source(hide_values(error))
        })?;
        // Without a tag in the payload, serde takes the first variant that fits.
        if read.sent_type() != event.event_type {
            let remedy = "tag the variants, as with #[serde(tag = \"type\")]";
            return Err(refuse("has the payload of another variant of").with_remedy(remedy));
        }
        Ok(read)
    }
}

/// Keeps only the position of an error whose text may quote a value.
fn hide_values(error: serde_json::Error) -> serde_json::Error {
    if !error.is_data() || error.to_string().starts_with("missing field") {
        return error;
    }
    // serde_json reads the position back from this text.
    let (line, column) = (error.line(), error.column());
    serde::de::Error::custom(format_args!("unexpected value at line {line} column {column}"))
}

/// Marks an event that can be raised on the entity `T`. The derive implements it for
/// `#[event(entity = T)]`.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event of `{T}`",
    label = "this event belongs to another entity, or to no entity",
    note = "set the event's entity with `#[event(entity = …)]`"
)]
pub trait EventOf<T: ?Sized>: DomainEvent + Send + Sync + 'static {}

/// A type-erased domain event. A handler gets the type back by a downcast.
pub(crate) trait AnyEvent: Any + Send + Sync {
    fn event_type(&self) -> &'static str;
    fn key(&self) -> String;
    fn to_json(&self) -> Result<Vec<u8>>;
    fn to_builder(&self, payload: Vec<u8>) -> Result<NewEventBuilder>;
}

impl<E: DomainEvent + Send + Sync + 'static> AnyEvent for E {
    fn event_type(&self) -> &'static str {
        self.sent_type()
    }

    fn key(&self) -> String {
        DomainEvent::key(self)
    }

    fn to_json(&self) -> Result<Vec<u8>> {
        to_json(self)
    }

    fn to_builder(&self, payload: Vec<u8>) -> Result<NewEventBuilder> {
        to_builder(self, payload)
    }
}

fn to_json<E: DomainEvent>(event: &E) -> Result<Vec<u8>> {
    serde_json::to_vec(event).map_err(|e| {
        Error::permanent(format!("event {} cannot be serialised as JSON", E::TYPE)).with_source(e)
    })
}

/// Returns a builder with the domain event's key, topic, type, version header and JSON payload.
fn to_builder<E: DomainEvent>(event: &E, payload: Vec<u8>) -> Result<NewEventBuilder> {
    let mut headers = Headers::new();
    headers.insert(EVENT_VERSION, &E::VERSION.to_string())?;
    let key = Key::new(DomainEvent::key(event))?;
    Ok(NewEvent::builder(key, Topic::new(E::TOPIC)?, EventType::new(event.sent_type())?)
        .headers(headers)
        .payload(ContentType::new("application/json")?, payload))
}
