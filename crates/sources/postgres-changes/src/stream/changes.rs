//! The events of one insert, update, delete or truncate.
//!
//! What lives here: old and new rows, changed keys, and the truncate's barrier. What does not: the
//! tables' descriptions (`tables.rs`).
//! Invariant: a consumer can apply each event knowing only its own key. A row that arrives under a
//! new key without its large values is therefore read again.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::OldRow;
use postrider_postgres_replication::{Tuple, Value};
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio_postgres::types::Type;

use super::old_rows::is_known;
use super::weak_keys::{has_whole_key, refuse_without_key};
use super::{ChangePart, ORDINALS_PER_CHANGE, Stream, describe_stray_message};
use crate::envelope::RowChange;
use crate::session::keys;
use crate::session::state::TableSchema;
use crate::table::{Op, Table};

/// The buffer keeps at most this after a large row, in bytes.
const KEPT_BUFFER_BYTES: usize = 1 << 20;
const DEAD_LETTER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// An unreadable letter has no topic, and may be of any table.
const COUNT_DEAD_LETTERS: &str = "SELECT count(*) FROM {schema}.dead_letter AS d
    WHERE d.outbox = {outbox_text} AND d.consumer = $1 AND d.partition = 'wal'
        AND d.state <> 'skipped' AND (d.topic = $2 OR d.topic IS NULL)";

/// How a change stands to the table's filter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Crossing {
    None,
    /// The old row fails it, and only lends its large values to the new one.
    Enters,
    /// The old row may fail it, so only its key is sent.
    Unknown,
}

/// Where the JSON of one change lies in a buffer.
#[derive(Default)]
struct EncodedChange {
    old_key: Option<Range<usize>>,
    new_key: Option<Range<usize>>,
    before: Option<Range<usize>>,
    after: Option<Range<usize>>,
    unchanged: Range<usize>,
    is_cut: bool,
    is_key_change: bool,
    /// The new key's texts, if the row has to be read again.
    reread: Option<Vec<String>>,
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

fn write_unchanged(table: &Table, new: &[Value<'_>], out: &mut Vec<u8>) {
    let unchanged = table.list_sent(new).filter(|(_, value)| **value == Value::Unchanged);
    for (index, (column, _)) in unchanged.enumerate() {
        out.extend_from_slice(if index == 0 { b"" } else { b"," });
        out.extend_from_slice(&column.label);
    }
}

fn encode(
    table: &Table,
    (old, new): (Option<&OldRow>, Option<&Tuple>),
    (is_update, crossing): (bool, Crossing),
    out: &mut Vec<u8>,
) -> Result<EncodedChange> {
    let logged = old;
    let is_full = old.is_some_and(|old| old.is_full);
    let mut old = old.map(|old| list_values(table, &old.values)).transpose()?;
    let mut new = new.map(|new| list_values(table, new)).transpose()?;
    if let (Some(old), Some(new)) = (&old, &mut new) {
        // A large value is never null, so a null in the old row means that the log lacks it.
        let pairs = new.iter_mut().zip(old);
        pairs
            .filter(|(new, old)| **new == Value::Unchanged && **old != Value::Null)
            .for_each(|(new, old)| *new = *old);
    }
    crossing.hide_old_values(table, &mut old);
    let mut write_key = |row: &Option<Vec<Value<'_>>>, logged| {
        let row = row.as_ref().filter(|row| has_whole_key(table, row, logged))?;
        Some(append(out, |out| table.write_key(row, out)))
    };
    let mut encoded = EncodedChange {
        old_key: write_key(&old, logged),
        new_key: write_key(&new, None),
        ..EncodedChange::default()
    };
    if let (Some(old), Some(new)) = (&encoded.old_key, &encoded.new_key) {
        encoded.is_key_change = out[old.clone()] != out[new.clone()];
    }
    let is_trimmed =
        table.rule.changed_only && is_full && table.has_key() && !encoded.is_key_change;
    let pair = old.as_ref().zip(new.as_ref()).filter(|_| is_trimmed);
    let is_changed = |index: usize| pair.is_none_or(|(old, new)| old[index] != new[index]);
    let mut write_row = |row: &Vec<Value<'_>>, logged: Option<&OldRow>| {
        let is_chosen = |index, column: &crate::table::TableColumn| {
            (column.is_key || is_changed(index))
                && logged.is_none_or(|old| is_known(old, row[index]))
        };
        // With a full identity, Debezium's consumers take a null for the row's value.
        let is_part =
            table.has_whole_rows && table.key_traits.is_full && !is_full && logged.is_some();
        let write = if is_part { Table::write_part } else { Table::write_object };
        append(out, |out| write(table, row, is_chosen, out))
    };
    // Debezium's schema of a row requires its key.
    let is_valid = !table.has_whole_rows || encoded.old_key.is_some() || encoded.new_key.is_none();
    encoded.before = old.as_ref().filter(|_| is_valid).map(|row| write_row(row, logged));
    encoded.after = new.as_ref().map(|row| write_row(row, None));
    let mut sent = old.iter().chain(&new).flat_map(|row| table.list_sent(row));
    encoded.is_cut = sent.any(|(_, value)| matches!(value, Value::Oversize { .. }));
    let Some(new) = &new else { return Ok(encoded) };
    encoded.unchanged = append(out, |out| write_unchanged(table, new, out));
    // Debezium's envelope has only null for some unchanged values, which would erase them.
    let is_erased = |(column, value): (&crate::table::TableColumn, &Value<'_>)| {
        *value == Value::Unchanged && column.kind.find_debezium_placeholder().is_none()
    };
    let is_erasing = table.has_whole_rows && table.list_sent(new).any(is_erased);
    // An update that moves a row into a filter is an insert, and the consumer lacks the row.
    if !encoded.unchanged.is_empty()
        && encoded.new_key.is_some()
        && (encoded.is_key_change || !is_update || is_erasing || crossing == Crossing::Unknown)
    {
        encoded.reread =
            Some(table.list_key_texts(new).into_iter().map(|(_, text)| text).collect());
    }
    Ok(encoded)
}

