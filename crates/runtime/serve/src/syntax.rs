//! Finds filter patterns in the syntax of a broker, a shell or a regular expression, such as
//! `orders.>` or `^orders`.
//!
//! Such a pattern matches nothing, so its reader or sink would miss events in silence.

/// Returns the remedy if `pattern` uses a syntax that Postrider does not have. A pattern for a key
/// may contain `,` and `|`.
pub fn find_foreign_syntax(pattern: &str, is_key: bool) -> Option<&'static str> {
    if pattern.starts_with('!') {
        Some("'!' does not negate; exclude the pattern instead")
    } else if pattern.starts_with(['^', '=']) {
        Some("a pattern matches the whole text; remove the leading '^' or '='")
    } else if matches!(pattern.rsplit(['.', '/']).next(), Some(">" | "#")) {
        Some("the only wildcard is '*'; use it instead of '>' or '#'")
    } else if pattern.contains([',', '|']) && !is_key {
        Some("a pattern has no alternatives; write one item for each")
    } else {
        None
    }
}
