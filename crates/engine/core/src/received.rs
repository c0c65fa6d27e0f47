//! An event as its receiver gets it, whichever broker has carried it.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::{Event, EventId, Timestamp};

/// An event that was decoded from a broker's message, a webhook or the HTTP feed.
///
/// Unlike an [`Event`], it need not be within the limits, because brokers add headers of their own.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Received {
    /// The id, which is the same on every delivery.
    pub id: EventId,
    /// The key. Events with the same key arrive in order.
    pub key: String,
    /// The topic that the event was appended with.
    pub topic: String,
    /// The type, such as `OrderPlaced`.
    pub event_type: String,
    /// The payload's media type.
    pub content_type: String,
    /// The headers. A decoder gives their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The payload, exactly as it was appended.
    pub payload: Bytes,
    /// When the event was appended, if the message says so.
    pub time: Option<Timestamp>,
    /// When the event is due. Only a test that lists its own waiting events sees such a time.
    pub not_before: Option<Timestamp>,
}

impl Received {
    /// Creates an event whose other fields are empty, for a test or for a decoder of your own.
    pub fn new(id: EventId) -> Self {
        Self {
            id,
            key: String::new(),
            topic: String::new(),
            event_type: String::new(),
            content_type: String::new(),
            headers: BTreeMap::new(),
            payload: Bytes::new(),
            time: None,
            not_before: None,
        }
    }
}

impl From<&Event> for Received {
    fn from(event: &Event) -> Self {
        let headers = event.headers().iter();
        Self {
            key: event.key().to_string(),
            topic: event.topic().to_string(),
            event_type: event.event_type().to_string(),
            content_type: event.content_type().to_string(),
            headers: headers.map(|(name, text)| (name.to_lowercase(), text.into())).collect(),
            payload: event.payload().clone(),
            not_before: event.not_before(),
            ..Self::new(event.id())
        }
    }
}

/// Names the event by its id, key and topic.
impl fmt::Display for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {} (key {}, topic {})", self.id, self.key, self.topic)
    }
}

/// Leaves out the payload and the headers, which must never reach a log.
impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {self}", self.event_type)
    }
}
