//! Turns a broker's message into a [`Received`] event. It needs no broker's library.
//!
//! Each function takes the headers as pairs of a name and its bytes, and understands all of the
//! relay's encodings. Leave out headers that are no texts, such as a broker's counters. A foreign
//! or damaged message gives an error with the code `message.invalid`.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use postrider_core::application_codes::MESSAGE_INVALID;
use postrider_core::{TRACEPARENT, TRACESTATE};
use serde_json::value::RawValue;

use crate::error::refuse;
use crate::types::Timestamp;
use crate::{Error, Received, Result};

pub(crate) type Texts = BTreeMap<String, String>;

/// Reads a record of Kafka.
pub fn from_kafka(
    key: &[u8],
    headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    value: &[u8],
) -> Result<Received> {
    let all = read_texts(headers);
    let known = [("key", str::from_utf8(key).ok()), ("content-type", get(&all, "content-type"))];
    let is_own = |name: &str| !name.starts_with("ce_") && name != "content-type";
    Parts::new(&known, &all, is_own).open(value)
}

/// The properties that RabbitMQ and Service Bus keep beside a message's headers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Properties<'a> {
    /// The message's id.
    pub message_id: Option<&'a str>,
    /// The session's id in Service Bus.
    pub session_id: Option<&'a str>,
    /// The subject in Service Bus, or the type in RabbitMQ.
    pub subject: Option<&'a str>,
    /// The content type.
    pub content_type: Option<&'a str>,
}

impl Properties<'_> {
    fn read(self, all: &Texts, is_own: fn(&str) -> bool) -> Parts {
        let known = [
            ("id", self.message_id),
            ("key", self.session_id),
            ("type", self.subject),
            ("content-type", self.content_type),
        ];
        Parts::new(&known, all, is_own)
    }
}

fn is_amqp_attribute(name: &str) -> bool {
    name.starts_with("cloudevents:") || name.starts_with("cloudevents_")
}

/// Reads a message of Azure Service Bus. Its headers are its application properties.
pub fn from_service_bus(
    properties: Properties<'_>,
    headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    body: &[u8],
) -> Result<Received> {
    let is_own = |name: &str| !is_amqp_attribute(name) && name != "diagnostic-id";
    properties.read(&read_texts(headers), is_own).open(body)
}

/// Reads a message from a queue or stream of RabbitMQ.
pub fn from_rabbitmq(
    properties: Properties<'_>,
    headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    body: &[u8],
) -> Result<Received> {
    properties.read(&read_texts(headers), |name| !is_amqp_attribute(name)).open(body)
}

/// Reads a message of NATS JetStream.
pub fn from_nats(
    headers: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    payload: &[u8],
) -> Result<Received> {
    read_http("nats-msg-id", read_texts(headers), payload)
}

/// Reads the fields of an entry in a Redis stream.
pub fn from_redis(
    fields: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
) -> Result<Received> {
    let (payload, others): (Vec<_>, Vec<_>) =
        fields.into_iter().partition(|(name, _)| name.as_ref() == "payload");
    let prefix = |name: String| if is_trace(&name) { name } else { format!("postrider-{name}") };
    let all = read_texts(others).into_iter().map(|(name, text)| (prefix(name), text)).collect();
    Parts::new(&[], &all, is_trace).open(payload.first().map_or(&[], |(_, bytes)| bytes.as_ref()))
}

/// Reads a message of Amazon SQS. Pass the string value of each of its attributes.
pub fn from_sqs(
    attributes: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
    body: &str,
) -> Result<Received> {
    let is_own = |name: &str| !name.starts_with("ce-") && name != "content-type";
    let mut all = read_texts(attributes);
    all.extend(Parts::new(&[], &all, is_own).read_object("attributes")?);
    let parts = Parts::new(&[("content-type", get(&all, "content-type"))], &all, is_own);
    let payload = match get(&all, "postrider-body") {
        None => body.into(),
        Some("empty") => Vec::new(),
        Some(_) => STANDARD.decode(body).map_err(|_| parts.refuse("cannot read its body"))?,
    };
    parts.open(&payload)
}

/// Reads the JSON text of one event of the HTTP feed.
pub fn from_feed(json: &[u8]) -> Result<Received> {
    read_feed_item(json).map(|(_, event)| event)
}

/// Also returns the CloudEvent's own id, which HTTP Feeds uses as the cursor.
pub(crate) fn read_feed_item(json: &[u8]) -> Result<(String, Received)> {
    let (mut all, data) = parse_cloud_event(json)
        .ok_or_else(|| Parts::default().refuse("cannot read its content"))?;
    let mut known =
        Vec::from(["topic", "type", "time", "headers"].map(|name| (name, get(&all, name))));
    known.push(("id", get(&all, "eventid").or(get(&all, "id"))));
    known.push(("key", get(&all, "subject")));
    known.push(("content-type", get(&all, "datacontenttype")));
    let event = Parts::new(&known, &all, is_trace).build(data)?;
    Ok((all.remove("id").unwrap_or_default(), event))
}

