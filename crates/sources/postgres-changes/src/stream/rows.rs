//! Writes the keys and rows of one change as JSON.
//!
//! Invariant: no event shows a key that the log did not have.

use std::ops::Range;

use postrider_core::{Entry, Error, Malformed, Result};
use postrider_postgres_replication::pgoutput::OldRow;
use postrider_postgres_replication::{Tuple, Value};

use super::filter::Rows;
use super::old_rows::is_known;
use crate::table::{Table, TableColumn};

/// Whether a change moves a row into the table's filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Crossing {
    None,
    /// The old row fails the filter. It is not sent, and only supplies the large (TOAST) values
    /// that the log omits from the new row.
    Enters,
    /// The old row may fail the filter, so only its key is sent.
    Unknown,
}

/// Where the JSON of one change lies in a buffer.
#[derive(Default)]
pub(super) struct EncodedChange {
    pub(super) old_key: Option<Range<usize>>,
    pub(super) new_key: Option<Range<usize>>,
    pub(super) before: Option<Range<usize>>,
    pub(super) after: Option<Range<usize>>,
    pub(super) unchanged: Range<usize>,
    pub(super) is_cut: bool,
    pub(super) is_key_change: bool,
    /// The new key's texts, if the row has to be read again.
    pub(super) reread: Option<Vec<String>>,
}

impl Crossing {
    fn hide_old_values(self, table: &Table, old: &mut Option<Vec<Value<'_>>>) {
        match self {
            Self::None => {}
            Self::Enters => *old = None,
            Self::Unknown => {
                let values = old.iter_mut().flatten().zip(&table.columns);
                values.filter(|(_, one)| !one.is_key).for_each(|(value, _)| *value = Value::Null);
            }
        }
    }
}

fn append(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) -> Range<usize> {
    let start = out.len();
    write(out);
    start..out.len()
}

fn list_values<'a>(table: &Table, row: &'a Tuple) -> Result<Vec<Value<'a>>> {
    if row.column_count() != table.columns.len() {
        return Err(Error::corrupt("the server sent a row with an unexpected number of columns"));
    }
    let mut values = Vec::with_capacity(table.columns.len());
    values.extend(row.values());
    Ok(values)
}

/// Appends the names of the sent columns whose large values the log lacks, separated by commas.
fn write_unchanged(table: &Table, new: &[Value<'_>], out: &mut Vec<u8>) {
    let unchanged = table.list_sent(new).filter(|(_, value)| **value == Value::Unchanged);
    for (index, (column, _)) in unchanged.enumerate() {
        out.extend_from_slice(if index == 0 { b"" } else { b"," });
        out.extend_from_slice(&column.label);
    }
}

/// Appends the keys and rows of a change to `out`, and returns where they lie.
pub(super) fn encode(
    table: &Table,
    rows: Rows<'_>,
    crossing: Crossing,
    out: &mut Vec<u8>,
) -> Result<EncodedChange> {
    let mut old = rows.old.map(|old| list_values(table, &old.values)).transpose()?;
    let mut new = rows.new.map(|new| list_values(table, new)).transpose()?;
    if let (Some(old), Some(new)) = (&old, &mut new) {
        fill_unchanged(new, old);
    }
    // The old values are hidden only now, because the new row has needed them.
    crossing.hide_old_values(table, &mut old);
    let values = RowValues { old: old.as_deref(), new: new.as_deref(), logged_old: rows.old };

    let mut encoded = EncodedChange::default();
    encoded.write_keys(table, values, out);
    encoded.write_rows(table, values, out);
    let mut sent = old.iter().chain(&new).flat_map(|row| table.list_sent(row));
    encoded.is_cut = sent.any(|(_, value)| matches!(value, Value::Oversize { .. }));
    let Some(new) = &new else { return Ok(encoded) };
    encoded.unchanged = append(out, |out| write_unchanged(table, new, out));
    if !encoded.unchanged.is_empty() && encoded.new_key.is_some() {
        // The event lacks large values. That is harmless only if the consumer has them under this
        // key already, and keeps them. An update that moves a row into the filter is an insert.
        let has_row = rows.is_update && !encoded.is_key_change && crossing != Crossing::Unknown;
        if !has_row || has_erased_value(table, new) {
            let texts = table.list_key_texts(new).into_iter().map(|(_, text)| text);
            encoded.reread = Some(texts.collect());
        }
    }
    Ok(encoded)
}

/// The values of a change that may be sent.
#[derive(Clone, Copy)]
struct RowValues<'a> {
    old: Option<&'a [Value<'a>]>,
    new: Option<&'a [Value<'a>]>,
    /// The old row as the log has it, which tells a NULL from a value that the log lacks.
    logged_old: Option<&'a OldRow>,
}

