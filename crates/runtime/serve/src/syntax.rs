//! Finds filter patterns in the syntax of a broker, a shell or a regular expression, such as
//! `orders.>` or `^orders`.
//!
//! Such a pattern matches nothing, so its reader or sink would miss events in silence.

/// What is wrong with a pattern.
#[derive(Debug, Clone, Copy)]
pub struct ForeignSyntax {
    /// What the syntax does not mean here.
    pub problem: &'static str,
    /// What to write instead.
    pub remedy: &'static str,
    /// Both as one text, for an HTTP response.
    pub(crate) detail: &'static str,
}

macro_rules! foreign {
    ($problem:literal, $remedy:literal) => {
        ForeignSyntax {
            problem: $problem,
            remedy: $remedy,
            detail: concat!($problem, "; ", $remedy),
        }
    };
}

/// Returns a finding if `pattern` uses a syntax that Postrider does not have. A pattern for a key
/// may contain `,` and `|`.
pub fn find_foreign_syntax(pattern: &str, is_key: bool) -> Option<ForeignSyntax> {
    if pattern.starts_with('!') {
        Some(foreign!("'!' does not negate", "exclude the pattern instead"))
    } else if pattern.starts_with(['^', '=']) {
        Some(foreign!("a pattern matches the whole text", "remove the leading '^' or '='"))
    } else if matches!(pattern.rsplit(['.', '/']).next(), Some(">" | "#")) {
        Some(foreign!("the only wildcard is '*'", "use it instead of '>' or '#'"))
    } else if pattern.contains([',', '|']) && !is_key {
        Some(foreign!("a pattern has no alternatives", "write one item for each"))
    } else {
        None
    }
}
