//! The event: what an application appends and a sink delivers.
//!
//! Invariant: every event is within the limits of `limits.rs`. Payload bytes are never inspected or
//! changed.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::limits::{
    MAX_HEADER_NAME_BYTES, MAX_HEADER_VALUE_BYTES, MAX_HEADERS, MAX_NOT_BEFORE_MS,
    MAX_PAYLOAD_BYTES,
};
use crate::names::check_text;
use crate::trace::{TRACEPARENT, TRACESTATE};
use crate::{ContentType, Error, EventType, Key, Result, Timestamp, Topic, TraceContext};

/// The id of an event. It is the same on every delivery, so that brokers and inboxes can drop
/// duplicates.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EventId(Uuid);

impl EventId {
    /// Wraps any UUID. The ids that stores generate are UUIDs of version 7.
    pub const fn from_uuid(id: Uuid) -> Self {
        Self(id)
    }

    /// Returns the UUID.
    pub const fn as_uuid(&self) -> &Uuid {
        &self.0
    }
}

impl std::str::FromStr for EventId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        text.parse().map(Self).map_err(|_| Error::permanent("the event id is not a UUID"))
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// What an append does with an event whose id was appended before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnDuplicate {
    /// Fails with `Permanent` and appends none of the call's events.
    #[default]
    Fail,
    /// Skips the new event and keeps the event that was appended before.
    Ignore,
}

/// The headers of an event: names and values, in insertion order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Headers(Vec<(Box<str>, Box<str>)>);

impl Headers {
    /// Creates an empty set of headers.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Sets a header. If the name exists, ignoring case, its value is replaced.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](crate::ErrorKind::Permanent) if the name is not an RFC 9110 token
    /// (letters, digits and ``!#$%&'*+-.^_`|~``), the value has control characters, or a limit is
    /// exceeded.
    pub fn insert(&mut self, name: &str, value: &str) -> Result<()> {
        check_text("header name", name, MAX_HEADER_NAME_BYTES)?;
        let token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
        if let Some(at) = name.bytes().position(|b| !token(b)) {
            return Err(Error::permanent(format!(
                "header name {name:?} has an illegal character at byte {}",
                at + 1
            ))
            .with_remedy("use letters, digits and !#$%&'*+-.^_`|~"));
        }
        if value.len() > MAX_HEADER_VALUE_BYTES {
            return Err(Error::permanent(format!(
                "value of header {name} has {} bytes; at most {MAX_HEADER_VALUE_BYTES} are allowed",
                value.len()
            )));
        }
        if value.chars().any(|c| c.is_control() && c != '\t') {
            return Err(Error::permanent(format!(
                "value of header {name} has a control character"
            ))
            .with_remedy("encode or remove it"));
        }
        if let Some(slot) = self.0.iter_mut().find(|(have, _)| have.eq_ignore_ascii_case(name)) {
            slot.1 = value.into();
            return Ok(());
        }
        if self.0.len() == MAX_HEADERS {
            return Err(Error::permanent(format!("the event has more than {MAX_HEADERS} headers"))
                .with_remedy("remove some"));
        }
        self.0.push((name.into(), value.into()));
        Ok(())
    }

    /// Returns the value of a header. The case of `name` is ignored.
    pub fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(have, _)| have.eq_ignore_ascii_case(name));
        found.map(|(_, value)| &**value)
    }

    /// Returns all names and values, in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// An event that is ready for `append`: complete and within all limits.
#[derive(Clone, PartialEq, Eq)]
pub struct NewEvent {
    id: Option<EventId>,
    key: Key,
    topic: Topic,
    event_type: EventType,
    content_type: ContentType,
    headers: Headers,
    payload: Bytes,
    not_before: Option<Timestamp>,
}

impl NewEvent {
    /// Returns a builder. Key, topic and type are required.
    pub fn builder(key: Key, topic: Topic, event_type: EventType) -> NewEventBuilder {
        NewEventBuilder {
            id: None,
            key,
            topic,
            event_type,
            content_type: None,
            headers: Headers::new(),
            payload: Bytes::new(),
            not_before: None,
        }
    }

