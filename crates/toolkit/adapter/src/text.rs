//! Formats values as text that is safe to print and easy to read.

use std::borrow::Cow;
use std::time::Duration;

use postrider_core::Timestamp;

/// Returns whether the environment allows colours (<https://no-color.org>).
pub fn is_color_enabled() -> bool {
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let dumb = std::env::var_os("TERM").is_some_and(|value| value == "dumb");
    !no_color && !dumb
}

/// Escapes control characters and direction marks as `\u{…}` (or `\n`, `\t`, `\r`), so that the
/// text cannot control a terminal or mislead a reader.
pub fn escape(text: &str) -> Cow<'_, str> {
    replace_chars(text, is_unsafe_on_screen, |c| c.escape_default().to_string())
}

/// Like [`escape`], but for serialised JSON. The result parses to the same value.
///
/// The serialiser has escaped all ASCII control characters in strings. Line ends and tabs that
/// remain are layout, and are kept.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    let is_unsafe = |c| c > ' ' && is_unsafe_on_screen(c);
    replace_chars(json, is_unsafe, |c| format!("\\u{:04x}", u32::from(c)))
}

fn is_unsafe_on_screen(c: char) -> bool {
    let is_separator = matches!(c, '\u{2028}' | '\u{2029}');
    let is_mark = matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}');
    let is_direction = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    c.is_control() || is_separator || is_mark || is_direction
}

fn replace_chars(
    text: &str,
    is_unsafe: fn(char) -> bool,
    spell: fn(char) -> String,
) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    text.chars().map(|c| if is_unsafe(c) { spell(c) } else { c.to_string() }).collect()
}

/// Formats a time as RFC 3339, in UTC, with milliseconds.
pub fn format_time(at: Timestamp) -> String {
    /// RFC 3339 has four digits for the year.
    const YEAR_10000_MS: u64 = 253_402_300_800_000;
    let ms = at.as_millis();
    if ms < YEAR_10000_MS { at.to_string() } else { format!("{ms} ms") }
}

/// Formats a size roughly, in its largest unit: `17 B`, `1.5 KiB`, `16 MiB`.
pub fn format_size(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let unit = bytes.checked_ilog(1024).unwrap_or(0) as usize;
    let whole = bytes >> (10 * unit);
    let tenths = (bytes >> (10 * unit.saturating_sub(1))) % 1024 * 10 / 1024;
    match (unit, whole) {
        (1.., 0..10) => format!("{whole}.{tenths} {}", units[unit]),
        _ => format!("{whole} {}", units[unit]),
    }
}

/// Formats a duration roughly: `0s`, `340ms`, `12s`, `5m 3s`, `2h 10m`, `3d 4h`.
pub fn format_duration(duration: Duration) -> String {
    postrider_core::format_duration(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_unit_that_makes_them_short() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            (16 << 20, "16 MiB"),
            (u64::MAX, "15 EiB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    #[test]
    fn control_characters_and_direction_marks_are_escaped() {
        assert_eq!(escape("order-1 ü"), "order-1 ü");
        assert_eq!(escape("a\x1b[31mb\nc"), "a\\u{1b}[31mb\\nc");
        assert_eq!(escape("a\u{9b}b\u{202e}c"), "a\\u{9b}b\\u{202e}c");
    }

    #[test]
    fn times_are_rfc_3339_with_milliseconds() {
        assert_eq!(
            format_time(Timestamp::from_millis(1_672_671_845_000)),
            "2023-01-02T15:04:05.000Z"
        );
        let last = Timestamp::from_millis(253_402_300_799_999);
        assert_eq!(format_time(last), "9999-12-31T23:59:59.999Z");
        assert_eq!(format_time(Timestamp::from_millis(u64::MAX)), "281474976710655 ms");
    }

    #[test]
    fn lengths_of_time_are_rough() {
        for (ms, text) in [(0, "0s"), (340, "340ms"), (12_900, "12s"), (303_000, "5m 3s")] {
            assert_eq!(format_duration(Duration::from_millis(ms)), text);
        }
        assert_eq!(format_duration(Duration::from_secs(90_000)), "1d 1h");
    }
}
