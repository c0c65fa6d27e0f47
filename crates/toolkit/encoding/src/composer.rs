//! Applies a sink's settings `headers`, `properties`, `names` and `body` to its messages. Only
//! Postrider's own sinks use this.
//!
//! Invariant: neither an event nor a template can set a header that the sink writes itself, or that
//! the broker acts on.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use postrider_core::{
    Error, Event, Headers, Notice, Record, Result, Secret, TRACEPARENT, TRACESTATE,
};

use crate::config::{MessageConfig, Names};
use crate::encoder::{ATTRIBUTES, Encoder, Encoding};
use crate::headers::{custom_headers, escape_header_name, matches_pattern};
use crate::message::Message;
use crate::message_template::{BodyTemplate, ValueTemplate};
use crate::template::{Escape, Template};

const CONTENT_TYPE: &str = "content-type";
const CONTENT_TYPE_PROPERTY: &str = "content_type";

/// Whether a rewritten name was logged. It counts for the process, because a fleet builds a sink
/// each time that a member wakes.
static HAS_WARNED: AtomicBool = AtomicBool::new(false);

/// How a sink's protocol names headers. In each list, case is ignored and a trailing `*` matches
/// any rest.
#[derive(Debug, Clone, Copy)]
pub struct HeaderRules<'a> {
    /// The names that the sink writes or the broker acts on, besides `postrider-*`, the trace
    /// context and the attributes of CloudEvents.
    pub reserved: &'a [&'a str],
    /// The event's headers that get a prefix unless names are sent as given. With `None`, the sink
    /// itself sends every header under a prefix, where Postrider's decoders look for it.
    pub escaped: Option<&'static [&'static str]>,
    /// The prefix of the attributes of CloudEvents.
    pub attribute_prefix: &'a str,
}

/// Encodes records as a sink's settings say.
#[derive(Debug, Clone)]
pub struct Composer {
    encoder: Encoder,
    names: Option<Names>,
    reserved: Vec<String>,
    escaped: Option<&'static [&'static str]>,
    headers: Vec<(String, ValueTemplate)>,
    properties: Vec<(&'static str, ValueTemplate)>,
    content_type: Option<ValueTemplate>,
    body: Option<BodyTemplate>,
}

/// An encoded event with its headers and properties.
pub struct Composed<'a> {
    /// The body, its media type, and the attributes of CloudEvents.
    pub message: Message,
    /// The headers to send beside the sink's own.
    pub headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    properties: Vec<(&'static str, Cow<'a, str>)>,
}

impl Composed<'_> {
    /// Returns the value that the setting `properties` gives to a property.
    pub fn property(&self, name: &str) -> Option<&str> {
        self.properties.iter().find(|(known, _)| *known == name).map(|(_, value)| &**value)
    }
}

/// Returns whether an event only says that its key was deleted.
pub fn is_tombstone(content_type: &str, body: &Bytes) -> bool {
    body.is_empty() && content_type == "application/x-tombstone"
}

impl Composer {
    /// Parses the templates.
    ///
    /// # Errors
    /// `Permanent`, with the name of the setting.
    pub fn new(encoder: Encoder, config: &MessageConfig, rules: HeaderRules<'_>) -> Result<Self> {
        let own = ["postrider-*", TRACEPARENT, TRACESTATE];
        let mut reserved = Vec::from_iter(own.iter().chain(rules.reserved).map(|&it| it.into()));
        if encoder.encoding() == Encoding::CloudEventsBinary {
            reserved.extend(ATTRIBUTES.map(|name| [rules.attribute_prefix, name].concat()));
        }
        if encoder.encoding() == Encoding::CloudEventsStructured && config.body.is_some() {
            let problem = "\"cloudevents-structured\" has a body of its own";
            return Err(
                Error::for_setting("body", problem).with_remedy("remove `body` or `encoding`")
            );
        }
        let body = config.body.as_deref().map(BodyTemplate::parse).transpose();
        let composer = Self {
            encoder,
            names: config.names,
            reserved,
            escaped: rules.escaped,
            headers: Vec::new(),
            properties: Vec::new(),
            content_type: None,
            body: body.map_err(|error| blame_setting("body", &error.to_notice()))?,
        };
        composer.with_headers("headers", &config.headers)
    }

    /// Adds the templates of headers from the setting `key`.
    ///
    /// # Errors
    /// `Permanent` for a reserved name, or one that an event could not have either.
    pub fn with_headers(
        mut self,
        key: &'static str,
        table: &BTreeMap<String, Secret>,
    ) -> Result<Self> {
        for (name, template) in parse_table(key, table)? {
            if name.eq_ignore_ascii_case(CONTENT_TYPE) {
                self.content_type = Some(template);
            } else if self.is_reserved(name) {
                let problem = format!("the sink or its broker sets {name} itself");
                return Err(Error::for_setting(key, problem)
                    .with_remedy("remove it, or choose another name"));
            } else {
                self.headers.push((name.to_owned(), template));
            }
        }
        Ok(self)
    }