    /// Returns the id, if the caller has set it.
    pub fn id(&self) -> Option<EventId> {
        self.id
    }

    /// Returns the time before which the event is not published, if the caller has set such a time.
    pub fn not_before(&self) -> Option<Timestamp> {
        self.not_before
    }

    /// Sets the id, so that an append of the same event is noticed as a duplicate.
    #[must_use]
    pub fn with_id(self, id: EventId) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Sets a header, and keeps the others.
    ///
    /// # Errors
    /// Fails like [`Headers::insert`].
    pub fn with_header(mut self, name: &str, value: &str) -> Result<Self> {
        self.headers.insert(name, value).map(|()| self)
    }

    /// Delays the event until `time`, as [`NewEventBuilder::not_before`] does.
    ///
    /// # Errors
    /// `Permanent` for a time outside the years 1970 to 9999.
    pub fn with_not_before(self, time: impl Into<SystemTime>) -> Result<Self> {
        Ok(Self { not_before: Some(to_due_time(time.into())?), ..self })
    }

    /// Counts the bytes of key, topic, type, headers and payload.
    pub(crate) fn content_bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(name, value)| name.len() + value.len());
        self.payload.len()
            + headers.sum::<usize>()
            + self.key.as_str().len()
            + self.topic.as_str().len()
            + self.event_type.as_str().len()
    }

    /// Converts the new event into an [`Event`]. If the event has no id yet, `fresh` generates the
    /// id.
    pub fn identified(self, fresh: impl FnOnce() -> EventId) -> Event {
        let id = self.id.unwrap_or_else(fresh);
        Event(Arc::new(Fields { id, new: Self { id: Some(id), ..self } }))
    }
}

impl fmt::Debug for NewEvent {
    /// Leaves out the payload and header values, which must never reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewEvent")
            .field("id", &self.id)
            .field("key", &self.key)
            .field("topic", &self.topic)
            .field("type", &self.event_type)
            .field("payload_bytes", &self.payload.len())
            .finish_non_exhaustive()
    }
}

/// Collects the optional parts of a [`NewEvent`].
#[derive(Debug, Clone)]
#[must_use]
pub struct NewEventBuilder {
    id: Option<EventId>,
    key: Key,
    topic: Topic,
    event_type: EventType,
    content_type: Option<ContentType>,
    headers: Headers,
    payload: Bytes,
    not_before: Option<SystemTime>,
}

impl NewEventBuilder {
    /// Sets the id. If no id is set, `append` generates a UUIDv7.
    pub fn id(mut self, id: EventId) -> Self {
        self.id = Some(id);
        self
    }

    /// Delays the event until `time`, by the database's clock. The event waits in the database, and
    /// the outbox can cancel it meanwhile. Once it is due, it follows the events of its key that
    /// are already in the outbox.
    ///
    /// The time is rounded up to a millisecond. The Cosmos DB store refuses delayed events.
    pub fn not_before(mut self, time: impl Into<SystemTime>) -> Self {
        self.not_before = Some(time.into());
        self
    }

    /// Sets the payload and its media type.
    pub fn payload(mut self, content_type: ContentType, payload: impl Into<Bytes>) -> Self {
        self.content_type = Some(content_type);
        self.payload = payload.into();
        self
    }

    /// Sets the headers, replacing any that were set before.
    pub fn headers(mut self, headers: Headers) -> Self {
        self.headers = headers;
        self
    }

    /// Adds the caller's span as the headers `traceparent` and `tracestate`.
    ///
    /// # Errors
    /// Fails like [`Headers::insert`].
    pub fn trace(mut self, trace: &TraceContext) -> Result<Self> {
        self.headers.insert(TRACEPARENT, &trace.traceparent)?;
        if let Some(state) = &trace.tracestate {
            self.headers.insert(TRACESTATE, state)?;
        }
        Ok(self)
    }

