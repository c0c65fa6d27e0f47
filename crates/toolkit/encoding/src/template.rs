//! Templates over an event: `{topic}`, `{type}`, `{key}`, `{header.NAME}`.
//!
//! Invariant: a value is escaped as a whole; only the template's own text can add structure.

use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_core::{Error, Event, Headers, Result};

/// The placeholders besides `{header.NAME}`, each with the narrowest scope that allows it.
const PLACEHOLDERS: [(&str, Part, Scope); 7] = [
    ("topic", Part::Topic, Scope::Destination),
    ("type", Part::Type, Scope::Destination),
    ("key", Part::Key, Scope::Destination),
    ("id", Part::Id, Scope::Header),
    ("time", Part::Time, Scope::Header),
    ("payload", Part::Payload, Scope::Body),
    ("headers", Part::Headers, Scope::Body),
];
const HEADER_PREFIX: &str = "header.";
/// Longest template, in bytes: far above any URL or subject that a broker takes.
const MAX_TEMPLATE_BYTES: usize = 8 * 1024;
/// The initial capacity of a rendered text, in bytes. A usual subject or topic fits without a
/// second allocation.
const USUAL_TEXT_BYTES: usize = 56;

/// RFC 3986's unreserved characters stay; everything else is encoded.
const URL_ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// Like [`URL_ENCODED`], but dots are encoded too, so that no value can name a folder, a hidden
/// file or a file extension.
const FILE_ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// How the values of placeholders are escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Escape {
    /// No escaping, for brokers whose names may be any text.
    None,
    /// Percent-encoded, for a URL's path or query.
    Url,
    /// Percent-encoded, for one part of a file's name.
    FileName,
    /// Percent-encoded, for a subject or routing key, whose levels are separated by dots. The dots
    /// in a topic or type such as `order.placed` are kept. In a key or header they are encoded, so
    /// that the value is one level.
    Subject,
}

/// A parsed template. `{{` and `}}` stand for the braces themselves.
#[derive(Clone, PartialEq, Eq)]
pub struct Template(Vec<Part>);

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Part {
    Literal(String),
    Topic,
    Type,
    Key,
    Header(String),
    Id,
    Time,
    Payload,
    Headers,
}

impl Part {
    /// Returns the part's text, if the template or the event stores it as such.
    pub(crate) fn find_text<'a>(&'a self, event: &'a Event) -> Option<&'a str> {
        match self {
            Self::Literal(text) => Some(text),
            Self::Topic => Some(event.topic().as_str()),
            Self::Type => Some(event.event_type().as_str()),
            Self::Key => Some(event.key().as_str()),
            Self::Header(name) => event.headers().get(name),
            Self::Id | Self::Time | Self::Payload | Self::Headers => None,
        }
    }
}

/// What a template is for. Each scope allows the placeholders of those before it.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(crate) enum Scope {
    Destination,
    Header,
    Body,
}

impl Template {
    /// Parses a template. A sink does this once, when it is created.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) with the offset of the
    /// mistake and the most similar placeholder. The error does not repeat the template, which may
    /// hold a secret.
    pub fn parse(text: &str) -> Result<Self> {
        Self::parse_for(text, Scope::Destination)
    }

    pub(crate) fn parts(&self) -> &[Part] {
        &self.0
    }

    pub(crate) fn parse_for(text: &str, scope: Scope) -> Result<Self> {
        if text.is_empty() {
            return Err(Error::permanent("template is empty"));
        }
        if text.len() > MAX_TEMPLATE_BYTES {
            return Err(Error::permanent(format!(
                "template has {} bytes; at most {MAX_TEMPLATE_BYTES} are allowed",
                text.len()
            )));
        }
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        while let Some(at) = rest.find(['{', '}']) {
            let offset = text.len() - rest.len() + at + 1;
            literal.push_str(&rest[..at]);
            let (brace, after) = rest[at..].split_at(1);
            if let Some(after) = after.strip_prefix(brace) {
                literal.push_str(brace);
                rest = after;
                continue;
            }
            if brace == "}" {
                let problem = format!("template has an unmatched }} at byte {offset}");
                return Err(Error::permanent(problem).with_remedy("write }} for a literal brace"));
            }
            let Some((name, after)) = after.split_once('}') else {
                let problem = format!("template has an unclosed {{ at byte {offset}");
                return Err(Error::permanent(problem).with_remedy("write {{ for a literal brace"));
            };
            if !literal.is_empty() {
                parts.push(Part::Literal(std::mem::take(&mut literal)));
            }
            parts.push(parse_placeholder(name, offset, scope)?);
            rest = after;
        }
        literal.push_str(rest);
        if !literal.is_empty() {
            parts.push(Part::Literal(literal));
        }
        Ok(Self(parts))
    }

