//! An event's headers as a JSON object in a column.
//!
//! Invariant: headers keep their order when they are written and when they are read.

use std::fmt;

use serde::de::{Deserializer as _, Error as _, MapAccess, Visitor};
use serde::ser::Serializer as _;
use serde_json::value::RawValue;

use crate::Headers;

/// Returns the headers as a JSON object, or `None` if there are none.
pub fn encode_headers(headers: &Headers) -> Option<String> {
    if headers.is_empty() {
        return None;
    }
    let mut text = Vec::new();
    let mut serializer = serde_json::Serializer::new(&mut text);
    serializer.collect_map(headers.iter()).expect("texts always serialise");
    Some(String::from_utf8(text).expect("JSON is UTF-8"))
}

/// Which JSON values a column of headers may hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum HeaderValues {
    /// Strings only.
    #[default]
    Strings,
    /// Any JSON value, for an application's own table. A header whose value is null is left out,
    /// and other values that are not strings become their JSON text. A column that holds `null` or
    /// `[]` has no headers.
    AnyJson,
}

pub(super) fn decode_headers(text: &str, values: HeaderValues) -> serde_json::Result<Headers> {
    if values == HeaderValues::AnyJson && matches!(text.trim(), "null" | "[]") {
        return Ok(Headers::new());
    }
    // Refuse a JSON string here. The parser's own error would quote the whole string, which would
    // then appear in the dead letter and in the log.
    if text.trim_start().starts_with('"') {
        return Err(serde_json::Error::custom(
            "invalid type: string, expected an object with string values",
        ));
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let headers = json.deserialize_map(HeaderVisitor(values))?;
    json.end()?;
    Ok(headers)
}

struct HeaderVisitor(HeaderValues);

impl<'de> Visitor<'de> for HeaderVisitor {
    type Value = Headers;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with string values")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Headers, A::Error> {
        let mut headers = Headers::new();
        while let Some(name) = map.next_key::<String>()? {
            let value: String = match self.0 {
                HeaderValues::Strings => map.next_value()?,
                HeaderValues::AnyJson => match map.next_value::<&RawValue>()?.get() {
                    "null" => continue,
                    json if json.starts_with('"') => {
                        serde_json::from_str(json).map_err(A::Error::custom)?
                    }
                    json => json.to_owned(),
                },
            };
            // Refuse names that differ only in case and have different values, because `insert`
            // would silently replace the first value.
            if headers.iter().any(|(other, first)| {
                other.eq_ignore_ascii_case(&name) && other != name && first != value
            }) {
                return Err(A::Error::custom("two header names differ only in case; rename one"));
            }
            headers.insert(&name, &value).map_err(A::Error::custom)?;
        }
        Ok(headers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_does_not_repeat_the_content() {
        let error = decode_headers(r#" "hunter2""#, HeaderValues::AnyJson).expect_err("no object");
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }

    #[test]
    fn null_means_no_header_in_an_adopted_table() {
        for text in [r#"{"a":null}"#, "null", " [] "] {
            assert!(decode_headers(text, HeaderValues::AnyJson).expect(text).is_empty());
            assert!(decode_headers(text, HeaderValues::Strings).is_err(), "{text}");
        }
    }

    #[test]
    fn values_other_than_strings_are_read_only_on_request() {
        let text = r#"{"z":"a","b":[1]}"#;
        assert!(decode_headers(text, HeaderValues::Strings).is_err());
        let headers = decode_headers(text, HeaderValues::AnyJson).expect("readable");
        assert_eq!(encode_headers(&headers).as_deref(), Some(r#"{"z":"a","b":"[1]"}"#));
        for text in [r#"{"Ab":1,"ab":2}"#, r#"["x"]"#, "{} x"] {
            assert!(decode_headers(text, HeaderValues::AnyJson).is_err(), "{text}");
        }
    }
}
