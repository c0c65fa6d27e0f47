//! One chunk of a snapshot: rows in key order, read in a short transaction of their own.
//!
//! What lives here: the SQL, and the rows as JSON. What does not: when a chunk is read and where it
//! enters the stream (`stream/snapshots.rs`).
//! Invariant: the table is locked before the transaction's snapshot is taken, so no rewrite of the
//! table can hide rows. The columns, the filter and the rows are of that one snapshot.

use std::collections::HashMap;
use std::ops::Range;
use std::pin::pin;

use futures_util::StreamExt;
use postrider_core::{Error, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_connect::format_text_settings;
use postrider_postgres_replication::Value;
use postrider_source_postgres_wal::internal::Snapshot;
use postrider_store_postgres::internal::{
    Connection, PIN_LOCALLY, Param, ReadCell, only_row, query_pinned, query_rows, quote_identifier,
    quote_literal,
};
use tokio_postgres::types::Type;

use crate::catalog::{DESCRIBE, KeyInfo, TableInfo, parse_row};
use crate::filter::{NeededTexts, Texts};
use crate::table::{Table, Visibility};

/// The size that a chunk aims at, in bytes of JSON. Reading stops at twice as much.
pub(crate) const CHUNK_BYTES: usize = 4 << 20;
/// Most rows of a chunk. A kill repeats one chunk.
pub(crate) const CHUNK_ROWS: usize = 16_384;
const PLACE: &str = "read a snapshot";

/// The key and the row of each event of a chunk, as JSON.
#[derive(Default)]
pub(crate) struct ChunkRows {
    bytes: Vec<u8>,
    /// `None` once it is taken.
    spans: Vec<Option<(Range<usize>, Range<usize>)>>,
    /// Built when the first change meets the chunk.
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

    /// Drops the rows for which `kept` is false. No row may be taken yet.
    pub(crate) fn retain(&mut self, kept: &[bool]) {
        let mut kept = kept.iter();
        self.spans.retain(|_| kept.next() == Some(&true));
    }

    /// Counts the rows, taken or not.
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

    /// Returns the key and the row of those that were not taken.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let spans = self.spans.iter().flatten();
        spans.map(|(key, row)| (&self.bytes[key.clone()], &self.bytes[row.clone()]))
    }
}

/// Begins a chunk's transaction. Returns the table and the snapshot that its rows will be of.
pub(crate) async fn begin(
    connection: &Connection,
    id: u32,
    publications: &[String],
) -> Result<(TableInfo, Snapshot)> {
    let client = &connection.client;
    let changed = || Error::transient("the table was renamed or dropped while it was read");
    let sql = "SELECT format('%I.%I', n.nspname, c.relname), n.nspname::text, c.relname::text
        FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = $1";
    let names = query_pinned(client, sql, &[(&id, Type::OID)]).await.map_err(failed(PLACE))?;
    let names = names.first().ok_or_else(changed)?;
    // With row_security off, a policy causes an error instead of hiding rows or running its code.
    // Views are refused, because renaming the schema could put one under the table's name.
    let begin = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {PIN_LOCALLY} {}
        SET LOCAL quote_all_identifiers = off; SET LOCAL lock_timeout = '250ms';
        LOCK TABLE {} IN ACCESS SHARE MODE;
        SELECT set_config(name, 'view', true) FROM (VALUES ('restrict_nonsystem_relation_kind'))
            AS s (name) WHERE current_setting(name, true) IS NOT NULL",
        format_text_settings("SET LOCAL ", ";"),
        names.cell::<&str>(0)?
    );
    client.batch_execute(&begin).await.map_err(explain)?;
    let ids = [id];
    let params: [Param<'_>; 3] =
        [(&&ids[..], Type::OID_ARRAY), (&publications, Type::TEXT_ARRAY), (&true, Type::BOOL)];
    let (facts, snapshot) = tokio::try_join!(
        query_rows(client, DESCRIBE, &params),
        query_rows(client, "SELECT pg_current_snapshot()::text", &[]),
    )
    .map_err(failed(PLACE))?;
    let facts: TableInfo = parse_row(facts.first().ok_or_else(changed)?)?;
    if facts.schema != names.cell::<&str>(1)? || facts.table != names.cell::<&str>(2)? {
        return Err(changed());
    }
    Ok((facts, Snapshot::parse(only_row(&snapshot)?.cell(0)?)?))
}

/// The usual remedies are about Postrider's own tables.
pub(crate) fn explain(error: tokio_postgres::Error) -> Error {
    let Some(cause) = error.as_db_error() else { return failed(PLACE)(error) };
    match cause.code().code() {
        "42501" => Error::permanent(format!(
            "{}; the relay's role needs USAGE on the schema and SELECT on the table, and BYPASSRLS \
             if the table has row security",
            cause.message()
        )),
        "42P01" | "3F000" => Error::transient(cause.message().to_owned()),
        code if code.starts_with("42") => Error::permanent(cause.message().to_owned()),
        // The server's text may repeat a value of a row.
        code if code.starts_with("22") => {
            Error::permanent(format!("the server refused a value (SQLSTATE {code})"))
        }
        _ => failed(PLACE)(error),
    }
}

/// Compares a column of the key with a text, by the operators of its index. The pinned search path
/// would otherwise find those of `text` for an extension's type, which order differently.
fn compare(key: &KeyInfo, operator: &str, text: &str) -> String {
    let column = quote_identifier(&key.name);
    let value = quote_literal(text);
    let Some(base) = &key.cast else { return format!("{column} {operator} {value}") };
    let schema = quote_identifier(&key.operators);
    format!("{column}::{base} OPERATOR({schema}.{operator}) {value}::{base}")
}

