//! CloudEvents 1.0: the JSON document of structured mode, and decoding of both modes.
//!
//! Invariant: a JSON payload is in `data` byte for byte, any other in `data_base64`. Decoding
//! returns the same bytes, and rejects invalid input without panicking.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use postrider_core::{Error, Record, Result, Timestamp};
use serde_json::value::RawValue;

use crate::http::{CLOUD_EVENTS_PREFIX, decode_header_value};
use crate::payload::{Lines, is_json};
use crate::time::parse_rfc3339;

/// The only CloudEvents version that is written and read.
pub(crate) const SPEC_VERSION: &str = "1.0";
/// Media type of a structured message.
pub(crate) const STRUCTURED_CONTENT_TYPE: &str = "application/cloudevents+json";
/// The longest accepted attribute name. The specification recommends at most 20 characters.
const MAX_NAME_BYTES: usize = 64;

/// Attributes beyond those that CloudEvents itself defines, by name.
pub(crate) type Extensions = BTreeMap<String, String>;

/// A decoded CloudEvent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloudEvent {
    /// Unique within the source: the event's id.
    pub id: String,
    /// The system that the event comes from.
    pub source: String,
    /// The event's type, for example `OrderPlaced`.
    pub event_type: String,
    /// What the event is about: its key.
    pub subject: Option<String>,
    /// When the event was appended.
    pub time: Option<Timestamp>,
    /// Media type of the data.
    pub data_content_type: Option<String>,
    /// All other attributes.
    pub extensions: Extensions,
    /// The data: the payload, byte for byte.
    pub data: Bytes,
}

impl CloudEvent {
    /// Reads a structured message.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if it is not a valid
    /// CloudEvent.
    pub fn from_structured(body: &[u8]) -> Result<Self> {
        let members: BTreeMap<String, &RawValue> = serde_json::from_slice(body)
            .map_err(|cause| Error::permanent("body is not a JSON object").with_source(cause))?;
        let mut attributes = Extensions::new();
        let mut data = None;
        let mut data_base64 = None;
        for (name, raw) in members {
            match name.as_str() {
                "data" => data = Some(raw),
                "data_base64" => data_base64 = Some(raw),
                _ => attributes.extend(parse_scalar(&name, raw)?.map(|value| (name, value))),
            }
        }
        let data = match (data, data_base64) {
            (Some(_), Some(_)) => {
                return Err(Error::permanent("CloudEvent has both data and data_base64"));
            }
            (Some(raw), None) => parse_inline_data(raw, attributes.get("datacontenttype")),
            (None, Some(raw)) => parse_binary_data(raw)?,
            (None, None) => Bytes::new(),
        };
        Self::from_attributes(attributes, data)
    }

    /// Reads a binary-mode HTTP message: all its headers, names in any case, and its body.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if it is not a valid
    /// CloudEvent.
    pub fn from_http_binary<'a>(
        headers: impl IntoIterator<Item = (&'a str, &'a [u8])>,
        body: Bytes,
    ) -> Result<Self> {
        let mut attributes = Extensions::new();
        for (name, value) in headers {
            let name = name.to_ascii_lowercase();
            if let Some(name) = name.strip_prefix(CLOUD_EVENTS_PREFIX) {
                attributes.insert(name.to_owned(), decode_header_value(value)?);
            } else if name == "content-type" {
                let text = String::from_utf8(value.to_vec()).map_err(|cause| {
                    Error::permanent("content-type is not UTF-8").with_source(cause)
                })?;
                attributes.insert("datacontenttype".into(), text);
            }
        }
        Self::from_attributes(attributes, body)
    }

    fn from_attributes(mut attributes: Extensions, data: Bytes) -> Result<Self> {
        if let Some(name) = attributes.keys().find(|name| !is_attribute_name(name)) {
            return Err(Error::permanent(format!(
                "CloudEvents attribute name {name:?} is not valid"
            ))
            .with_remedy("use lower-case letters and digits"));
        }
        let mut required = |name: &str| match attributes.remove(name) {
            Some(value) if !value.is_empty() => Ok(value),
            _ => Err(Error::permanent(format!("CloudEvent lacks the required attribute {name}"))),
        };
        let version = required("specversion")?;
        if version != SPEC_VERSION {
            return Err(Error::permanent(format!(
                "CloudEvents version {version:?} is not supported"
            ))
            .with_remedy(format!("send {SPEC_VERSION}")));
        }
        let id = required("id")?;
        let source = required("source")?;
        let event_type = required("type")?;
        let time = attributes.remove("time").map(|text| parse_rfc3339(&text)).transpose()?;
        Ok(Self {
            id,
            source,
            event_type,
            subject: attributes.remove("subject"),
            time,
            data_content_type: attributes.remove("datacontenttype"),
            extensions: attributes,
            data,
        })
    }
}

