//! Reads one chunk of a snapshot, in key order, and keeps its rows as JSON.
//!
//! Invariant: a query names only columns that are sent or filtered by, so the role needs no right
//! on the other columns.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;

use bytes::Bytes;
use futures_util::StreamExt;
use memchr::{memchr, memchr_iter};
use postrider_core::{Error, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_replication::Value;
use postrider_postgres_session::{Connection, quote_identifier, quote_literal};

use crate::catalog::{KeyInfo, TableInfo};
use crate::filter::NeededTexts;
use crate::table::{Table, Visibility};

/// The size that a chunk aims at, in bytes of JSON. Reading stops at twice as much.
pub(crate) const CHUNK_BYTES: usize = 4 << 20;
/// The most rows in a chunk. After a crash, one chunk is read again.
pub(crate) const CHUNK_ROWS: usize = 16_384;
/// The number of rows from which a chunk's final size is estimated.
const SAMPLE_ROWS: usize = 64;
pub(crate) const ACTION: &str = "read a snapshot";
/// Types with a lower `oid` are PostgreSQL's own.
const FIRST_USER_OID: u32 = 16_384;

/// The key and the row of each event of a chunk, as JSON.
#[derive(Default)]
pub(crate) struct ChunkRows {
    bytes: Vec<u8>,
    /// The ranges of each row's key and JSON in `bytes`; `None` once the row is taken.
    spans: Vec<Option<(Range<usize>, Range<usize>)>>,
    /// The index of each key in `spans`. It is built at the first call of `take`.
    by_key: Option<HashMap<Vec<u8>, usize>>,
}

impl ChunkRows {
    pub(crate) fn push_key(&mut self, key: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.spans.push(Some((start..self.bytes.len(), start..self.bytes.len())));
    }

    fn push_row(&mut self, table: &Table, row: &[Value<'_>]) {
        let start = self.bytes.len();
        table.write_key(row, &mut self.bytes);
        let middle = self.bytes.len();
        table.write_object(row, |_, _| true, &mut self.bytes);
        self.spans.push(Some((start..middle, middle..self.bytes.len())));
    }

    /// Drops the rows for which `kept` is false. Call it before any row is taken.
    pub(crate) fn retain(&mut self, kept: &[bool]) {
        let mut kept = kept.iter();
        self.spans.retain(|_| kept.next() == Some(&true));
    }

    /// Counts the rows, including those that were taken.
    pub(crate) fn count(&self) -> usize {
        self.spans.len()
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Removes the row with this key, and returns it.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<&[u8]> {
        let by_key = self.by_key.get_or_insert_with(|| {
            let spans = self.spans.iter().flatten().enumerate();
            spans.map(|(index, (key, _))| (self.bytes[key.clone()].to_vec(), index)).collect()
        });
        let (_, row) = self.spans[*by_key.get(key)?].take()?;
        Some(&self.bytes[row])
    }

    /// Returns the key and the JSON of each row that was not taken.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let spans = self.spans.iter().flatten();
        spans.map(|(key, row)| (&self.bytes[key.clone()], &self.bytes[row.clone()]))
    }
}

/// Converts a driver's error, with a remedy that fits the application's tables. The default
/// remedies assume Postrider's own tables.
pub(crate) fn explain(error: tokio_postgres::Error) -> Error {
    let Some(cause) = error.as_db_error() else { return failed(ACTION)(error) };
    match cause.code().code() {
        "42501" => Error::permanent(cause.message().to_owned()).with_remedy(
            "the relay's role needs USAGE on the schema, SELECT on the columns that are sent or \
             filtered by, and BYPASSRLS if the table has row security",
        ),
        "42P01" | "3F000" => Error::transient(cause.message().to_owned()),
        code if code.starts_with("42") => Error::permanent(cause.message().to_owned()),
        // The server's message is left out, because it may contain a row's value.
        code if code.starts_with("22") => {
            Error::permanent(format!("the server refused a value (SQLSTATE {code})"))
        }
        _ => failed(ACTION)(error),
    }
}

/// Returns SQL that compares a key column with a value, by the operators of its index. For an
/// extension's type, the fixed `search_path` of the relay's sessions would otherwise find the
/// operators of `text`, which order differently.
fn compare(key: &KeyInfo, operator: &str, text: &str) -> String {
    let column = quote_identifier(&key.name);
    let value = quote_literal(text);
    let Some(cast) = &key.cast else { return format!("{column} {operator} {value}") };
    let schema = quote_identifier(&key.operators);
    format!("{column}::{cast} OPERATOR({schema}.{operator}) {value}::{cast}")
}

/// Returns conditions that, applied one after another, select the rows after a key in key order.
/// They select all rows if `after` is from another index or collation.
pub(crate) fn select_after(table: &Table, after: &[(String, String)]) -> Vec<String> {
    if !table.order.iter().map(KeyInfo::format_order).eq(after.iter().map(|(order, _)| &**order)) {
        return vec!["true".to_owned()];
    }
    let pairs = Vec::from_iter(table.order.iter().zip(after.iter().map(|(_, text)| text)));
    if table.order.iter().all(|key| key.cast.is_none()) {
        let quote =
            |(key, text): &(&KeyInfo, &String)| (quote_identifier(&key.name), quote_literal(text));
        let (names, values): (Vec<_>, Vec<_>) = pairs.iter().map(quote).unzip();
        return vec![format!("({}) > ({})", names.join(", "), values.join(", "))];
    }
    // A row comparison uses one operator name for all columns, so it can't be used here. A single
    // condition with OR would make the server scan all rows that share the first column again for
    // each chunk.
    let select = |last: usize| {
        let parts = pairs.iter().take(last + 1).enumerate();
        let parts = parts
            .map(|(index, (key, text))| compare(key, if index == last { ">" } else { "=" }, text));
        parts.collect::<Vec<_>>().join(" AND ")
    };
    (0..pairs.len()).rev().map(select).collect()
}

/// Returns the SQL condition that selects the rows with these keys. Each key has its texts in the
/// order of `table`'s key.
pub(crate) fn select_keys(info: &TableInfo, table: &Table, keys: &[Vec<String>]) -> String {
    let select_part = |(name, text): (&String, &String)| {
        if let Some(key) = table.order.iter().find(|key| key.name == *name) {
            return compare(key, "=", text);
        }
        let is_built_in =
            info.columns.iter().any(|one| one.name == *name && one.type_id < FIRST_USER_OID);
        // Without an index, the schema of a custom type's `=` is unknown, so texts are compared.
        let column = quote_identifier(name);
        let column = if is_built_in { column } else { format!("concat({column})") };
        format!("{column} = {}", quote_literal(text))
    };
    let select = |texts: &Vec<String>| {
        table.schema.key.iter().zip(texts).map(select_part).collect::<Vec<_>>().join(" AND ")
    };
    keys.iter().map(select).collect::<Vec<_>>().join(" OR ")
}

/// Returns `FROM` and `WHERE` for the published rows that meet all conditions.
pub(crate) fn format_source(info: &TableInfo, conditions: &[&str]) -> String {
    let only = if info.is_partitioned { "" } else { "ONLY " };
    let conditions = info.filter.as_deref().into_iter().chain(conditions.iter().copied());
    let conditions: String = conditions.map(|sql| format!(" AND ({sql}\n)")).collect();
    format!("FROM {only}{} WHERE true{conditions}", info.quote_name())
}

/// What a chunk reads of a table.
pub(crate) struct RowQuery<'a> {
    pub(crate) info: &'a TableInfo,
    pub(crate) table: &'a Table,
    /// The operator's condition and the `[[source.table]]` rule's filter, as far as the query
    /// applies them.
    pub(crate) conditions: Vec<&'a str>,
    /// The further columns that the relay needs to evaluate the filter, as indexes into
    /// `info.columns`.
    pub(crate) needed: Option<&'a [usize]>,
}

impl RowQuery<'_> {
    /// Returns what is selected for each column.
    pub(crate) fn list_columns(&self) -> Vec<String> {
        let columns = self.table.columns.iter().map(|column| match column.visibility {
            Visibility::Hidden => "NULL".to_owned(),
            Visibility::Shown | Visibility::Hashed => quote_identifier(&column.name),
        });
        let needed = self.needed.unwrap_or_default().iter();
        let needed = needed.filter_map(|index| self.info.columns.get(*index));
        columns.chain(needed.map(|column| quote_identifier(&column.name))).collect()
    }
}

