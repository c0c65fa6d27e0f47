//! Sends the events of one insert, update, delete or truncate.
//!
//! A change passes the table's filter (`filtered`), is written as JSON (`rows`), and becomes one or
//! more events here. Each event has a position of its own, and is skipped if the consumer has it.
//!
//! Invariant: a consumer can apply each event knowing only its own key. A row is therefore read
//! again if it gets a new key and the log lacks its large (TOAST) values, or if it shared a
//! deferrable key with another row (`keys`).

mod filtered;
mod keys;

use std::ops::Range;
use std::sync::Arc;

use postrider_core::Result;
use postrider_postgres_replication::pgoutput::Message;
use tokio::time::Instant;

use super::Stream;
use super::builder::BuiltTable;
use super::filter::{Rows, to_rows};
use super::log::{ChangePart, describe_stray_message, take_snapshot};
use super::relations::Validity;
use super::rows::{Crossing, encode, refuse_without_key};
use crate::envelope::RowChange;
use crate::rules::approval::REFUSAL_TTL;
use crate::session;
use crate::table::{Op, Table};

/// The capacity that the buffer keeps after a large row, in bytes.
const KEPT_BUFFER_BYTES: usize = 1 << 20;

impl Stream<'_> {
    /// Sends the events of an insert, update or delete, as far as the table's filter allows.
    pub(super) async fn filter_change(&mut self, id: u32, message: &Message) -> Result<()> {
        let rows = to_rows(message).ok_or_else(describe_stray_message)?;
        if self.relations.is_unfiltered(id) {
            self.send_change(id, rows, Crossing::None).await
        } else {
            Box::pin(self.send_filtered(id, rows)).await
        }
    }

    /// Builds a `Table` from the log's `Relation` message, and keeps it for the table's next
    /// changes.
    async fn build_from_relation(&mut self, id: u32) -> Result<Option<Arc<Table>>> {
        let connections = self.shared.store.connections();
        if self.builder.needs_approval() {
            // A commit reaches the log before the catalog shows it. Until then, a column that this
            // transaction has replaced would still look approved. A table that it has created would
            // look dropped, so that nothing would check its names in `hide` and `hash`.
            self.log.wait_until_open_visible(connections).await?;
        }
        let began = Instant::now();
        let (snapshot, end) = take_snapshot(connections).await?;
        let current = self.shared.describe(&[id]).await?;
        let relation = self.relations.get(id)?;
        let at = self.log.transaction()?.commit;
        let states = &self.tables.states;
        let BuiltTable { table, omission, valid_until, awaits_approval } =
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
        // The log does not announce a change of a composite type. A table that depends on one is
        // built again once the stream has passed the log's present end.
        let has_composite = table.as_ref().is_some_and(|table| {
            !table.is_debezium && table.columns.iter().any(|column| column.kind.has_attributes())
        });
        let validity = Validity {
            until: valid_until.map(|until| until.min(end)).or(has_composite.then_some(end)),
            snapshot: valid_until.map(|_| snapshot),
            expires_at: awaits_approval.then_some(began + REFUSAL_TTL),
        };
        self.relations.set_table(id, table.clone(), validity);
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
        let table = match self.relations.find_table(id, self.log.transaction()?)? {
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

    /// Sends the events of a change that has passed the filter.
    async fn send_change(&mut self, id: u32, rows: Rows<'_>, crossing: Crossing) -> Result<()> {
        let op = match rows.new {
            _ if rows.is_update => Op::Update,
            Some(_) => Op::Insert,
            None => Op::Delete,
        };
        let Some(table) = self.begin_change(id, op).await? else { return Ok(()) };
        let mut buffer = std::mem::take(&mut self.buffer);
        let encoded = encode(&table, rows, crossing, &mut buffer)?;
        let cut = |span: &Option<Range<usize>>| span.clone().map(|span| &buffer[span]);
        let old_key = cut(&encoded.old_key);
        let new_key = cut(&encoded.new_key);
        let change = RowChange {
            key: old_key.or(new_key),
            before: cut(&encoded.before),
            after: cut(&encoded.after),
            unchanged: &buffer[encoded.unchanged.clone()],
            other_key: None,
            is_cut: encoded.is_cut,
        };
        self.follow_key(&table, rows.old, [old_key, new_key], op);
        // A snapshot's row of this key is older than the change, so it must be sent first.
        self.remove_from_chunk(&table, change.key)?;
        if encoded.is_key_change {
            self.send_key_change(&table, change, new_key, encoded.reread).await?;
        } else {
            self.queue_reread(id, encoded.reread, ChangePart::Change);
            self.send_row(&table, op, change, ChangePart::Change)?;
            if op == Op::Delete {
                self.send_tombstone(&table, change)?;
            }
        }
        buffer.clear();
        buffer.shrink_to(KEPT_BUFFER_BYTES);
        self.buffer = buffer;
        Ok(())
    }

    /// Sends an update that gives a row another key as a delete and an insert. `update` has the old
    /// key.
    async fn send_key_change(
        &mut self,
        table: &Table,
        update: RowChange<'_>,
        new_key: Option<&[u8]>,
        reread: Option<Vec<String>>,
    ) -> Result<()> {
        let delete = RowChange { after: None, unchanged: b"", other_key: new_key, ..update };
        self.send_row(table, Op::Delete, delete, ChangePart::Change)?;
        self.send_tombstone(table, delete)?;
        // `begin_change` has counted only the first of the two events.
        self.encoder.count_event(table, self.log.transaction_mut()?.count_event());
        self.remove_from_chunk(table, new_key)?;
        if self.shared.config.order_key_changes {
            Box::pin(self.pages.wait_at_barrier()).await?;
        }
        self.queue_reread(table.id, reread, ChangePart::Insert);
        let insert = RowChange { key: new_key, before: None, other_key: update.key, ..update };
        self.send_row(table, Op::Insert, insert, ChangePart::Insert)
    }

    /// Queues the row with this `key`, if any, to be read again. Call it before the event `part` is
    /// sent, so that the checkpoint which passes that event also stores the key.
    fn queue_reread(&mut self, id: u32, key: Option<Vec<String>>, part: ChangePart) {
        if let Some(key) = key
            && self.is_part_new(part)
        {
            self.reread(id, key);
        }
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

    /// Sends a truncate between two barriers. It concerns all keys of the table, so no event of
    /// any key may overtake it, or be overtaken by it.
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
                session::keys::clear(&self.shared.store, consumer, Some(id), Some(&before)).await?;
            }
        }
        Ok(())
    }
}