/// Reads a message whose own headers are percent-encoded.
pub(crate) fn read_http(id_header: &str, mut all: Texts, body: &[u8]) -> Result<Received> {
    for (_, text) in all.iter_mut().filter(|(name, _)| name.starts_with("postrider-")) {
        *text = percent_decode_str(text).decode_utf8_lossy().into_owned();
    }
    let known = [("id", get(&all, id_header)), ("content-type", get(&all, "content-type"))];
    Parts::new(&known, &all, is_trace).open(body)
}

pub(crate) fn read_texts(
    pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<[u8]>)>,
) -> Texts {
    let texts = pairs.into_iter().map(|(name, value)| {
        (name.as_ref().to_ascii_lowercase(), String::from_utf8_lossy(value.as_ref()).into_owned())
    });
    texts.collect()
}

pub(crate) fn get<'a>(texts: &'a Texts, name: &str) -> Option<&'a str> {
    texts.get(name).map(String::as_str).filter(|text| !text.is_empty())
}

fn is_trace(name: &str) -> bool {
    name == TRACEPARENT || name == TRACESTATE
}

/// Returns the attributes that are texts, and the data exactly as it was written.
fn parse_cloud_event(json: &[u8]) -> Option<(Texts, Vec<u8>)> {
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_slice(json).ok()?;
    let data = members.remove("data");
    let read =
        |(name, raw): (String, &RawValue)| Some((name, serde_json::from_str(raw.get()).ok()?));
    let attributes = Texts::from_iter(members.into_iter().filter_map(read));
    let data = match data {
        Some(raw) => raw.get().into(),
        None => STANDARD.decode(get(&attributes, "data_base64").unwrap_or("")).ok()?,
    };
    Some((attributes, data))
}

/// A message's headers, sorted into the event's fields and the event's own headers.
#[derive(Default)]
struct Parts {
    fields: Texts,
    headers: Texts,
}

impl Parts {
    /// A header `postrider-NAME` wins over the field `NAME` in `known`.
    fn new(known: &[(&str, Option<&str>)], all: &Texts, is_own: fn(&str) -> bool) -> Self {
        let mut fields = read_texts(known.iter().filter_map(|(name, text)| Some((name, (*text)?))));
        let mut headers = Texts::new();
        for (name, text) in all {
            if let Some(short) = name.strip_prefix("postrider-header-") {
                headers.insert(short.to_owned(), text.clone());
            } else if let Some(short) = name.strip_prefix("postrider-") {
                fields.insert(short.to_owned(), text.clone());
            } else if is_own(name) {
                headers.entry(name.clone()).or_insert_with(|| text.clone());
            }
        }
        Self { fields, headers }
    }

    fn refuse(&self, problem: &str) -> Error {
        let show = |name| Some(format!(", {name} {:.255}", get(&self.fields, name)?));
        let names = String::from_iter(["id", "key"].into_iter().filter_map(show));
        let summary = "the message is not one of Postrider's, or is damaged";
        refuse(MESSAGE_INVALID, format!("{summary} ({problem}{names})"))
    }

    fn read_object(&self, name: &str) -> Result<Texts> {
        let object = serde_json::from_str::<Texts>(get(&self.fields, name).unwrap_or("{}"));
        object.map(read_texts).map_err(|_| self.refuse(&format!("cannot read its {name}")))
    }

    fn build(self, payload: Vec<u8>) -> Result<Received> {
        let field = |name| get(&self.fields, name);
        let require =
            |name| field(name).ok_or_else(|| self.refuse(&format!("it lacks its {name}")));
        let topic = require("topic")?;
        let id = require("id")?.parse().map_err(|_| self.refuse("cannot read its id"))?;
        let read_time =
            |text| Timestamp::parse(text).ok_or_else(|| self.refuse("cannot read its time"));
        let mut event = Received::new(id);
        event.key = require("key")?.to_owned();
        event.topic = topic.to_owned();
        event.event_type = field("type").unwrap_or("").to_owned();
        event.content_type = field("content-type").unwrap_or("").to_owned();
        event.time = field("time").map(read_time).transpose()?;
        let copies = self.read_object("headers")?;
        event.headers = self.headers.into_iter().chain(copies).collect();
        event.payload = payload.into();
        Ok(event)
    }

    /// Also opens the relay's CloudEvent. One that is the application's own payload stays closed.
    fn open(self, body: &[u8]) -> Result<Received> {
        let mut event = self.build(body.to_vec())?;
        if event.content_type == "application/cloudevents+json"
            && let Some((mut attributes, data)) = parse_cloud_event(body)
            && attributes.get("id") == Some(&event.id.to_string())
            && attributes.get("partitionkey") == Some(&event.key)
        {
            event.content_type = attributes.remove("datacontenttype").unwrap_or_default();
            event.payload = data.into();
        }
        Ok(event)
    }
}