/// The meaning of the last column in each row of a query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LastColumn {
    OfTable,
    /// An extra boolean column, which says whether the row is sent.
    IsWanted,
}

/// What one or more `COPY` returned.
#[derive(Default)]
pub(crate) struct CopyResult {
    pub(crate) rows: ChunkRows,
    /// The number of rows that the server sent, wanted or not.
    pub(crate) lines: usize,
    last_line: Option<Bytes>,
    /// For each row, the values that a filter needs.
    pub(crate) texts: NeededTexts,
    /// Whether reading stopped at the size limit. The connection can't be used again then.
    pub(crate) is_cut: bool,
}

impl CopyResult {
    /// Runs `select` and adds its rows. All calls together must return at most `limit` rows.
    pub(crate) async fn add(
        &mut self,
        connection: &Connection,
        query: &RowQuery<'_>,
        select: &str,
        limit: usize,
        last: LastColumn,
    ) -> Result<()> {
        let table = query.table;
        let width = query.list_columns().len();
        connection.allow_streaming();
        let sql = format!("COPY ({select}) TO STDOUT");
        let mut lines = pin!(connection.client.copy_out(&sql).await.map_err(explain)?);
        let mut buffer = Vec::new();
        while !self.is_cut
            && let Some(line) = lines.next().await
        {
            let line = line.map_err(explain)?;
            let mut values = split_line(&line, &mut buffer);
            let is_wanted = last == LastColumn::OfTable || values.pop() == Some(Value::Text(b"t"));
            if values.len() != width {
                return Err(Error::corrupt(
                    "the server sent a row with an unexpected number of columns",
                ));
            }
            if is_wanted {
                self.rows.push_row(table, &values);
                if query.needed.is_some() {
                    self.texts.push(&values[table.columns.len()..]);
                }
            }
            self.lines += 1;
            if self.lines == SAMPLE_ROWS {
                // Reserve the space at once, because growing by doubling would copy every row
                // again.
                let expected = (self.rows.size_bytes() / SAMPLE_ROWS).saturating_mul(limit);
                self.rows.bytes.reserve(expected.min(CHUNK_BYTES) / 8 * 9);
            }
            let bytes = self.rows.size_bytes() + self.texts.bytes;
            self.is_cut = bytes >= 2 * CHUNK_BYTES || self.lines > limit;
            self.last_line = Some(line);
        }
        Ok(())
    }

