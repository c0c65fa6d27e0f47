//! Shows a payload or a receiver's answer.
//!
//! Invariant: it stays text, and formatting changes only the white space between JSON's tokens.

use maud::{Markup, html};
use postrider_adapter::text::{escape, escape_json};
use serde::de::IgnoredAny;

/// Indentation may make a text this many times as long. Deep nesting would square its size.
const MAX_GROWTH: usize = 6;

/// Shows untrusted text, indented if it is JSON. The button copies the original.
pub(crate) fn render_body(caption: Markup, text: &str) -> Markup {
    let indented = indent_json(text);
    // HTML's parser would change line ends and NUL in an attribute.
    let original = serde_json::Value::from(text).to_string();
    html! {
        .body {
            .heading {
                p.note { (caption) }
                button type="button" hidden data-copy=(escape_json(&original)) { "Copy" }
            }
            pre tabindex="0" {
                @for line in indented.as_deref().unwrap_or(text).lines() { (escape(line)) "\n" }
            }
        }
    }
}

/// Indents JSON, or its start. A parsed value would lose digits, order and repeated names.
fn indent_json(text: &str) -> Option<String> {
    if serde_json::from_str::<IgnoredAny>(text).is_err_and(|error| !error.is_eof()) {
        return None;
    }
    let mut out = String::new();
    let mut depth = 0_usize;
    let mut previous = ' ';
    let mut chars = text.chars();
    while let Some(next) = chars.find(|c| !c.is_ascii_whitespace()) {
        let has_opened = matches!(previous, '{' | '[');
        let is_closing = matches!(next, '}' | ']');
        depth = (depth + usize::from(has_opened)).saturating_sub(is_closing.into());
        if previous == ',' || has_opened != is_closing {
            out.push('\n');
            out.extend(std::iter::repeat_n("  ", depth));
        } else if previous == ':' {
            out.push(' ');
        }
        out.push(next);
        if next == '"' {
            copy_string(&mut chars, &mut out);
        }
        if out.len() > text.len() * MAX_GROWTH {
            return None;
        }
        previous = next;
    }
    Some(out)
}

/// Copies the rest of a JSON string, with its closing quote.
fn copy_string(chars: &mut std::str::Chars<'_>, out: &mut String) {
    while let Some(next) = chars.next() {
        out.push(next);
        match next {
            '"' => break,
            '\\' => out.extend(chars.next()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indenting_keeps_digits_order_and_strings() {
        let text = r#"{"z":12345678901234567890123.10, "a":["\", {\\",{ }],"a":"cu"#;
        let expected = r#"{
  "z": 12345678901234567890123.10,
  "a": [
    "\", {\\",
    {}
  ],
  "a": "cu"#;
        assert_eq!(indent_json(text).as_deref(), Some(expected));
    }

    #[test]
    fn other_text_and_deep_nesting_stay_as_they_are() {
        for text in ["no, thanks", "404 not found", "{a: 1}", "]]", &"[".repeat(16_000)] {
            assert_eq!(indent_json(text), None, "{text}");
        }
    }
}