    /// Returns the whole text, if it has no placeholder.
    pub fn constant(&self) -> Option<&str> {
        match self.0.as_slice() {
            [Part::Literal(text)] => Some(text),
            _ => None,
        }
    }

    /// Returns the text before the first placeholder.
    pub fn literal_prefix(&self) -> &str {
        match self.0.first() {
            Some(Part::Literal(text)) => text,
            _ => "",
        }
    }

    /// Renders the template for one event.
    ///
    /// # Errors
    /// [`ErrorKind::Permanent`](postrider_core::ErrorKind::Permanent) if the event lacks a header
    /// that the template names.
    pub fn render(&self, event: &Event, escape: Escape) -> Result<String> {
        self.render_keeping(event, escape, |_| false)
    }

    /// Like [`render`](Self::render), but does not escape a topic or type for which `is_kept`
    /// holds.
    pub(crate) fn render_keeping(
        &self,
        event: &Event,
        escape: Escape,
        is_kept: impl Fn(&str) -> bool,
    ) -> Result<String> {
        let mut text = String::with_capacity(USUAL_TEXT_BYTES);
        for part in &self.0 {
            let value = match (part.find_text(event), part) {
                (Some(value), _) => value,
                (None, Part::Header(name)) => {
                    return Err(Error::permanent(format!(
                        "event has no header {name}, but the sink's template needs it"
                    )));
                }
                (None, _) => unreachable!("a destination's template has no other placeholders"),
            };
            let is_name = matches!(part, Part::Topic | Part::Type);
            match escape {
                _ if matches!(part, Part::Literal(_)) || (is_name && is_kept(value)) => {
                    text.push_str(value);
                }
                Escape::Subject if is_name && value.split('.').all(|level| !level.is_empty()) => {
                    for (index, level) in value.split('.').enumerate() {
                        text.push_str(if index > 0 { "." } else { "" });
                        text.extend(utf8_percent_encode(level, FILE_ENCODED));
                    }
                }
                Escape::None => text.push_str(value),
                Escape::Url => text.extend(utf8_percent_encode(value, URL_ENCODED)),
                Escape::FileName | Escape::Subject => {
                    text.extend(utf8_percent_encode(value, FILE_ENCODED));
                }
            }
        }
        Ok(text)
    }
}

impl fmt::Debug for Template {
    /// Shows only the placeholders, because the text between them may hold a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Template(")?;
        for part in &self.0 {
            match (part, PLACEHOLDERS.iter().find(|(_, known, _)| known == part)) {
                (Part::Header(name), _) => write!(f, "{{header.{name}}}")?,
                (_, Some((name, ..))) => write!(f, "{{{name}}}")?,
                (_, None) => f.write_str("…")?,
            }
        }
        f.write_str(")")
    }
}

fn parse_placeholder(name: &str, offset: usize, scope: Scope) -> Result<Part> {
    let allowed = PLACEHOLDERS.into_iter().filter(|(.., least)| *least <= scope);
    if let Some((_, part, _)) = allowed.clone().find(|(known, ..)| *known == name) {
        return Ok(part);
    }
    if name.trim_start().starts_with('"') {
        let problem = format!("template has a single {{ before JSON at byte {offset}");
        return Err(Error::permanent(problem).with_remedy("write {{ and }} for literal braces"));
    }
    let names = Vec::from_iter(allowed.map(|(name, ..)| name));
    if let Some(header) = name.strip_prefix(HEADER_PREFIX) {
        // A name that no event can carry would refuse every event; refuse it here instead.
        Headers::new().insert(header, "").map_err(|cause| {
            Error::permanent(format!("template has an invalid placeholder at byte {offset}"))
                .with_source(cause)
        })?;
        return Ok(Part::Header(header.to_owned()));
    }
    let distance = |candidate: &&str| strsim::damerau_levenshtein(candidate, name);
    let nearest = names.iter().copied().min_by_key(distance).filter(|near| distance(near) <= 2);
    // Any other text between braces may be a part of a secret.
    let is_shown = nearest.is_some() || name.is_empty();
    let shown = if is_shown { name } else { "…" };
    let remedy = match nearest {
        Some(near) => format!("did you mean {{{near}}}?"),
        None => format!("use {{{}}} or {{header.NAME}}", names.join("}, {")),
    };
    let problem = format!("template has the unknown placeholder {{{shown}}} at byte {offset}");
    Err(Error::permanent(problem).with_remedy(remedy))
}