    /// Returns the last row's key, in the index's order.
    pub(crate) fn find_last_key(&self, table: &Table) -> Vec<(String, String)> {
        let Some(line) = &self.last_line else { return Vec::new() };
        let last = table.list_key_texts(&split_line(line, &mut Vec::new()));
        let find_text = |key: &KeyInfo| {
            let (_, text) = last.iter().find(|(name, _)| *name == key.name)?;
            Some((key.format_order(), text.clone()))
        };
        table.order.iter().filter_map(find_text).collect()
    }
}

/// Reads up to `limit` rows, applying one condition of `parts` after another.
pub(crate) async fn copy(
    connection: &Connection,
    query: &RowQuery<'_>,
    parts: &[String],
    limit: usize,
) -> Result<CopyResult> {
    let columns = query.list_columns().join(", ");
    let order = query.table.order.iter().map(|key| quote_identifier(&key.name));
    let order = order.collect::<Vec<_>>().join(", ");
    let order = if order.is_empty() { order } else { format!("ORDER BY {order}") };
    let mut copied = CopyResult::default();
    for part in parts {
        let conditions = Vec::from_iter(query.conditions.iter().copied().chain([part.as_str()]));
        let source = format_source(query.info, &conditions);
        let select = format!("SELECT {columns} {source} {order} LIMIT {}", limit - copied.lines);
        copied.add(connection, query, &select, limit, LastColumn::OfTable).await?;
        if copied.is_cut || copied.lines == limit {
            break;
        }
    }
    Ok(copied)
}

/// Splits one row of COPY's text format. `buffer` takes the values if any has an escape.
fn split_line<'a>(line: &'a [u8], buffer: &'a mut Vec<u8>) -> Vec<Value<'a>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut values = Vec::with_capacity(16);
    buffer.clear();
    buffer.resize(if memchr(b'\\', line).is_some() { line.len() } else { 0 }, 0);
    let mut room = &mut buffer[..];
    let mut start = 0;
    for end in memchr_iter(b'\t', line).chain([line.len()]) {
        let field = &line[start..end];
        start = end + 1;
        values.push(if field == b"\\N" {
            Value::Null
        } else if room.is_empty() || !field.contains(&b'\\') {
            Value::Text(field)
        } else {
            let (text, rest) = std::mem::take(&mut room).split_at_mut(field.len());
            room = rest;
            Value::Text(unescape(field, text))
        });
    }
    values
}

/// Removes COPY's escapes: a backslash before b, f, n, r, t or v, or before a literal character.
fn unescape<'a>(field: &[u8], out: &'a mut [u8]) -> &'a [u8] {
    let mut bytes = field.iter().copied();
    let mut length = 0;
    while let Some(byte) = bytes.next() {
        out[length] = match (byte == b'\\').then(|| bytes.next()).flatten() {
            None => byte,
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'v') => 11,
            Some(other) => other,
        };
        length += 1;
    }
    &out[..length]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_copy_is_split_and_unescaped() {
        let mut buffer = Vec::new();
        let values = split_line(b"1\t\\N\t\\\\N\t\ta\\tb\\n\\\\\\b\\v\\f\\r\n", &mut buffer);
        let text = |text: &'static [u8]| Value::Text(text);
        let last = text(b"a\tb\n\\\x08\x0b\x0c\r");
        assert_eq!(values, [text(b"1"), Value::Null, text(b"\\N"), text(b""), last]);
    }

    proptest::proptest! {
        #[test]
        fn no_line_causes_a_panic(line in "[\\\\\tNn\na]{0,12}") {
            split_line(line.as_bytes(), &mut Vec::new());
        }
    }
}
