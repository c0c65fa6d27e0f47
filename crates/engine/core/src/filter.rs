//! Which events a sink or a reader of the feed gets.
//!
//! Invariant: a filter never reads a payload, and a pattern scans a text only once.

use std::fmt;

use crate::{Entry, Error, Event, Headers, Key, Result};

/// How a pattern writes a literal star. A backslash cannot be the escape character, because event
/// types that are PHP class names contain backslashes.
const LITERAL_STAR: &str = "[*]";

/// A pattern that matches whole texts. In a pattern that is made from a string, `*` stands for any
/// characters, and `[*]` for a literal star.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern {
    /// The literal texts between the wildcards. The list is never empty.
    parts: Vec<String>,
    is_caseless: bool,
}

impl Pattern {
    /// Creates a pattern that matches only `text`, even if `text` contains stars.
    pub fn exact(text: &str) -> Self {
        Self { parts: vec![text.to_owned()], is_caseless: false }
    }

    /// Creates a pattern that matches `text`, ignoring the case of ASCII letters.
    pub fn caseless(text: &str) -> Self {
        Self { is_caseless: true, ..Self::exact(text) }
    }

    /// Creates a pattern that matches every text that starts with `text`.
    pub fn prefix(text: &str) -> Self {
        Self { parts: vec![text.to_owned(), String::new()], is_caseless: false }
    }

    fn is_match(&self, text: &str) -> bool {
        let [first, middle @ .., last] = self.parts.as_slice() else {
            let only = &self.parts[0];
            return text == only || (self.is_caseless && text.eq_ignore_ascii_case(only));
        };
        let rest = text.strip_prefix(first.as_str()).and_then(|r| r.strip_suffix(last.as_str()));
        let Some(mut rest) = rest else { return false };
        for part in middle {
            // Compare the lengths first. `find` reads the whole of `part` before it searches, and a
            // client of the feed can choose a very long pattern.
            let found = (part.len() <= rest.len()).then(|| rest.find(part.as_str()));
            let Some(at) = found.flatten() else { return false };
            rest = &rest[at + part.len()..];
        }
        true
    }
}

impl From<&str> for Pattern {
    fn from(text: &str) -> Self {
        let mut parts = Vec::new();
        let mut part = String::new();
        for (index, piece) in text.split(LITERAL_STAR).enumerate() {
            part.extend((index > 0).then_some('*'));
            for c in piece.chars() {
                if c != '*' {
                    part.push(c);
                } else if parts.is_empty() || !part.is_empty() {
                    parts.push(std::mem::take(&mut part));
                }
            }
        }
        parts.push(part);
        Self { parts, is_caseless: false }
    }
}

impl From<String> for Pattern {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<_> = self.parts.iter().map(|part| part.replace('*', LITERAL_STAR)).collect();
        f.write_str(&parts.join("*"))
    }
}

/// The part of an event that a filter compares.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum EventField {
    /// The event's topic.
    Topic,
    /// The event's type.
    Type,
    /// The event's key.
    Key,
    /// The value of the header with this name, ignoring the name's case. A missing header matches
    /// no pattern.
    Header(String),
}

impl EventField {
    /// Parses items such as `region=eu-*`, and returns the patterns for each header. An item with
    /// only a name matches any value of that header.
    ///
    /// # Errors
    /// `Permanent` if an item does not start with a header's name.
    pub fn parse_headers(items: &[String]) -> Result<Vec<(Self, Vec<Pattern>)>> {
        let mut headers: Vec<(Self, Vec<Pattern>)> = Vec::new();
        for (number, item) in (1..).zip(items) {
            let (name, value) = item.split_once(['=', ':']).unwrap_or((item, "*"));
            let name = name.trim().to_ascii_lowercase();
            // `a!` and `x-*` are legal header names, but here the user almost certainly meant
            // `a!=b` or a pattern for names, and neither is supported.
            if name.contains(['*', '!']) || Headers::new().insert(&name, "").is_err() {
                let problem = format!("item {number} does not start with a header's name");
                let remedy = "write NAME=PATTERN, such as \"region=eu-*\"";
                return Err(Error::permanent(problem).with_remedy(remedy));
            }
            let field = Self::Header(name);
            match headers.iter_mut().find(|(known, _)| *known == field) {
                Some((_, patterns)) => patterns.push(value.trim().into()),
                None => headers.push((field, vec![value.trim().into()])),
            }
        }
        Ok(headers)
    }

