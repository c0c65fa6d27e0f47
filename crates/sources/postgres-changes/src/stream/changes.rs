//! Sends the events of one insert, update, delete or truncate.
//!
//! Invariant: a consumer can apply each event knowing only its own key. A row is therefore read
//! again if it gets a new key and the log lacks its large (TOAST) values. It is also read again if
//! it shared a deferrable key with another row, whose delete may have removed it from the
//! consumer's copy of the table. No value of a row that fails the filter is sent, except the key in
//! a delete. A row that may meet the filter is sent or read again, or the stream waits.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::Tuple;
use postrider_postgres_replication::pgoutput::{Message, OldRow};
use tokio::time::{Instant, sleep};

use super::Stream;
use super::builder::BuiltTable;
use super::filter::{RowFilter, Rows, Sides, describe_undecided, to_rows};
use super::log::{ChangePart, describe_stray_message};
use super::rows::{Crossing, encode, refuse_without_key};
use crate::envelope::RowChange;
use crate::filter::Verdict;
use crate::session::keys;
use crate::session::state::SnapshotStep;
use crate::table::{Op, Table};

/// The capacity that the buffer keeps after a large row, in bytes.
const KEPT_BUFFER_BYTES: usize = 1 << 20;
const RETRY_EVERY: Duration = Duration::from_millis(500);

