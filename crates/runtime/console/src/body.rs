//! Shows a payload or a receiver's answer.
//!
//! Invariant: the content is shown as text, never as markup. Formatting changes only the white
//! space between JSON tokens.

use maud::{Markup, html};
use postrider_adapter::text::{escape, escape_json};
use serde::de::IgnoredAny;

/// Indenting is given up if the text would grow by more than this factor. With deep nesting, the
/// growth is quadratic.
const MAX_GROWTH: usize = 6;

/// Shows untrusted text, indented if it is JSON. The button copies the original.
pub(crate) fn render_body(caption: Markup, text: &str) -> Markup {
    let indented = indent_json(text);
    // Encode the original as a JSON string: in an attribute, browsers change line ends and NUL.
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

/// Indents JSON, which may be truncated. It works on the text, because parsing and printing would
/// lose digits, the order of keys, and duplicate keys. Returns `None` for other text.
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