    fn read<'a>(&self, event: &'a Event) -> Option<&'a str> {
        match self {
            Self::Topic => Some(event.topic().as_str()),
            Self::Type => Some(event.event_type().as_str()),
            Self::Key => Some(event.key().as_str()),
            Self::Header(name) => event.headers().get(name),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Condition {
    field: EventField,
    patterns: Vec<Pattern>,
    is_exclusion: bool,
}

impl Condition {
    fn is_met(&self, text: Option<&str>) -> bool {
        let is_match = |text| self.patterns.iter().any(|pattern| pattern.is_match(text));
        text.is_some_and(is_match) != self.is_exclusion
    }
}

/// Selects events. The default filter passes all events, and each call of `include` or `exclude`
/// narrows the selection.
///
/// # Examples
/// ```
/// use postrider_core::{EventField, EventFilter};
///
/// let filter = EventFilter::default()
///     .include(EventField::Type, ["order.*", "invoice.paid"])
///     .exclude(EventField::Key, ["test-*"]);
/// assert_eq!(filter.to_string(), "type is order.* or invoice.paid; key is not test-*");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventFilter(Vec<Condition>);

impl EventFilter {
    /// Passes only events whose field matches one of the patterns. With an empty list of patterns,
    /// no event passes.
    #[must_use]
    pub fn include<P: Into<Pattern>>(
        mut self,
        field: EventField,
        patterns: impl IntoIterator<Item = P>,
    ) -> Self {
        let patterns = patterns.into_iter().map(Into::into).collect();
        self.0.push(Condition { field, patterns, is_exclusion: false });
        self
    }

    /// Leaves out the events whose field matches one of the patterns.
    #[must_use]
    pub fn exclude<P: Into<Pattern>>(
        mut self,
        field: EventField,
        patterns: impl IntoIterator<Item = P>,
    ) -> Self {
        let patterns: Vec<_> = patterns.into_iter().map(Into::into).collect();
        if !patterns.is_empty() {
            self.0.push(Condition { field, patterns, is_exclusion: true });
        }
        self
    }

    /// Returns whether the filter has no condition, and so passes all events.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all conditions are about the key, so that the key alone decides whether an
    /// event passes.
    pub fn has_only_keys(&self) -> bool {
        self.0.iter().all(|one| one.field == EventField::Key)
    }

    /// Returns whether the event passes the filter.
    pub fn is_match(&self, event: &Event) -> bool {
        self.0.iter().all(|one| one.is_met(one.field.read(event)))
    }

    /// Returns whether `key` meets all of the filter's conditions on keys.
    pub fn is_key_match(&self, key: &Key) -> bool {
        self.0.iter().all(|one| one.field != EventField::Key || one.is_met(Some(key.as_str())))
    }

    /// Returns whether the entry passes the filter. A malformed entry may have been a wanted event,
    /// so it passes unless the filter excludes its key.
    pub fn is_entry_match(&self, entry: &Entry) -> bool {
        match entry {
            Entry::Record(record) => self.is_match(&record.event),
            Entry::Malformed(row) => row.key.as_ref().is_none_or(|key| self.is_key_match(key)),
        }
    }
}

impl fmt::Display for EventFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |Condition { field, patterns, is_exclusion }: &Condition| {
            let field = match field {
                EventField::Topic => "topic",
                EventField::Type => "type",
                EventField::Key => "key",
                EventField::Header(name) => &format!("header {name}"),
            };
            let patterns: Vec<_> = patterns.iter().map(Pattern::to_string).collect();
            let verb = if *is_exclusion { "is not" } else { "is" };
            format!("{field} {verb} {}", patterns.join(" or "))
        };
        let text = self.0.iter().map(describe).collect::<Vec<_>>().join("; ");
        f.write_str(if self.is_empty() { "all events" } else { &text })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{EventId, NewEvent};

    fn is_like(pattern: &[u8], text: &[u8]) -> bool {
        match pattern {
            [] => text.is_empty(),
            [b'*', rest @ ..] => (0..=text.len()).any(|at| is_like(rest, &text[at..])),
            [first, rest @ ..] => text.first() == Some(first) && is_like(rest, &text[1..]),
        }
    }

    proptest! {
        #[test]
        fn a_pattern_agrees_with_trying_every_split(pattern in "[aé*]{0,6}", text in "[aé]{0,6}") {
            let expected = is_like(pattern.as_bytes(), text.as_bytes());
            prop_assert_eq!(Pattern::from(pattern).is_match(&text), expected);
        }
    }

    #[test]
    fn only_the_star_is_special() {
        for (pattern, matched, other) in [
            (Pattern::from(r"App\Events\*"), r"App\Events\Paid", r"app\Events\Paid"),
            (Pattern::from("a[*]*"), "a*b", "ab"),
            (Pattern::from("a.?"), "a.?", "a.b"),
            (Pattern::exact("a*"), "a*", "ab"),
            (Pattern::prefix("*"), "*a", "a"),
            (Pattern::caseless("Paid"), "pAID", "paid2"),
        ] {
            assert!(pattern.is_match(matched) && !pattern.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn each_named_header_must_match_one_of_its_patterns() -> Result<()> {
        let mut headers = Headers::new();
        headers.insert("Region", "eu-1")?;
        let builder = NewEvent::builder("k".parse()?, "t".parse()?, "e".parse()?).headers(headers);
        let event = builder.build()?.identified(|| EventId::from_uuid(uuid::Uuid::nil()));
        let judge = |items: &str| {
            let items: Vec<_> = items.split(',').map(str::to_owned).collect();
            let headers = EventField::parse_headers(&items).ok()?.into_iter();
            let filter = headers.fold(EventFilter::default(), |all, (h, p)| all.include(h, p));
            Some(filter.is_match(&event))
        };
        assert_eq!(
            ["region", "region=us,REGION = eu-*", "region: eu-1"].map(judge),
            [Some(true); 3]
        );
        assert_eq!(["region=EU-1", "region,tenant", "region="].map(judge), [Some(false); 3]);
        assert_eq!(["=eu", "region!=us", "x-*", "region eu"].map(judge), [None; 4]);
        Ok(())
    }
}