impl Stream<'_> {
    /// Sends the events of an insert, update or delete, as far as the table's filter allows.
    pub(super) async fn filter_change(&mut self, id: u32, message: &Message) -> Result<()> {
        let rows = to_rows(message).ok_or_else(describe_stray_message)?;
        if self.relations.is_unfiltered(id) {
            self.change(id, rows.old, rows.new, rows.is_update, Crossing::None).await
        } else {
            Box::pin(self.change_filtered(id, rows)).await
        }
    }

    async fn change_filtered(&mut self, id: u32, rows: Rows<'_>) -> Result<()> {
        use Verdict::{Meets, Raises, Unknown};
        let Rows { old, new, is_update } = rows;
        let Some((table, verdicts)) = self.wait_for_verdicts(id, rows).await? else {
            return self.change(id, old, new, is_update, Crossing::None).await;
        };
        // An old row that is used only for its key. An update without an old row has kept its key,
        // so the new row serves.
        let bare = || {
            let values = old.map(|old| &old.values).or(new)?.clone();
            Some(OldRow { values, is_full: false })
        };
        match verdicts {
            [Some(Meets), Some(Meets)] => self.change(id, old, new, true, Crossing::None).await?,
            [Some(Unknown), Some(Meets)] => {
                self.change(id, old.and(bare()).as_ref(), new, true, Crossing::Unknown).await?;
            }
            [_, Some(Meets)] => self.change(id, old, new, false, Crossing::Enters).await?,
            [Some(Meets), _] if old.is_some() => {
                self.change(id, old, None, false, Crossing::None).await?;
            }
            [Some(Meets | Unknown), _] if table.has_key() => {
                self.change(id, bare().as_ref(), None, false, Crossing::Unknown).await?;
            }
            _ => self.log.transaction_mut()?.count_change()?,
        }
        for verdict in [Unknown, Raises] {
            if verdicts.contains(&Some(verdict)) {
                self.filters.warn_once(&table, verdict, self.pages.consumer());
            }
        }
        let is_wanted =
            table.rule.has_operation("insert") || is_update && table.rule.has_operation("update");
        if verdicts[1] == Some(Unknown) && is_wanted && self.is_part_new(ChangePart::Insert) {
            self.read_undecided(&table, rows).await?;
        }
        Ok(())
    }

    /// Queues a row to be read from the table, because the log lacks a value that the filter needs.
    async fn read_undecided(&mut self, table: &Table, rows: Rows<'_>) -> Result<()> {
        // Record the schema first, because a later change of the key is noticed only by comparing
        // with it.
        if !self.relations.is_schema_sent(table.id) && self.is_part_new(ChangePart::Schema) {
            self.send_schema_in_transaction(table).await?;
        }
        // A snapshot that has not begun may have read its first rows already, before this change.
        self.remove_from_chunk(table, None)?;
        let state = self.tables.state_mut(table.id);
        if state.jobs.iter().any(|job| job.filter.is_none() && job.step == SnapshotStep::Begin) {
            return Ok(());
        }
        let key = table.list_key_texts(&rows.fill_new().unwrap_or_default());
        if table.has_key() && key.len() == table.schema.key.len() {
            self.reread(table.id, key.into_iter().map(|(_, text)| text).collect());
        } else {
            state.queue_snapshot(None);
            self.snapshots.wake();
            self.save(table.id);
        }
        Ok(())
    }

    /// Returns the filter's verdicts for the old and new row, or `None` if no filter applies. It
    /// waits while the filter does not fit the table.
    async fn wait_for_verdicts(
        &mut self,
        id: u32,
        rows: Rows<'_>,
    ) -> Result<Option<(Arc<Table>, Sides<Verdict>)>> {
        if self.log.transaction()?.commit < self.pages.position.lsn {
            return Ok(None);
        }
        loop {
            let table = match self.relations.find_table(id, self.log.received_lsn())? {
                Some(table) => table,
                None => Box::pin(self.build_from_relation(id)).await?,
            };
            let Some(table) = table.filter(|table| table.rule.filter.is_some()) else {
                return Ok(None);
            };
            let kept = self.relations.take_filter(id).filter(|kept| kept.is_for(&table));
            let compiled = match kept {
                Some(filter) => Ok(filter),
                None => Box::pin(self.compile_filter(&table)).await?,
            };
            let Self { shared, filters, relations, .. } = self;
            let connections = shared.store.connections();
            let reason = match compiled {
                Err(reason) => reason,
                Ok(mut filter) => {
                    match filters.decide(&mut filter, &table, rows, relations, connections).await? {
                        Err(reason) => reason,
                        Ok(verdicts) => {
                            relations.keep_filter(id, filter);
                            return Ok(verdicts.map(|verdicts| (table, verdicts)));
                        }
                    }
                }
            };
            Box::pin(self.wait_for_correction(&table, &reason)).await?;
        }
    }

    async fn wait_for_correction(&mut self, table: &Table, reason: &str) -> Result<()> {
        self.pages.flush().await?;
        self.pages.output.report(describe_undecided(table, reason));
        sleep(RETRY_EVERY).await;
        if Instant::now() >= self.poll_at {
            self.poll_catalog(false).await?;
        }
        Ok(())
    }

    /// Compiles the table's filter. The inner error says why the filter does not fit the table.
    async fn compile_filter(&mut self, table: &Table) -> Result<Result<Box<RowFilter>, String>> {
        let current = self.shared.describe(&[table.id]).await?.pop();
        let state = self.bind_filter(table.id, &table.rule, current.as_ref()).await?;
        let connections = self.shared.store.connections();
        let relation = self.relations.get(table.id)?;
        self.filters.compile(connections, (&table.rule, &state), relation, current.as_ref()).await
    }

    /// Builds a `Table` from the log's `Relation` message, and keeps it for the table's next
    /// changes.
    async fn build_from_relation(&mut self, id: u32) -> Result<Option<Arc<Table>>> {
        let end = self.log.check_visibility(self.shared.store.connections()).await?;
        let current = self.shared.describe(&[id]).await?;
        let relation = self.relations.get(id)?;
        let at = self.log.transaction()?.commit;
        let states = &self.tables.states;
        let BuiltTable { table, omission } =
            self.builder.build_from_log(states, (relation, at), current.first()).await?;
        if table.is_none() && current.first().is_none_or(|info| info.publication.is_none()) {
            tracing::warn!(
                event = "changes_table_skipped",
                sink = %self.pages.consumer(), table = relation.name,
                "skipping changes: the table matches no [[source.table]] and is no longer published"
            );
        }
        if let Some(omission) = omission {
            self.tables.read_incomplete(id, omission, &mut self.snapshots, &mut self.pages);
        }
        // The log announces neither an approval nor a change of a composite type. A table that
        // depends on either is built again once the stream has passed the log's present end.
        let has_composite = table.as_ref().is_some_and(|table| {
            !table.is_debezium && table.columns.iter().any(|column| column.kind.has_attributes())
        });
        let may_change = omission.is_some() || has_composite;
        self.relations.set_table(id, table.clone(), may_change.then_some(end));
        Ok(table)
    }

    /// Counts a change, and sends the transaction's begin and the table's schema if they are due.
    /// Returns `None` if the change has no event, or if the consumer has its whole transaction
    /// already.
    async fn begin_change(&mut self, id: u32, op: Op) -> Result<Option<Arc<Table>>> {
        let open = self.log.transaction_mut()?;
        open.count_change()?;
        if open.commit < self.pages.position.lsn {
            return Ok(None);
        }
        let table = match self.relations.find_table(id, self.log.received_lsn())? {
            Some(table) => table,
            None => Box::pin(self.build_from_relation(id)).await?,
        };
        let Some(table) = table.filter(|table| table.rule.has_operation(op.as_str())) else {
            return Ok(None);
        };
        let open = self.log.transaction_mut()?;
        let events = open.count_event();
        self.encoder.count_event(&table, events);
        let begin = open.stamp(ChangePart::Begin);
        if events == 1
            && self.pages.is_new(begin.position)
            && let Some(entry) = self.encoder.encode_transaction(None, begin)?
        {
            self.pages.push(entry, begin.position);
        }
        if self.pages.is_new(open.stamp(ChangePart::Schema).position)
            && !self.relations.is_schema_sent(id)
        {
            Box::pin(self.send_schema_in_transaction(&table)).await?;
        }
        Ok(Some(table))
    }

    async fn change(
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
        let Some(table) = self.begin_change(id, op).await? else { return Ok(()) };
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
            self.encoder.count_event(&table, self.log.transaction_mut()?.count_event());
            self.remove_from_chunk(&table, new_key)?;
            if self.shared.config.order_key_changes {
                Box::pin(self.pages.wait_at_barrier()).await?;
            }
            change = RowChange { key: new_key, before: None, other_key: old_key, ..change };
            (op, part) = (Op::Insert, ChangePart::Insert);
        }
        if let Some(key) = encoded.reread
            && self.is_part_new(part)
        {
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

    /// Handles a key that the log lacks or that is deferrable, before the change's events are sent.
    fn follow_key(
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
    fn reread(&mut self, id: u32, key: Vec<String>) {
        let state = self.tables.state_mut(id);
        if state.schema.as_ref().is_some_and(|schema| schema.key.len() != key.len()) {
            state.queue_snapshot(None);
        } else {
            state.queue_row(key);
        }
        self.snapshots.wake();
        self.save(id);
    }

    /// Returns whether the consumer still lacks this event of the current change.
    fn is_part_new(&self, part: ChangePart) -> bool {
        self.log.transaction().is_ok_and(|open| self.pages.is_new(open.stamp(part).position))
    }

    /// Adds one event of the current change to the page, unless the consumer has it.
    fn send_row(
        &mut self,
        table: &Table,
        op: Op,
        change: RowChange<'_>,
        part: ChangePart,
    ) -> Result<()> {
        let stamp = self.log.transaction()?.stamp(part);
        if !self.pages.is_new(stamp.position) {
            return Ok(());
        }
        if let Some(key) = change.key
            && table.rule.find_deletes
        {
            match op {
                Op::Delete => self.pages.keys.remove(table.id, key, stamp.position),
                // An update also lists the key, because it can be the consumer's first event for a
                // row.
                _ => self.pages.keys.add(table.id, key, stamp.position),
            }
        }
        let mut entry = self.encoder.encode_row(table, op, change, stamp)?;
        if change.key.is_none() && table.has_key() && op != Op::Truncate {
            entry = refuse_without_key(entry);
        }
        self.pages.push(entry, stamp.position);
        Ok(())
    }

    fn send_tombstone(&mut self, table: &Table, delete: RowChange<'_>) -> Result<()> {
        let stamp = self.log.transaction()?.stamp(ChangePart::Tombstone);
        if self.encoder.has_tombstones && delete.key.is_some() && self.pages.is_new(stamp.position)
        {
            self.pages.push(self.encoder.encode_tombstone(table, delete, stamp)?, stamp.position);
        }
        Ok(())
    }

    pub(super) async fn truncate(&mut self, id: u32) -> Result<()> {
        let Some(table) = self.begin_change(id, Op::Truncate).await? else { return Ok(()) };
        self.snapshots.discard_chunk(id);
        if self.is_part_new(ChangePart::Change) {
            self.pages.wait_for_table(&table.schema).await?;
            self.send_row(&table, Op::Truncate, RowChange::default(), ChangePart::Change)?;
        }
        // Wait for the truncate's delivery, also after a restart right after it, because the
        // truncate itself may be a dead letter.
        if self.is_part_new(ChangePart::Insert) {
            self.pages.wait_for_table(&table.schema).await?;
            if table.rule.find_deletes {
                let consumer = self.pages.consumer();
                let before = self.pages.position.encode()?;
                keys::clear(&self.shared.store, consumer, Some(id), Some(&before)).await?;
            }
        }
        Ok(())
    }
}
