//! The settings that decide how PostgreSQL turns a value into text.
//!
//! Invariant: the feed, the log and a catch-up all use these settings, so each turns a row into the
//! same event.

/// The settings' names and values. No value needs quoting. `lc_monetary` is left out, because
/// changing it would change the meaning of a stored `money` value.
const TEXT_SETTINGS: [(&str, &str); 5] = [
    ("datestyle", "ISO"),
    ("intervalstyle", "postgres"),
    ("timezone", "UTC"),
    ("extra_float_digits", "1"),
    ("bytea_output", "hex"),
];

/// Returns the session settings, such as `datestyle` and `timezone`, that make PostgreSQL print a
/// value the same way in every session. Each is written as `name=value` between `before` and
/// `after`: with `"SET "` and `";"`, the result begins with `SET datestyle=ISO;`.
pub fn format_text_settings(before: &str, after: &str) -> String {
    TEXT_SETTINGS.map(|(name, value)| format!("{before}{name}={value}{after}")).concat()
}
