//! Turns a column's default into the `default` of its schema in Debezium.
//!
//! Invariant: like Debezium, this reads the expression's text and never evaluates it.

use super::kind::{ColumnType, Kind};

/// The functions that PostgreSQL prints without parentheses, and that Debezium knows.
const CLOCKS: [&str; 5] =
    ["CURRENT_DATE", "CURRENT_TIME", "CURRENT_TIMESTAMP", "LOCALTIME", "LOCALTIMESTAMP"];

impl ColumnType {
    /// Returns the JSON of a default, if Debezium writes one. A function's call counts as the
    /// type's zero, and any other expression as its first quoted text.
    pub(crate) fn format_default(&self, expression: &str) -> Option<String> {
        let zero = match self.kind {
            Kind::Smallint | Kind::Integer | Kind::Bigint(_) | Kind::Real | Kind::Double => "0",
            Kind::Numeric => "0",
            Kind::Boolean => "f",
            Kind::Text | Kind::Enum(_) => "",
            Kind::Uuid => "00000000-0000-0000-0000-000000000000",
            Kind::Date => "1970-01-01",
            Kind::Time => "00:00:00",
            Kind::Timestamp => "1970-01-01 00:00:00",
            Kind::TimestampTz => "1970-01-01 00:00:00+00",
            _ => return None,
        };
        let text = match expression {
            _ if expression.starts_with("NULL::") => return None,
            _ if is_call(expression) => zero,
            "true" | "false" if self.kind == Kind::Boolean => &expression[..1],
            _ => expression.split('\'').nth(1).unwrap_or(expression),
        };
        let mut json = Vec::new();
        self.write_for_debezium(text.as_bytes(), &mut json);
        // A struct, such as a decimal without a scale, has no default.
        String::from_utf8(json).ok().filter(|json| json != "null" && !json.starts_with('{'))
    }
}

fn is_call(expression: &str) -> bool {
    let is_in_name = |one: char| one.is_ascii_alphanumeric() || "_.".contains(one);
    let start = expression.strip_prefix('(').unwrap_or(expression);
    CLOCKS.contains(&expression)
        || start.starts_with(is_in_name) && start.trim_start_matches(is_in_name).starts_with('(')
}