impl Stream<'_> {
    /// Counts a change, and returns whether the consumer lacks a part of its transaction.
    pub(super) fn count_change(&mut self) -> Result<bool> {
        let open = self.transaction.as_mut().ok_or_else(describe_stray_message)?;
        if open.changes >= u32::MAX / ORDINALS_PER_CHANGE {
            return Err(Error::unsupported(
                "a transaction has more than 536 million changes, which \
                 is more than this source supports",
            ));
        }
        open.changes += 1;
        Ok(open.commit >= self.pages.place.lsn)
    }

    /// Counts a change, and returns its table unless it has no event or the consumer has its whole
    /// transaction already.
    async fn enter(&mut self, id: u32, op: Op) -> Result<Option<Arc<Table>>> {
        if !self.count_change()? {
            return Ok(None);
        }
        let table = match self.find_built(id)? {
            Some(table) => table,
            None => Box::pin(self.build_described(id)).await?,
        };
        let Some(table) = table.filter(|table| table.rule.has_operation(op.as_str())) else {
            return Ok(None);
        };
        let open = self.transaction.as_mut().ok_or_else(describe_stray_message)?;
        open.events += 1;
        self.encoder.count_event(&table, open.events);
        let begin = open.stamp(self.system, ChangePart::Begin);
        if open.events == 1
            && self.pages.is_new(begin.place)
            && let Some(entry) = self.encoder.encode_transaction(None, begin)?
        {
            self.pages.push(entry, begin.place);
        }
        if self.pages.is_new(open.stamp(self.system, ChangePart::Schema).place)
            && !self.is_schema_sent(id)
        {
            Box::pin(self.send_schema_in_transaction(&table)).await?;
        }
        Ok(Some(table))
    }

    pub(super) async fn change(
        &mut self,
        id: u32,
        old: Option<&OldRow>,
        new: Option<&Tuple>,
        is_update: bool,
        crossing: Crossing,
    ) -> Result<()> {
        let op = match new {
            _ if is_update => Op::Update,
            Some(_) => Op::Insert,
            None => Op::Delete,
        };
        let Some(table) = self.enter(id, op).await? else { return Ok(()) };
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = encode(&table, (old, new), (is_update, crossing), &mut buffer)?;
        let cut = |span: &Option<Range<usize>>| span.clone().map(|span| &buffer[span]);
        let old_key = cut(&encoded.old_key);
        let new_key = cut(&encoded.new_key);
        let mut change = RowChange {
            key: old_key.or(new_key),
            before: cut(&encoded.before),
            after: cut(&encoded.after),
            unchanged: &buffer[encoded.unchanged.clone()],
            other_key: None,
            is_cut: encoded.is_cut,
        };
        self.follow_key(&table, old, [old_key, new_key], op);
        self.remove_from_chunk(&table, change.key)?;
        let mut op = op;
        let mut part = ChangePart::Change;
        if encoded.is_key_change {
            let delete = RowChange { after: None, unchanged: b"", other_key: new_key, ..change };
            self.send_row(&table, Op::Delete, delete, ChangePart::Change)?;
            self.send_tombstone(&table, delete)?;
            if let Some(open) = &mut self.transaction {
                open.events += 1;
                self.encoder.count_event(&table, open.events);
            }
            self.remove_from_chunk(&table, new_key)?;
            if self.shared.config.order_key_changes {
                Box::pin(self.pages.wait_at_barrier()).await?;
            }
            change = RowChange { key: new_key, before: None, other_key: old_key, ..change };
            (op, part) = (Op::Insert, ChangePart::Insert);
        }
        if let Some(key) = encoded.reread.filter(|_| self.is_part_new(part)) {
            self.reread(id, key);
        }
        self.send_row(&table, op, change, part)?;
        if op == Op::Delete {
            self.send_tombstone(&table, change)?;
        }
        buffer.clear();
        buffer.shrink_to(KEPT_BUFFER_BYTES);
        self.buffer = buffer;
        Ok(())
    }

    pub(super) fn is_part_new(&self, part: ChangePart) -> bool {
        let open = self.transaction.as_ref();
        open.is_some_and(|open| self.pages.is_new(open.stamp(self.system, part).place))
    }

    /// Adds the event of a part of the present change, unless the consumer has it.
    fn send_row(
        &mut self,
        table: &Table,
        op: Op,
        change: RowChange<'_>,
        part: ChangePart,
    ) -> Result<()> {
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        let stamp = open.stamp(self.system, part);
        if !self.pages.is_new(stamp.place) {
            return Ok(());
        }
        if let Some(key) = change.key.filter(|_| table.rule.find_deletes) {
            match op {
                Op::Delete => self.pages.keys.remove(table.id, key, stamp.place),
                // An update, too, can be the first that the consumer hears of a row.
                _ => self.pages.keys.add(table.id, key, stamp.place),
            }
        }
        let mut entry = self.encoder.encode_row(table, op, change, stamp)?;
        if change.key.is_none() && table.has_key() && op != Op::Truncate {
            entry = refuse_without_key(entry);
        }
        self.pages.push(entry, stamp.place);
        Ok(())
    }

    fn send_tombstone(&mut self, table: &Table, delete: RowChange<'_>) -> Result<()> {
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        let stamp = open.stamp(self.system, ChangePart::Tombstone);
        if self.encoder.has_tombstones() && delete.key.is_some() && self.pages.is_new(stamp.place) {
            self.pages.push(self.encoder.encode_tombstone(table, delete, stamp)?, stamp.place);
        }
        Ok(())
    }

    pub(super) async fn truncate(&mut self, id: u32) -> Result<()> {
        let Some(table) = self.enter(id, Op::Truncate).await? else { return Ok(()) };
        self.snapshots.discard_chunk(id);
        if self.is_part_new(ChangePart::Change) {
            self.wait_for_table(&table.schema).await?;
            self.send_row(&table, Op::Truncate, RowChange::default(), ChangePart::Change)?;
        }
        // Also after a restart right behind it: the truncate itself may be a dead letter.
        if self.is_part_new(ChangePart::Insert) {
            self.wait_for_table(&table.schema).await?;
            if table.rule.find_deletes {
                let output = &self.pages.output;
                let before = self.pages.place.encode()?;
                keys::clear(&self.shared.store, &output.consumer, Some(id), Some(&before)).await?;
            }
        }
        Ok(())
    }

    /// Waits until the table's events so far are delivered. A checkpoint also passes dead letters,
    /// and one that is sent after a truncate would bring its row back.
    pub(super) async fn wait_for_table(&mut self, table: &TableSchema) -> Result<()> {
        self.pages.wait_at_barrier().await?;
        let output = &self.pages.output;
        let params: [Param<'_>; 2] =
            [(&output.consumer.as_str(), Type::TEXT), (&table.topic.as_str(), Type::TEXT)];
        loop {
            let rows =
                self.shared.store.query("count dead letters", COUNT_DEAD_LETTERS, &params).await?;
            let count = only_row(&rows)?.cell::<i64>(0)?;
            if count == 0 {
                return Ok(());
            }
            output.report(Error::transient(format!(
                "table {:?} was truncated, or its key or a row's key columns changed; that event \
                 waits for {count} dead letters, so requeue or skip them",
                table.name
            )));
            tokio::time::sleep(DEAD_LETTER_POLL_INTERVAL).await;
        }
    }
}