    /// Adds the setting `properties`, which may name `content_type` and the properties in `known`.
    ///
    /// # Errors
    /// `Permanent` for any other name.
    pub fn with_properties(
        mut self,
        table: &BTreeMap<String, Secret>,
        known: &[&'static str],
    ) -> Result<Self> {
        let to_letters = |name: &str| name.to_ascii_lowercase().replace(['-', '_'], "");
        for (name, template) in parse_table("properties", table)? {
            let mut all = known.iter().chain(&[CONTENT_TYPE_PROPERTY]);
            match all.find(|known| to_letters(known) == to_letters(name)) {
                Some(&CONTENT_TYPE_PROPERTY) => self.content_type = Some(template),
                Some(name) => self.properties.push((name, template)),
                None => {
                    let remedy = format!("use {} or content_type", known.join(", "));
                    let problem = format!("{name} cannot be set");
                    return Err(Error::for_setting("properties", problem).with_remedy(remedy));
                }
            }
        }
        Ok(self)
    }

    /// Encodes one record. A header or property is left out if the event lacks its source.
    ///
    /// # Errors
    /// `Permanent` if `body` needs a JSON payload, and the event has another.
    pub fn compose<'a>(&'a self, record: &'a Record) -> Result<Composed<'a>> {
        let mut message = self.encoder.encode(record);
        if !is_tombstone(&message.content_type, &message.body) {
            if let Some(body) = &self.body {
                message.body = body.render(record)?.into();
                "application/json".clone_into(&mut message.content_type);
            }
            if let Some(text) = self.content_type.as_ref().and_then(|it| it.render(record)) {
                message.content_type = text.into_owned();
            }
        }
        let mut headers = Vec::new();
        for (name, template) in &self.headers {
            headers.extend(template.render(record).map(|value| (Cow::from(name), value)));
        }
        for (name, value) in custom_headers(&record.event) {
            if !self.is_templated(name) {
                headers.extend(self.name_header(name).map(|name| (name, value.into())));
            }
        }
        let properties = self.properties.iter();
        let properties = properties.filter_map(|(name, it)| Some((*name, it.render(record)?)));
        Ok(Composed { message, headers, properties: properties.collect() })
    }

    /// Renders a subject or routing key. `is_legal` says whether the broker takes a topic or type
    /// as plain text.
    ///
    /// # Errors
    /// As [`Template::render`].
    pub fn render_subject(
        &self,
        template: &Template,
        event: &Event,
        is_legal: fn(&str) -> bool,
    ) -> Result<String> {
        let is_usual = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        template.render_keeping(event, Escape::Subject, |name| {
            let would_change = !name.bytes().all(is_usual) || name.split('.').any(str::is_empty);
            !would_change || (is_legal(name) && self.keeps(name))
        })
    }

    fn is_templated(&self, name: &str) -> bool {
        self.headers.iter().any(|(taken, _)| taken.eq_ignore_ascii_case(name))
    }

    fn is_reserved(&self, name: &str) -> bool {
        self.reserved.iter().any(|pattern| matches_pattern(name, pattern))
    }

    /// Returns the name under which an event's header is sent, unless the sink's own prefixed copy
    /// is the only one.
    fn name_header<'a>(&self, name: &'a str) -> Option<Cow<'a, str>> {
        let Some(escaped) = self.escaped else {
            // Some web servers read an underscore as a hyphen, and would merge the two headers.
            let is_taken = |name: &str| self.is_reserved(name) || self.is_templated(name);
            let is_kept = self.names == Some(Names::AsGiven)
                && !is_taken(name)
                && !is_taken(&name.replace('_', "-"));
            return is_kept.then_some(name.into());
        };
        Some(match escape_header_name(name, escaped) {
            Cow::Owned(_) if !self.is_reserved(name) && self.keeps(name) => name.into(),
            sent => sent,
        })
    }

    /// Decides about a name that could be sent unchanged, but is rewritten by default.
    fn keeps(&self, name: &str) -> bool {
        if self.names.is_none() && !HAS_WARNED.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                event = "name_rewritten",
                name,
                "a sink sends this topic, type or header under an escaped name; set names = \
                 \"as-given\" if consumers expect it unchanged, or names = \"escaped\" to confirm"
            );
        }
        self.names == Some(Names::AsGiven)
    }
}

/// Parses a table of templates. Its names and texts must meet the rules for an event's headers, so
/// that no rendered value can end a header.
fn parse_table<'a>(
    key: &'static str,
    table: &'a BTreeMap<String, Secret>,
) -> Result<Vec<(&'a str, ValueTemplate)>> {
    let mut seen = Headers::new();
    let parse = |(name, text): (&'a String, &Secret)| {
        if seen.get(name).is_some() {
            let problem = format!("{name} differs from another name only in case");
            return Err(Error::for_setting(key, problem).with_remedy("remove one of them"));
        }
        seen.insert(name, text.expose()).map_err(|error| blame_setting(key, &error.to_notice()))?;
        let template = ValueTemplate::parse(text.expose());
        let refuse = |it: Error| blame_setting(key, &it.to_notice().prefixed(&format!("{name}: ")));
        Ok((&**name, template.map_err(refuse)?))
    };
    table.iter().map(parse).collect()
}

/// Returns an error of the setting `key` that keeps the notice's remedy.
fn blame_setting(key: &str, why: &Notice) -> Error {
    Error::for_setting(key, why.problem()).with_remedy(why.remedy().unwrap_or_default())
}