    /// Builds the event.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](crate::ErrorKind::Permanent) if the payload is larger than
    /// [`MAX_PAYLOAD_BYTES`], or `not_before` is outside the years 1970 to 9999.
    pub fn build(self) -> Result<NewEvent> {
        if self.payload.len() > MAX_PAYLOAD_BYTES {
            return Err(Error::permanent(format!(
                "payload of {} (key {}) has {} bytes, but only {MAX_PAYLOAD_BYTES} are allowed",
                self.event_type,
                self.key,
                self.payload.len()
            ))
            .with_remedy("store the content elsewhere and send a reference"));
        }
        let content_type = match self.content_type {
            Some(content_type) => content_type,
            None => ContentType::new("application/octet-stream")?,
        };
        Ok(NewEvent {
            id: self.id,
            key: self.key,
            topic: self.topic,
            event_type: self.event_type,
            content_type,
            headers: self.headers,
            payload: self.payload,
            not_before: self.not_before.map(to_due_time).transpose()?,
        })
    }
}

/// Converts `time` to a timestamp. It rounds up, so that no event is published early.
fn to_due_time(time: SystemTime) -> Result<Timestamp> {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).ok();
    let ms = since.and_then(|since| u64::try_from(since.as_nanos().div_ceil(1_000_000)).ok());
    ms.filter(|ms| *ms <= MAX_NOT_BEFORE_MS).map(Timestamp::from_millis).ok_or_else(|| {
        Error::permanent("not_before is outside the years 1970 to 9999")
            .with_remedy("check the time's unit")
    })
}

/// An appended event. Clones share its data.
#[derive(Clone, PartialEq, Eq)]
pub struct Event(Arc<Fields>);

#[derive(PartialEq, Eq)]
struct Fields {
    id: EventId,
    new: NewEvent,
}

impl Event {
    /// Returns the id, which is the same on every delivery.
    pub fn id(&self) -> EventId {
        self.0.id
    }

    /// Returns the key. Events with the same key are delivered in order.
    pub fn key(&self) -> &Key {
        &self.0.new.key
    }

    /// Returns the topic, which says where the event goes.
    pub fn topic(&self) -> &Topic {
        &self.0.new.topic
    }

    /// Returns the type, such as `OrderPlaced`.
    pub fn event_type(&self) -> &EventType {
        &self.0.new.event_type
    }

    /// Returns the payload's media type.
    pub fn content_type(&self) -> &ContentType {
        &self.0.new.content_type
    }

    /// Returns the headers.
    pub fn headers(&self) -> &Headers {
        &self.0.new.headers
    }

    /// Returns the payload exactly as it was appended.
    pub fn payload(&self) -> &Bytes {
        &self.0.new.payload
    }

    /// Returns the producer's trace context, if the headers have a valid `traceparent`.
    pub fn trace(&self) -> Option<TraceContext> {
        let headers = self.headers();
        let state = headers.get(TRACESTATE).map(str::to_owned);
        TraceContext::new(headers.get(TRACEPARENT)?, state).ok()
    }

    /// Returns the time until which a store must delay the event. An event that was read from a
    /// feed has no such time.
    pub fn not_before(&self) -> Option<Timestamp> {
        self.0.new.not_before
    }

    /// Returns a copy without [`not_before`](Self::not_before), as a feed shows it.
    #[must_use]
    pub fn to_due(&self) -> Self {
        NewEvent { not_before: None, ..self.0.new.clone() }.identified(|| self.id())
    }

    /// Returns a copy with another id, for a replay that asks for new ids.
    #[must_use]
    pub fn with_id(&self, id: EventId) -> Self {
        Self(Arc::new(Fields { id, new: NewEvent { id: Some(id), ..self.0.new.clone() } }))
    }

