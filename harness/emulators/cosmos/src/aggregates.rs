//! Aggregates such as `COUNT`, in the form in which a client adds up the results of several ranges.
//!
//! The service plans `SELECT VALUE COUNT(1)` as `SELECT VALUE [{"item": COUNT(1)}]`. Microsoft's
//! emulator neither writes nor runs that form.

use serde_json::{Map, Value};

use crate::sql::{Token, join, measure_call};

const FUNCTIONS: [&str; 5] = ["COUNT", "SUM", "MIN", "MAX", "AVG"];

/// Returns the function and the length of the aggregate's call at the start of `tokens`.
fn find_call(tokens: &[Token]) -> Option<(&'static str, usize)> {
    let (name, rest) = tokens.split_first()?;
    Some((FUNCTIONS.into_iter().find(|one| name.is(one))?, 1 + measure_call(rest)?.0))
}

/// Splits `SELECT VALUE x FROM …` into `x` and the rest.
fn split_value(query: &[Token]) -> Option<(&[Token], &[Token])> {
    let [select, value, rest @ ..] = query else { return None };
    let from = rest.iter().position(|token| token.is("FROM"))?;
    (select.is("SELECT") && value.is("VALUE")).then(|| rest.split_at(from))
}

/// Returns the query for each range, if `query` selects nothing but one aggregate's value.
pub(crate) fn write_for_range(query: &[Token]) -> Option<String> {
    let (call, rest) = split_value(query)?;
    let (function, _) = find_call(call).filter(|(_, length)| *length == call.len())?;
    let of = join(&call[1..]);
    let item = match function {
        "AVG" => format!("{{'sum': SUM{of}, 'count': COUNT{of}}}"),
        // The count lets the client skip a range without values.
        "MIN" | "MAX" => {
            format!("{{'{}': {function}{of}, 'count': COUNT{of}}}", function.to_lowercase())
        }
        _ => format!("{function}{of}"),
    };
    Some(format!("SELECT VALUE [{{'item': {item}}}] {}", join(rest)))
}

/// A query whose value is an array with aggregates in it.
pub(crate) struct Nested {
    /// The query that selects each aggregate under a name.
    pub query: String,
    /// The array, with these names in place of the aggregates.
    shape: Value,
}

impl Nested {
    pub(crate) fn parse(query: &[Token]) -> Option<Self> {
        let (mut value, rest) = split_value(query)?;
        value.first().filter(|first| first.is("["))?;
        let (mut shape, mut columns) = (String::new(), Vec::new());
        while let Some(token) = value.first() {
            let call = find_call(value);
            let taken = value.split_off(..call.map_or(1, |(_, length)| length))?;
            shape += &match (call, token) {
                (Some((function, _)), _) => {
                    let name = format!("{function}_{}", columns.len());
                    columns.push(format!("{} AS {name}", join(taken)));
                    format!("\"{name}\"")
                }
                // A text that is no member's name would be taken for an aggregate's.
                (None, Token::Text(name)) if value.first()?.is(":") => {
                    Value::from(name.as_str()).to_string()
                }
                (None, Token::Text(_)) => return None,
                (None, Token::Code(code)) => code.clone(),
            };
        }
        columns.first()?;
        let query = format!("SELECT {} {}", columns.join(", "), join(rest));
        Some(Self { query, shape: serde_json::from_str(&shape).ok()? })
    }

    /// Returns the array for a row of [`Self::query`].
    pub(crate) fn fill(&self, row: &Value) -> Value {
        fill(&self.shape, row).unwrap_or_default()
    }
}

/// An undefined aggregate is left out, except that the service's sum of nothing is 0.
fn fill(shape: &Value, row: &Value) -> Option<Value> {
    match shape {
        Value::String(name) => row.get(name).cloned().or(name.starts_with("SUM").then(|| 0.into())),
        Value::Array(items) => Some(items.iter().filter_map(|item| fill(item, row)).collect()),
        Value::Object(members) => {
            let filled = members.iter().filter_map(|(k, item)| Some((k.clone(), fill(item, row)?)));
            Some(Map::from_iter(filled).into())
        }
        other => Some(other.clone()),
    }
}