impl EncodedChange {
    fn write_keys(&mut self, table: &Table, values: RowValues<'_>, out: &mut Vec<u8>) {
        if let Some(old) = values.old.filter(|old| has_whole_key(table, old, values.logged_old)) {
            self.old_key = Some(append(out, |out| table.write_key(old, out)));
        }
        if let Some(new) = values.new.filter(|new| has_whole_key(table, new, None)) {
            self.new_key = Some(append(out, |out| table.write_key(new, out)));
        }
        if let (Some(old), Some(new)) = (&self.old_key, &self.new_key) {
            self.is_key_change = out[old.clone()] != out[new.clone()];
        }
    }

    /// Writes `before` and `after`. The keys must be written already.
    fn write_rows(&mut self, table: &Table, values: RowValues<'_>, out: &mut Vec<u8>) {
        let is_old_full = values.logged_old.is_some_and(|old| old.is_full);
        // With `changed_only`, both rows have only the key and the columns that differ.
        let is_trimmed =
            table.rule.changed_only && is_old_full && table.has_key() && !self.is_key_change;
        let is_shown = |index: usize, column: &TableColumn| match (values.old, values.new) {
            (Some(old), Some(new)) if is_trimmed => column.is_key || old[index] != new[index],
            _ => true,
        };
        // Debezium's schema of a row requires its key, so an update's old row without a key is left
        // out.
        let lacks_key = table.has_whole_rows && self.old_key.is_none() && self.new_key.is_some();
        if let (Some(old), Some(logged), false) = (values.old, values.logged_old, lacks_key) {
            let is_chosen = |index: usize, column: &TableColumn| {
                is_shown(index, column) && is_known(logged, old[index])
            };
            // Under a full identity Debezium's consumers trust each null, so omit unknown columns.
            let omits_unknown = table.has_whole_rows && table.key_traits.is_full && !is_old_full;
            let write = if omits_unknown { Table::write_part } else { Table::write_object };
            self.before = Some(append(out, |out| write(table, old, is_chosen, out)));
        }
        if let Some(new) = values.new {
            self.after = Some(append(out, |out| table.write_object(new, is_shown, out)));
        }
    }
}

/// Fills in unchanged large values from the old row. A large value is never null, so a null in the
/// old row means that the log lacks the value.
fn fill_unchanged<'a>(new: &mut [Value<'a>], old: &[Value<'a>]) {
    for (new, old) in new.iter_mut().zip(old) {
        if *new == Value::Unchanged && *old != Value::Null {
            *new = *old;
        }
    }
}

/// Returns whether the envelope writes an unchanged value as null, so that a consumer would erase
/// it. Debezium's envelope does that for a type without a placeholder.
fn has_erased_value(table: &Table, new: &[Value<'_>]) -> bool {
    table.has_whole_rows
        && table.list_sent(new).any(|(column, value)| {
            *value == Value::Unchanged && column.kind.find_debezium_placeholder().is_none()
        })
}

/// Returns whether the table has a key and `row` has all its values. For an old row, pass the log's
/// old row as `logged`.
fn has_whole_key(table: &Table, row: &[Value<'_>], logged: Option<&OldRow>) -> bool {
    let mut values = table.columns.iter().zip(row).filter(|(column, _)| column.is_key);
    table.has_key()
        && values.all(|(_, value)| {
            *value != Value::Unchanged && logged.is_none_or(|old| is_known(old, *value))
        })
}

/// Turns the event of a row whose key the log lacks into a dead letter.
pub(super) fn refuse_without_key(entry: Entry) -> Entry {
    let Entry::Record(record) = entry else { return entry };
    Entry::Malformed(Malformed {
        position: record.position,
        appended_at: record.appended_at,
        key: Some(record.event.key().clone()),
        reason: "the log lacks this row's key, because the replica identity does not have all of \
                 its columns; set REPLICA IDENTITY FULL, apply this change to your copy \
                 yourself, then skip this dead letter"
            .to_owned(),
        raw: record.event.payload().clone(),
    })
}