/// Returns the condition for the rows after a key, or `None` if the key or its order is another.
pub(crate) fn select_after(table: &Table, after: &[(String, String)]) -> Option<String> {
    if !table.order.iter().map(KeyInfo::format_order).eq(after.iter().map(|(order, _)| &**order)) {
        return None;
    }
    if table.order.iter().all(|key| key.cast.is_none()) {
        let (names, values): (Vec<_>, Vec<_>) = table
            .order
            .iter()
            .zip(after)
            .map(|(key, (_, text))| (quote_identifier(&key.name), quote_literal(text)))
            .unzip();
        return Some(format!("({}) > ({})", names.join(", "), values.join(", ")));
    }
    let pairs = table.order.iter().zip(after).rev();
    Some(pairs.fold("false".to_owned(), |rest, (key, (_, text))| {
        format!("{} AND ({} OR {rest})", compare(key, ">=", text), compare(key, ">", text))
    }))
}

/// Returns the condition for single rows. Each key has its texts in the order of `table`'s key.
pub(crate) fn select_keys(table: &Table, keys: &[Vec<String>]) -> String {
    let select = |texts: &Vec<String>| {
        let parts = table.schema.key.iter().zip(texts).filter_map(|(name, text)| {
            Some(compare(table.order.iter().find(|key| key.name == *name)?, "=", text))
        });
        parts.collect::<Vec<_>>().join(" AND ")
    };
    keys.iter().map(select).collect::<Vec<_>>().join(" OR ")
}

/// Returns `FROM` and `WHERE` for the published rows that meet all conditions.
pub(crate) fn format_source(facts: &TableInfo, conditions: &[&str]) -> String {
    let only = if facts.is_partitioned { "" } else { "ONLY " };
    let conditions = facts.filter.as_deref().into_iter().chain(conditions.iter().copied());
    let conditions: String = conditions.map(|sql| format!(" AND ({sql}\n)")).collect();
    format!("FROM {only}{} WHERE true{conditions}", facts.quote_name())
}

/// What a `COPY` returned.
pub(crate) struct CopyResult {
    pub(crate) rows: ChunkRows,
    /// The last row's key, in the index's order.
    pub(crate) last_key: Vec<(String, String)>,
    /// Reading stopped at the size limit, and the connection can't be used again.
    pub(crate) is_cut: bool,
    /// For each row, the values that a filter needs.
    pub(crate) texts: Vec<Texts>,
}

/// Reads up to `limit` rows in the transaction that [`begin`] began, and of each also the columns
/// `needed`, which are places in `facts`.
pub(crate) async fn copy(
    connection: &Connection,
    (facts, table): (&TableInfo, &Table),
    (conditions, needed): (&[&str], Option<&[usize]>),
    limit: usize,
) -> Result<CopyResult> {
    let columns = table.columns.iter().map(|column| match column.visibility {
        Visibility::Hidden => "NULL".to_owned(),
        Visibility::Shown | Visibility::Hashed => quote_identifier(&column.name),
    });
    let extra = needed.unwrap_or_default().iter().filter_map(|index| facts.columns.get(*index));
    let columns: Vec<_> = columns.chain(extra.map(|one| quote_identifier(&one.name))).collect();
    let order: Vec<_> = table.order.iter().map(|key| quote_identifier(&key.name)).collect();
    let sql = format!(
        "COPY (SELECT {} {} ORDER BY {} LIMIT {limit}) TO STDOUT",
        columns.join(", "),
        format_source(facts, conditions),
        order.join(", ")
    );
    connection.allow_streaming();
    let mut lines = pin!(connection.client.copy_out(&sql).await.map_err(explain)?);
    let mut rows = ChunkRows::default();
    let mut last = None;
    let mut texts = NeededTexts::default();
    let mut buffer = Vec::new();
    let mut is_cut = false;
    while !is_cut && let Some(line) = lines.next().await {
        let line = line.map_err(explain)?;
        let values = split_line(&line, &mut buffer);
        if values.len() != columns.len() {
            return Err(Error::corrupt(
                "the server sent a row with an unexpected number of columns",
            ));
        }
        rows.push_row(table, &values);
        if needed.is_some() {
            texts.push(&values[table.columns.len()..]);
        }
        is_cut = rows.size_bytes() + texts.bytes >= 2 * CHUNK_BYTES || rows.count() > limit;
        last = Some(line);
    }
    let last = last.map(|line| table.list_key_texts(&split_line(&line, &mut buffer)));
    let find_text = |key: &KeyInfo| {
        let (_, text) = last.iter().flatten().find(|(name, _)| *name == key.name)?;
        Some((key.format_order(), text.clone()))
    };
    let last_key = table.order.iter().filter_map(find_text).collect();
    Ok(CopyResult { rows, last_key, is_cut, texts: texts.rows })
}

/// Splits one row of COPY's text format. `buffer` takes the values if any has an escape.
fn split_line<'a>(line: &'a [u8], buffer: &'a mut Vec<u8>) -> Vec<Value<'a>> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut values = Vec::with_capacity(16);
    buffer.clear();
    buffer.resize(if line.contains(&b'\\') { line.len() } else { 0 }, 0);
    let mut room = &mut buffer[..];
    for field in line.split(|byte| *byte == b'\t') {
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

/// COPY writes only these escapes: a backslash before b, f, n, r, t, v, or the character itself.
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
