//! The settings that decide how PostgreSQL turns a value into text.
//!
//! What lives here: the one list. What does not: applying it, which each reader does.
//! Invariant: the feed, the log and a catch-up all use it, so a row is the same event for each.

/// No value needs quoting. `lc_monetary` is left out: it decides what a stored amount means.
const TEXT_SETTINGS: [(&str, &str); 5] = [
    ("datestyle", "ISO"),
    ("intervalstyle", "postgres"),
    ("timezone", "UTC"),
    ("extra_float_digits", "1"),
    ("bytea_output", "hex"),
];

/// Returns the settings that fix the text of values, each as `name=value` between `before` and
/// `after`.
pub fn format_text_settings(before: &str, after: &str) -> String {
    TEXT_SETTINGS.map(|(name, value)| format!("{before}{name}={value}{after}")).concat()
}
