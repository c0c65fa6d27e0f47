//! Writes a table's rows and keys as JSON.
//!
//! Invariant: every value is written by `write_members`, which skips a hidden column and hashes a
//! hashed one.

use hmac::{Hmac, Mac};
use postrider_postgres_replication::Value;
use sha2::Sha256;

use super::{Table, TableColumn, Visibility};

impl Table {
    /// Appends the key of a row as a JSON object.
    pub(crate) fn write_key(&self, row: &[Value<'_>], out: &mut Vec<u8>) {
        let choose = |_, _: &TableColumn, value| (value != Value::Unchanged).then_some(value);
        self.write_members(row, self.key_indexes.iter().copied(), choose, out);
    }

    /// Appends a JSON object of the chosen columns, without hidden columns and unchanged large
    /// (TOAST) values. In Debezium's envelope, a column that is not chosen is null, and an
    /// unchanged value is a placeholder.
    pub(crate) fn write_object(
        &self,
        row: &[Value<'_>],
        is_chosen: impl Fn(usize, &TableColumn) -> bool,
        out: &mut Vec<u8>,
    ) {
        let choose = |index, column: &TableColumn, value| {
            if is_chosen(index, column) {
                let is_written = value != Value::Unchanged
                    || self.has_whole_rows
                        && (!self.is_flat || column.kind.find_debezium_placeholder().is_some());
                is_written.then_some(value)
            } else {
                self.has_whole_rows.then_some(Value::Null)
            }
        };
        self.write_members(row, 0..row.len(), choose, out);
    }

    /// Appends a JSON object of the chosen columns alone, in every envelope.
    pub(crate) fn write_part(
        &self,
        row: &[Value<'_>],
        is_chosen: impl Fn(usize, &TableColumn) -> bool,
        out: &mut Vec<u8>,
    ) {
        let choose = |index, column: &TableColumn, value| is_chosen(index, column).then_some(value);
        self.write_members(row, 0..row.len(), choose, out);
    }

    /// Appends a JSON object of the columns at `indexes` that are not hidden. `choose` returns the
    /// value to write for a column, or `None` to leave the column out.
    fn write_members<'a>(
        &self,
        values: &[Value<'a>],
        indexes: impl Iterator<Item = usize>,
        choose: impl Fn(usize, &TableColumn, Value<'a>) -> Option<Value<'a>>,
        out: &mut Vec<u8>,
    ) {
        out.push(b'{');
        let start = out.len();
        for index in indexes {
            let Some((column, value)) = self.columns.get(index).zip(values.get(index)) else {
                continue;
            };
            let hasher = match column.visibility {
                Visibility::Hidden => continue,
                Visibility::Hashed => self.hasher.as_ref(),
                Visibility::Shown => None,
            };
            let Some(value) = choose(index, column, *value) else { continue };
            if out.len() > start {
                out.push(b',');
            }
            out.extend_from_slice(&column.label);
            out.push(b':');
            self.write_value(column, value, hasher, out);
        }
        out.push(b'}');
    }

    /// Appends a value, or its hash if a `hasher` is given.
    #[inline]
    fn write_value(
        &self,
        column: &TableColumn,
        value: Value<'_>,
        hasher: Option<&Hmac<Sha256>>,
        out: &mut Vec<u8>,
    ) {
        match (value, hasher) {
            (Value::Text(text), None) if self.is_debezium => {
                column.kind.write_for_debezium(text, out)
            }
            (Value::Text(text), None) => column.kind.write(text, out),
            (Value::Text(text), Some(hasher)) => {
                out.push(b'"');
                write_hex(&hasher.clone().chain_update(text).finalize().into_bytes(), out);
                out.push(b'"');
            }
            (Value::Unchanged, _) => {
                // Writing to a vector can't fail.
                let _ = serde_json::to_writer(out, &column.kind.find_debezium_placeholder());
            }
            // NULL, or a value that was cut. An event with a cut value becomes a dead letter.
            _ => out.extend_from_slice(b"null"),
        }
    }

    /// Returns the columns that are sent, each with its value in `row`.
    pub(crate) fn list_sent<'a>(
        &'a self,
        row: &'a [Value<'a>],
    ) -> impl Iterator<Item = (&'a TableColumn, &'a Value<'a>)> {
        self.columns.iter().zip(row).filter(|(column, _)| column.visibility != Visibility::Hidden)
    }

    /// Returns the name and text of each column of a row's key.
    pub(crate) fn list_key_texts(&self, row: &[Value<'_>]) -> Vec<(String, String)> {
        let text = |(column, value): (&TableColumn, &Value<'_>)| match value {
            Value::Text(text) if column.is_key => {
                Some((column.name.clone(), String::from_utf8_lossy(text).into_owned()))
            }
            _ => None,
        };
        self.columns.iter().zip(row).filter_map(text).collect()
    }
}

/// Appends two lower-case hexadecimal digits for each byte.
pub(crate) fn write_hex(bytes: &[u8], out: &mut Vec<u8>) {
    let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
    let start = out.len();
    out.resize(start + 2 * bytes.len(), 0);
    for (pair, byte) in out[start..].as_chunks_mut().0.iter_mut().zip(bytes) {
        *pair = [digit(byte >> 4), digit(byte & 15)];
    }
}
