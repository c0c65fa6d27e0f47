//! Encodes a record as a message. The sink adds its protocol's attribute prefix: `ce-` in HTTP,
//! `ce_` in Kafka, `cloudEvents:` in AMQP.
//!
//! Invariant: with `plain` and `cloudevents-binary` the body is the payload itself, not a copy.

use postrider_core::{Record, Result};

use crate::cloud_events::{SPEC_VERSION, STRUCTURED_CONTENT_TYPE, write_structured};
use crate::headers::trace_headers;
use crate::message::Message;
use crate::payload::Lines;
use crate::source::EventSource;
use crate::time::format_rfc3339;

/// How an event becomes a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Encoding {
    /// The payload as body; the rest in the protocol's own fields and headers.
    #[default]
    Plain,
    /// CloudEvents 1.0, binary mode: the payload as body, attributes as headers.
    #[serde(rename = "cloudevents-binary")]
    CloudEventsBinary,
    /// CloudEvents 1.0, structured mode: one JSON document with the payload inside.
    #[serde(rename = "cloudevents-structured")]
    CloudEventsStructured,
}

postrider_settings::choices!(Encoding {
    Plain = "plain",
    CloudEventsBinary = "cloudevents-binary",
    CloudEventsStructured = "cloudevents-structured",
});

/// Encodes records in one [`Encoding`].
#[derive(Debug, Clone)]
pub struct Encoder {
    encoding: Encoding,
    source: EventSource,
}

impl Encoder {
    /// Creates an encoder. Only the CloudEvents encodings use `source`.
    pub fn new(encoding: Encoding, source: EventSource) -> Self {
        Self { encoding, source }
    }

    /// Returns the encoder for a sink's settings `encoding` and `source`.
    ///
    /// # Errors
    /// `Permanent` if `source` is not a URI reference.
    pub fn from_settings(encoding: Encoding, source: Option<&str>) -> Result<Self> {
        Ok(Self::new(encoding, source.map(EventSource::new).transpose()?.unwrap_or_default()))
    }

    /// Returns the encoding that this encoder writes.
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Encodes one record. Except for the trace context, the event's headers are not part of the
    /// result, because most are not valid attribute names. The sink sends them separately.
    pub fn encode(&self, record: &Record) -> Message {
        let event = &record.event;
        let plain = |attributes| Message {
            content_type: event.content_type().as_str().to_owned(),
            attributes,
            body: event.payload().clone(),
        };
        match self.encoding {
            Encoding::Plain => plain(Vec::new()),
            Encoding::CloudEventsBinary => plain(list_attributes(record, &self.source)),
            Encoding::CloudEventsStructured => {
                let mut body = Vec::with_capacity(512 + event.payload().len() * 4 / 3);
                self.write_structured(&mut body, record, Vec::new(), Lines::Any);
                let content_type = STRUCTURED_CONTENT_TYPE.to_owned();
                Message { content_type, attributes: Vec::new(), body: body.into() }
            }
        }
    }

    /// Appends the record as a structured CloudEvent, whatever the encoding is. Each attribute in
    /// `more` is added, and replaces a standard attribute of the same name.
    pub fn write_structured(
        &self,
        out: &mut Vec<u8>,
        record: &Record,
        more: Vec<(&'static str, String)>,
        lines: Lines,
    ) {
        let mut attributes = list_attributes(record, &self.source);
        attributes.retain(|(name, _)| more.iter().all(|(other, _)| other != name));
        attributes.extend(more);
        write_structured(out, record, &attributes, lines);
    }
}

/// Every attribute that a CloudEvent of this encoder can have.
pub(crate) const ATTRIBUTES: [&str; 10] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "partitionkey",
    "datacontenttype",
    "traceparent",
    "tracestate",
];

/// Returns all context attributes except `datacontenttype`, whose location depends on the mode.
fn list_attributes(record: &Record, source: &EventSource) -> Vec<(&'static str, String)> {
    let event = &record.event;
    let key = event.key().as_str();
    let mut attributes = vec![
        ("specversion", SPEC_VERSION.to_owned()),
        ("id", event.id().to_string()),
        ("source", source.as_str().to_owned()),
        ("type", event.event_type().as_str().to_owned()),
        ("subject", key.to_owned()),
        ("time", format_rfc3339(record.appended_at)),
        ("partitionkey", key.to_owned()),
    ];
    attributes.extend(trace_headers(event));
    attributes
}
