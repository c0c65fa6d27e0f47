//! Escapes the value of a `${NAME}` variable for the part of a URL or connection string in which it
//! stands.
//!
//! Invariant: a user name, password or parameter value can neither end its own part of the address
//! nor add another part.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The characters to percent-encode: all but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Escapes `value` for use between `before` and `after` in the setting `key`. Returns `None` if the
/// syntax at that position cannot escape the value.
pub(crate) fn quote(key: &str, before: &str, value: &str, after: &str) -> Option<String> {
    let whole = [before, after].concat().to_ascii_lowercase();
    let has_pairs = whole.contains("sqlserver://") && whole.contains(';');
    if crate::value_file::is_url(before) && !has_pairs {
        let rest = before.rsplit("://").next().unwrap_or_default();
        let is_login = !rest.contains(['/', '?'])
            && after.split(['/', '?']).next().is_some_and(|authority| authority.contains('@'));
        let parameter = before.split_once('?').and_then(|(_, query)| query.rsplit('&').next());
        if is_login || parameter.is_some_and(|parameter| parameter.contains('=')) {
            return Some(utf8_percent_encode(value, ENCODED).to_string());
        }
    } else if (key.ends_with("url") || key == "mirrors")
        && !whole.starts_with(['/', '.'])
        && let Some((_, start)) = before.rsplit_once('=')
    {
        return quote_in_pair(&whole, start.trim_start(), value, after);
    }
    Some(value.to_owned())
}

/// Quotes `value` within a `name=value` pair of a connection string. `whole` is the rest of the
/// string in lower case, and `start` is the text between the last `=` and `value`.
fn quote_in_pair(whole: &str, start: &str, value: &str, after: &str) -> Option<String> {
    let is_odbc = whole.starts_with("odbc:") || whole.replace(' ', "").contains("driver=");
    let separator = if whole.contains(';') { ';' } else { ' ' };
    let (open, close, escaped) = if separator == ' ' {
        // libpq separates its pairs with spaces, and escapes with backslashes.
        ('\'', '\'', value.replace('\\', r"\\").replace('\'', r"\'"))
    } else if whole.starts_with("sqlserver://") {
        // Prisma has no escape for `}` inside braces. So the braces are closed before it, and
        // opened again after it.
        ('{', '}', value.replace('}', "}}{"))
    } else if is_odbc || whole.starts_with("jdbc:") {
        ('{', '}', value.replace('}', "}}"))
    } else if start.starts_with('"') {
        ('"', '"', value.replace('"', "\"\""))
    } else {
        ('\'', '\'', value.replace('\'', "''"))
    };
    if start.strip_prefix(open).is_some_and(|inner| inner.matches(close).count().is_multiple_of(2))
    {
        return Some(escaped);
    }
    let is_plain = escaped == value
        && !value.contains([separator, open, '"', '\t', '\n'])
        && value.trim() == value;
    let is_whole =
        start.is_empty() && after.split(separator).next().is_none_or(|rest| rest.trim().is_empty());
    if is_whole && (!is_plain || value.is_empty()) {
        return Some(format!("{open}{escaped}{close}"));
    }
    // If a separator comes between the last `=` and the variable, as in `Server=h;${REST}`, the
    // variable holds whole `name=value` pairs and stays unquoted.
    (is_plain || start.contains(separator)).then(|| value.to_owned())
}
