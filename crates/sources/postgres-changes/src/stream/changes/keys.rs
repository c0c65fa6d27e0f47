//! Queues the rows that must be read again because a change's key can't be relied on.
//!
//! Invariant: a row that a delete may wrongly remove from a consumer's copy of the table is queued
//! before that delete is sent.

use postrider_postgres_replication::pgoutput::OldRow;

use crate::stream::Stream;
use crate::stream::log::ChangePart;
use crate::table::{Op, Table};

impl Stream<'_> {
    /// Handles a key that the log lacks or that is deferrable, before the change's events are sent.
    pub(super) fn follow_key(
        &mut self,
        table: &Table,
        old: Option<&OldRow>,
        [old_key, new_key]: [Option<&[u8]>; 2],
        op: Op,
    ) {
        if op != Op::Insert && old_key.is_none() && table.has_key() {
            self.relations.check_key_is_logged(table, self.pages.consumer());
        } else if table.key_traits.is_deferrable && old_key != new_key {
            self.follow_deferrable_key(table, old_key.zip(old), new_key);
        }
    }

    /// Records that a row leaves a deferrable key, gets one, or both. `SET id = id + 1` gives a key
    /// to one row before another row leaves it. The delete for the leaving row then removes the
    /// wrong row from a consumer's copy, so that key is read again.
    fn follow_deferrable_key(
        &mut self,
        table: &Table,
        left: Option<(&[u8], &OldRow)>,
        arrived: Option<&[u8]>,
    ) {
        let Ok(open) = self.log.transaction_mut() else { return };
        let shared = left.filter(|(key, _)| open.can_have_inserted(table, key));
        if let Some(key) = arrived {
            open.record_inserted_key(table, key);
        }
        if let Some((_, old)) = shared
            && self.is_part_new(ChangePart::Change)
        {
            let texts = table.list_key_texts(&Vec::from_iter(old.values.values()));
            self.reread(table.id, texts.into_iter().map(|(_, text)| text).collect());
        }
    }

    /// Queues one row to be read again. If a key column is NULL, `key` lacks its text, and the
    /// whole table is read instead.
    pub(super) fn reread(&mut self, id: u32, key: Vec<String>) {
        let state = self.tables.state_mut(id);
        if state.schema.as_ref().is_some_and(|schema| schema.key.len() != key.len()) {
            state.queue_snapshot(None);
        } else {
            state.queue_row(key);
        }
        self.snapshots.wake();
        self.save(id);
    }
}
