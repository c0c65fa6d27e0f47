//! Changes whose key does not identify one row for sure: the log lacks it, or it is deferrable.
//!
//! Invariant: a row that a consumer may have lost to a duplicate key is read again, and no event
//! shows a key that the log did not have.

use postrider_core::{Entry, Malformed};
use postrider_postgres_replication::Value;
use postrider_postgres_replication::pgoutput::OldRow;

use super::old_rows::is_known;
use super::{ChangePart, Stream};
use crate::table::{Op, Table};

impl Stream<'_> {
    /// Looks at the keys of a change, before its events are sent.
    pub(super) fn follow_key(
        &mut self,
        table: &Table,
        old: Option<&OldRow>,
        [old_key, new_key]: [Option<&[u8]>; 2],
        op: Op,
    ) {
        if op != Op::Insert && old_key.is_none() && table.has_key() {
            self.check_key_is_logged(table);
        } else if table.key_traits.is_deferrable && old_key != new_key {
            self.follow_deferrable_key(table, old_key.zip(old), new_key);
        }
    }

    /// Notes that a row leaves one deferrable key, arrives at one, or both. `SET id = id + 1` gives
    /// a key to a row before another one leaves it. That delete removes the wrong row from a copy.
    fn follow_deferrable_key(
        &mut self,
        table: &Table,
        left: Option<(&[u8], &OldRow)>,
        arrived: Option<&[u8]>,
    ) {
        let Some(open) = &mut self.transaction else { return };
        let shared = left.filter(|(key, _)| open.inserted.can_have(table, key));
        if let Some(key) = arrived {
            open.inserted.add(table, key);
        }
        if let Some((_, old)) = shared.filter(|_| self.is_part_new(ChangePart::Change)) {
            let texts = table.list_key_texts(&Vec::from_iter(old.values.values()));
            self.reread(table.id, texts.into_iter().map(|(_, text)| text).collect());
        }
    }

    /// Warns once if the log can leave out the key that a row of this table had.
    fn check_key_is_logged(&mut self, table: &Table) {
        let Some(described) = self.described.get(&table.id) else { return };
        let mut key = table.columns.iter().enumerate().filter(|(_, column)| column.is_key);
        let is_logged = key.all(|(at, _)| self.partitions.is_in_identity(&described.relation, at));
        if !is_logged && self.unlogged_keys.insert(table.id) {
            tracing::warn!(
                event = "changes_key_not_logged",
                sink = %self.pages.output.consumer, table = table.schema.name,
                "the replica identity of the table or of a partition lacks a column of the key, so \
                 a changed key is not noticed and deletes become dead letters; run postrider \
                 doctor for the remedy"
            );
        }
    }
}

/// Returns whether the table has a key and `row` has its values. An old row comes with `logged`.
pub(super) fn has_whole_key(table: &Table, row: &[Value<'_>], logged: Option<&OldRow>) -> bool {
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
                 its columns; run postrider doctor for the remedy, apply this change to your copy \
                 yourself, then skip this dead letter"
            .to_owned(),
        raw: record.event.payload().clone(),
    })
}