    /// Returns how many bytes the event counts for in limits on memory and batch size: its texts,
    /// headers and payload, plus [`Event::OVERHEAD_BYTES`].
    pub fn cost_bytes(&self) -> usize {
        Self::OVERHEAD_BYTES + self.0.new.content_bytes()
    }

    /// The memory that the relay needs for each record in flight, in addition to its content.
    ///
    /// The data structures take about 600 bytes. But resident memory grows by 1.9 kB for each
    /// record, because one thread allocates the record and another thread frees it (measured from
    /// SQLite to JSON lines, with 200-byte payloads). The constant is that measurement, rounded up
    /// to a power of two.
    pub const OVERHEAD_BYTES: usize = 2_048;
}

impl fmt::Debug for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0.new, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn builder() -> NewEventBuilder {
        NewEvent::builder(
            Key::new("k").expect("valid"),
            Topic::new("t").expect("valid"),
            EventType::new("E").expect("valid"),
        )
    }

    #[test]
    fn an_oversize_payload_is_refused_with_its_size_and_a_remedy() {
        let json = ContentType::new("application/json").expect("valid");
        let fits = builder().payload(json.clone(), vec![0; MAX_PAYLOAD_BYTES]).build();
        assert!(fits.is_ok());
        let error = builder().payload(json, vec![0; MAX_PAYLOAD_BYTES + 1]).build().map(drop);
        let text = error.map_err(|e| e.to_string()).expect_err("too large");
        assert!(text.contains("16777217 bytes") && text.contains("send a reference"), "{text}");
    }

    #[test]
    fn header_names_and_values_are_checked() {
        let mut headers = Headers::new();
        for name in ["", "a b", "a\nb", "é", "a:b"] {
            assert!(headers.insert(name, "v").is_err(), "{name:?}");
        }
        assert!(headers.insert("a", "x\r\ny").is_err());
        headers.insert("Trace", "1").expect("valid");
        headers.insert("trace", "2").expect("replaces");
        assert_eq!(headers.iter().collect::<Vec<_>>(), [("Trace", "2")]);
        assert_eq!(headers.get("TRACE"), Some("2"));
        for i in 1..MAX_HEADERS {
            headers.insert(&format!("h{i}"), "").expect("within the limit");
        }
        assert!(headers.insert("one-more", "").is_err());
    }

    #[test]
    fn debug_shows_neither_payload_nor_header_values() {
        let mut headers = Headers::new();
        headers.insert("authorization", "hunter2").expect("valid");
        let json = ContentType::new("application/json").expect("valid");
        let event = builder().headers(headers).payload(json, "s3cret").build().expect("valid");
        let event = event.identified(|| EventId::from_uuid(Uuid::nil()));
        let text = format!("{event:?}");
        assert!(!text.contains("s3cret") && !text.contains("hunter2"), "{text}");
    }

    #[test]
    fn trace_context_travels_in_the_headers() {
        let trace =
            TraceContext::new("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", None)
                .expect("W3C form");
        let event = builder().trace(&trace).expect("valid").build().expect("valid");
        let event = event.identified(|| EventId::from_uuid(Uuid::nil()));
        assert_eq!(event.trace(), Some(trace));
        assert!(TraceContext::new("00-zz-b7ad6b7169203331-01", None).is_err());
    }

    #[test]
    fn a_time_is_rounded_up_and_must_be_in_the_years_that_every_store_has() {
        let due = |time: SystemTime| builder().not_before(time).build().ok()?.not_before();
        let moment = std::time::Duration::from_micros(1);
        let last = Timestamp::from_millis(MAX_NOT_BEFORE_MS);
        assert_eq!(due(SystemTime::UNIX_EPOCH + moment), Some(Timestamp::from_millis(1)));
        assert_eq!(due(last.into()), Some(last));
        assert!(builder().not_before(SystemTime::from(last) + moment).build().is_err());
        assert!(builder().not_before(SystemTime::UNIX_EPOCH - moment).build().is_err());
    }
}
