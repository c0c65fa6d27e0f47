//! Templates for a message's headers and for its body.
//!
//! Invariant: a rendered body is valid JSON with the template's structure, whatever the event's
//! texts are. It contains the payload byte for byte.

use postrider_core::{Error, Record, Result};
use serde::de::IgnoredAny;

use crate::template::{Part, Scope, Template};
use crate::time::write_rfc3339;

const MEMORY: &str = "a text serialises, and memory takes every write";

/// Passes the value of a placeholder that stands for a text to `write`. Returns `None` if the event
/// lacks the header that the placeholder names.
fn write_value(part: &Part, record: &Record, mut write: impl FnMut(&str)) -> Option<()> {
    match part {
        Part::Id => write(record.event.id().as_uuid().hyphenated().encode_lower(&mut [0; 36])),
        Part::Time => write(write_rfc3339(record.appended_at, &mut [0; 24])),
        _ => write(part.find_text(&record.event)?),
    }
    Some(())
}

/// The template of one header or property.
#[derive(Debug, Clone)]
pub(crate) struct ValueTemplate(Template);

impl ValueTemplate {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Template::parse_for(text, Scope::Header).map(Self)
    }

    /// Returns `None` if the event lacks a header that the template names.
    pub(crate) fn render<'a>(&'a self, record: &'a Record) -> Option<std::borrow::Cow<'a, str>> {
        if let [part] = self.0.parts()
            && let Some(text) = part.find_text(&record.event)
        {
            return Some(text.into());
        }
        let mut text = String::new();
        for part in self.0.parts() {
            write_value(part, record, |value| text.push_str(value))?;
        }
        Some(text.into())
    }
}

/// The template of a JSON body.
#[derive(Debug, Clone)]
pub(crate) struct BodyTemplate(Template);

impl BodyTemplate {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let template = Template::parse_for(text, Scope::Body)?;
        // An `x` is valid JSON only inside quotes, and the object only outside them. So if this
        // sample is JSON, every placeholder stands where its values cannot change the structure.
        let sample = String::from_iter(template.parts().iter().map(|part| match part {
            Part::Literal(text) => text.as_str(),
            Part::Payload | Part::Headers => r#"{"x":0}"#,
            _ => "x",
        }));
        if serde_json::from_str::<IgnoredAny>(&sample).is_err() {
            return Err(Error::permanent("the template does not give JSON").with_remedy(
                "double each brace of the JSON, and put every placeholder except {payload} and \
                 {headers} in quotes",
            ));
        }
        if sample.contains("{payload}") {
            return Err(Error::permanent(
                "{{payload}} would send that word instead of the payload",
            )
            .with_remedy("write {payload}, without quotes"));
        }
        Ok(Self(template))
    }

    /// Renders the body. A header that the event lacks becomes an empty text.
    pub(crate) fn render(&self, record: &Record) -> Result<Vec<u8>> {
        let event = &record.event;
        let mut out = Vec::with_capacity(256 + event.payload().len());
        for part in self.0.parts() {
            match part {
                Part::Literal(text) => out.extend_from_slice(text.as_bytes()),
                Part::Payload => {
                    check_json(event.payload())?;
                    out.extend_from_slice(event.payload());
                }
                Part::Headers => {
                    let mut json = serde_json::Serializer::new(&mut out);
                    serde::Serializer::collect_map(&mut json, event.headers().iter())
                        .expect(MEMORY);
                }
                _ => _ = write_value(part, record, |text| write_escaped(&mut out, text)),
            }
        }
        Ok(out)
    }
}

fn check_json(payload: &[u8]) -> Result<()> {
    if std::str::from_utf8(payload).is_ok_and(|it| serde_json::from_str::<IgnoredAny>(it).is_ok()) {
        return Ok(());
    }
    Err(Error::permanent("the event's payload is not JSON, so it cannot be part of `body`")
        .with_remedy("send such events through a sink without that setting"))
}

/// Appends a text as the inside of a JSON string.
fn write_escaped(out: &mut Vec<u8>, text: &str) {
    let start = out.len();
    serde_json::to_writer(&mut *out, text).expect(MEMORY);
    out.pop();
    out.remove(start);
}