fn is_attribute_name(name: &str) -> bool {
    let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    !name.is_empty() && name.len() <= MAX_NAME_BYTES && name.bytes().all(legal)
}

/// Returns an attribute's value as text. `null` counts as absent (JSON format 1.0.2, 2.2).
fn parse_scalar(name: &str, raw: &RawValue) -> Result<Option<String>> {
    match serde_json::from_str(raw.get()) {
        Ok(serde_json::Value::String(text)) => Ok(Some(text)),
        Ok(serde_json::Value::Null) => Ok(None),
        Ok(serde_json::Value::Bool(value)) => Ok(Some(value.to_string())),
        Ok(serde_json::Value::Number(value)) => Ok(Some(value.to_string())),
        Ok(serde_json::Value::Array(_) | serde_json::Value::Object(_)) | Err(_) => {
            Err(Error::permanent(format!(
                "CloudEvents attribute {name:?} is not a string, number or boolean"
            )))
        }
    }
}

/// Returns the payload in the member `data`. For a JSON media type, that is the member's raw JSON.
/// For any other type, a JSON string is unquoted.
fn parse_inline_data(raw: &RawValue, content_type: Option<&String>) -> Bytes {
    let json = content_type.is_none_or(|content_type| is_json(content_type));
    match serde_json::from_str::<String>(raw.get()) {
        Ok(text) if !json => text.into(),
        _ => Bytes::copy_from_slice(raw.get().as_bytes()),
    }
}

fn parse_binary_data(raw: &RawValue) -> Result<Bytes> {
    let bad = |cause: Box<dyn std::error::Error + Send + Sync>| {
        Error::permanent("data_base64 is not valid Base64").with_source(cause)
    };
    let text: String = serde_json::from_str(raw.get()).map_err(|cause| bad(cause.into()))?;
    Ok(STANDARD.decode(text).map_err(|cause| bad(cause.into()))?.into())
}

/// Appends the JSON document: attributes, media type, then the payload.
pub(crate) fn write_structured(
    out: &mut Vec<u8>,
    record: &Record,
    attributes: &[(&'static str, String)],
    lines: Lines,
) {
    let event = &record.event;
    let mut separator = b'{';
    for (name, value) in attributes {
        write_member(out, separator, name, value);
        separator = b',';
    }
    write_member(out, separator, "datacontenttype", event.content_type().as_str());
    if let Some(text) = lines.embed(event) {
        out.extend_from_slice(b",\"data\":");
        out.extend_from_slice(text.as_bytes());
        out.push(b'}');
    } else {
        out.extend_from_slice(b",\"data_base64\":\"");
        out.extend_from_slice(STANDARD.encode(event.payload()).as_bytes());
        out.extend_from_slice(b"\"}");
    }
}

fn write_member(out: &mut Vec<u8>, separator: u8, name: &str, value: &str) {
    out.push(separator);
    write_text(out, name);
    out.push(b':');
    write_text(out, value);
}

fn write_text(out: &mut Vec<u8>, text: &str) {
    serde_json::to_writer(out, text).expect("a string serialises, and memory takes every write");
}
