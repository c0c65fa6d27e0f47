//! Finds `{member}` and `{label.NAME}` in a fleet's template, and escapes their values.
//!
//! Invariant: a value is filled in once, and adds no placeholder, wildcard, level, folder or
//! parameter to the text around it. The value is escaped where the syntax allows that, and refused
//! elsewhere.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use postrider_settings::{Key, Shape, nearest};

/// The characters to percent-encode in a name. Sinks encode an event's key in a subject the same
/// way.
const NAME_ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
/// The characters to percent-encode in a URL: all but the unreserved characters of RFC 3986.
const URL_ENCODED: &AsciiSet = &NAME_ENCODED.remove(b'.').remove(b'~');
/// The settings in which a broker reads a dot as a separator of levels, as in a NATS subject.
const SUBJECTS: [&str; 3] = ["subject", "routing_key", "binding_key"];

/// A part of a setting's text in a fleet's template: plain text or a placeholder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Part<'a> {
    /// Plain text, which may hold a sink's own placeholders such as `{topic}`.
    Literal(&'a str),
    Member,
    Label(&'a str),
    /// A word in braces that was probably meant as `{member}` or `{label.NAME}`.
    Misspelt(&'a str),
}

/// Splits a text into literals and placeholders. `{{` stays as it is, for the sink's own template.
pub(super) fn split(text: &str) -> Vec<Part<'_>> {
    let mut parts = Vec::new();
    let mut done = 0;
    let mut next = 0;
    while let Some(at) = text[next..].find('{').map(|at| next + at) {
        next = at + 1;
        if text[next..].starts_with('{') {
            next += 1;
        } else if let Some((inner, _)) = text[next..].split_once('}')
            && let Some(part) = parse_placeholder(inner.trim())
        {
            parts.extend([Part::Literal(&text[done..at]), part]);
            next += inner.len() + 1;
            done = next;
        }
    }
    parts.push(Part::Literal(&text[done..]));
    parts
}

fn parse_placeholder(inner: &str) -> Option<Part<'_>> {
    let first = match inner.split_once('.') {
        None if inner == "member" => return Some(Part::Member),
        Some(("label" | "labels", name)) => return Some(Part::Label(name)),
        Some((first, _)) => first,
        None => inner,
    };
    // These are placeholders of sinks, although they may look like misspellings.
    let is_near = !["table", "header", "headers"].contains(&first)
        && nearest(first, ["member", "label"]).is_some();
    (is_near || ["name", "tenant"].contains(&first)).then_some(Part::Misspelt(first))
}

/// Escapes `value` for use between `before` and `after` in the setting `key`. Returns `None` if the
/// value cannot be used safely there.
pub(super) fn escape(key: &Key, before: &str, value: &str, after: &str) -> Option<String> {
    let encode = |set| Some(utf8_percent_encode(value, set).to_string());
    let is_whole = before.is_empty() && after.is_empty();
    let is_address = key.name.ends_with("url") || ["servers", "endpoint"].contains(&key.name);
    if before.is_empty() && is_address && value.contains("://") {
        // Braces are encoded only in an HTTP URL, where a webhook would read them as placeholders.
        // A JDBC URL needs its braces.
        let is_web = value.get(..4).is_some_and(|start| start.eq_ignore_ascii_case("http"));
        let encode_braces = || value.replace('{', "%7B").replace('}', "%7D");
        return Some(if is_web { encode_braces() } else { value.into() });
    }
    if key.name == "body" {
        let json = serde_json::Value::from(value).to_string();
        // The value stays text only inside a JSON string, which an odd number of quotes has opened.
        let is_in_string =
            before.replace("\\\\", "").replace("\\\"", "").matches('"').count() % 2 == 1;
        return is_in_string.then(|| json[1..json.len() - 1].replace('{', "{{").replace('}', "}}"));
    }
    if key.has_templates {
        return Some(value.replace('{', "{{").replace('}', "}}"));
    }
    let is_opaque = matches!(key.shape, Shape::Secret | Shape::Secrets) || key.name == "brokers";
    if (is_whole && is_opaque) || key.name == "headers" {
        return Some(value.to_owned());
    }
    if key.shape == Shape::Path || key.name == "source" || SUBJECTS.contains(&key.name) {
        return encode(NAME_ENCODED);
    }
    // SQLite's URL is a path that is never percent-decoded, so a value in it cannot be encoded.
    if let Some((scheme, rest)) = before.rsplit_once("://")
        && !scheme.eq_ignore_ascii_case("sqlite")
    {
        let is_login = after.split(['/', '?', ';']).next().is_some_and(|rest| rest.contains('@'));
        if !rest.contains(';') && (is_login || rest.contains(['/', '?'])) {
            return if [".", ".."].contains(&value) { None } else { encode(URL_ENCODED) };
        }
    }
    keep_plain(value)
}

/// Returns `value` if it needs no escaping in a host, a name, a path or a connection string.
pub(super) fn keep_plain(value: &str) -> Option<String> {
    let is_plain = value.chars().all(|c| c.is_alphanumeric() || "-_.:".contains(c));
    (is_plain && !value.starts_with(['.', '-', ':'])).then(|| value.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_placeholders_of_a_member_are_found() {
        use Part::{Label, Literal, Member, Misspelt};
        let parts = [Literal("{{"), Member, Literal("}}.{key}."), Label("é"), Literal("{")];
        assert_eq!(split("{{{member}}}.{key}.{ label.é }{"), parts);
        for text in ["{{member}}", "{table}{header.member}{type}", "Driver={ODBC 18}", "}{"] {
            assert_eq!(split(text), [Literal(text)]);
        }
        assert_eq!(split("{lable.a}")[1], Misspelt("lable"));
    }

    #[test]
    fn a_value_adds_no_structure_to_its_place() {
        let secret = Shape::Secret;
        for (name, shape, text, value, expected) in [
            ("url", secret, "https://h/§/a", "a/b?{key}", Some("a%2Fb%3F%7Bkey%7D")),
            ("url", secret, "https://h/§/a", "..", None),
            ("url", secret, "https://§.example.com/", "other.test/", None),
            ("url", secret, "postgres://u@§/d", "db-1.eu:5432", Some("db-1.eu:5432")),
            ("url", secret, "postgres://u:§@h/d", "p@:", Some("p%40%3A")),
            ("url", secret, "host=h dbname=§", "a sslmode=disable", None),
            ("url", secret, "sqlserver://h;database=§;user=a@b", "a;b=c", None),
            ("url", secret, "sqlite:///data/§.db", "../a", None),
            ("url", secret, "§/events", "https://h/{key}", Some("https://h/%7Bkey%7D")),
            ("signing_keys", Shape::Secrets, "§", "whsec_a/+=", Some("whsec_a/+=")),
            ("headers", Shape::SecretTable, "§", "Acme, Inc.", Some("Acme, Inc.")),
            ("subject", Shape::Text, "§.{topic}", "a.>", Some("a%2E%3E")),
            ("topic", Shape::Text, "§", "{key}", None),
            ("include_topics", Shape::Texts, "§", "*", None),
            ("token_command", Shape::Texts, "§", "--help", None),
            ("path", Shape::Path, "out/§", "../a", Some("%2E%2E%2Fa")),
        ] {
            let key = Key {
                name,
                shape,
                doc: "",
                required: false,
                default: None,
                range: 0..=0,
                is_comma_separated: false,
                has_templates: false,
            };
            let (before, after) = text.split_once('§').expect("a place");
            assert_eq!(escape(&key, before, value, after).as_deref(), expected, "{text} {value}");
        }
    }
}
