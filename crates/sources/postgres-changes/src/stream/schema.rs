//! Records the schema that a consumer has of each table, and sends the events about whole tables.
//!
//! Invariant: when a table's name or key changes, its earlier events are delivered before any later
//! one is handed out.

use postrider_core::Result;
use tokio::time::Instant;

use super::Stream;
use super::log::ChangePart;
use crate::codes;
use crate::config::SnapshotMode;
use crate::envelope::{EventOrigin, EventStamp};
use crate::session::state::{SchemaEvent, TableSchema};
use crate::table::{Op, Table};

impl Stream<'_> {
    pub(super) async fn send_schema_in_transaction(&mut self, table: &Table) -> Result<()> {
        let open = self.log.transaction()?;
        let EventStamp { origin, position, .. } = open.stamp(ChangePart::Schema);
        let origin = EventOrigin::new(origin.xid, origin.at_us, open.commit);
        self.send_schema(table, EventStamp { origin: &origin, position, order: None }).await?;
        self.relations.set_schema_sent(table.id, true);
        Ok(())
    }

    /// Records the table's schema at `stamp`. If the schema has changed, it also sends a schema
    /// event or restarts the snapshot, as the settings ask.
    pub(super) async fn send_schema(&mut self, table: &Table, stamp: EventStamp<'_>) -> Result<()> {
        let id = table.id;
        let new = &table.schema;
        let old = self.tables.states.get(&id).and_then(|state| state.schema.clone());
        if old.as_ref() == Some(new) {
            return Ok(());
        }
        // Two schemas can differ only in what the relay notes for itself, which is no change.
        let changed = old.as_ref().filter(|old| !old.is_like(new));
        let has_event = self.shared.config.table_events && (old.is_none() || changed.is_some());
        // After a new name or key, a row's events have another key, so only a barrier keeps their
        // order.
        let rekeyed = changed.filter(|old| old.name != new.name || !old.has_same_key(new));
        if let Some(old) = rekeyed {
            self.pages.wait_for_table(old).await?;
        } else if has_event && changed.is_some() {
            self.pages.wait_at_barrier().await?;
        }
        // A waiting chunk was read under the former schema.
        self.snapshots.discard_chunk(id);
        self.relations.set_schema_sent(id, false);
        self.record_schema(table, changed, stamp)?;
        log_schema(self.pages.consumer().as_str(), old.as_ref(), new);
        self.save(id);
        if has_event {
            let old_name = changed.map(|old| &*old.name).filter(|name| *name != new.name);
            self.pages.push(
                self.encoder.encode_table(table, Op::Schema, old_name, stamp)?,
                stamp.position,
            );
            match rekeyed {
                Some(_) => self.pages.wait_for_table(new).await?,
                None => self.pages.wait_at_barrier().await?,
            }
        }
        Ok(())
    }

    /// Writes the schema into the table's state. `changed` is the former schema, if a consumer can
    /// see a difference. The table is then read again if the settings or a new key need that.
    fn record_schema(
        &mut self,
        table: &Table,
        changed: Option<&TableSchema>,
        stamp: EventStamp<'_>,
    ) -> Result<()> {
        let state = self.tables.state_mut(table.id);
        state.schema = Some(table.schema.clone());
        if state.first_name.is_empty() {
            state.first_name.clone_from(&table.schema.name);
        }
        let Some(old) = changed else { return Ok(()) };
        let config = &self.shared.config;
        // The poll of the catalog finds out whether a new column or type has altered any values.
        let mut needs_snapshot = config.follows_schema(!table.schema.has_all_of(old));
        if !old.has_same_key(&table.schema) {
            state.key_since = Some(stamp.position.encode()?);
            // The rows that waited to be read again can't be found by their former keys.
            needs_snapshot |= state.forget_keys();
            // The list of `find_deletes`, or a consumer that had no key, needs every row's new key.
            let needs_rows = table.rule.find_deletes || old.key.is_empty();
            needs_snapshot |= needs_rows && config.snapshot != SnapshotMode::Never;
        }
        // The rows that were sent while a column was a suspect lack its value.
        if table.schema.sends_suspect_of(old) && !state.has_new_job(None) {
            state.mark_stale("a column was hidden as a possibly renamed one, and is now sent");
            needs_snapshot |= config.snapshot != SnapshotMode::Never;
        }
        if needs_snapshot {
            self.snapshots.restart(table.id, state, false);
            // Poll now. The catalog shows this change too, and a poll after the snapshot would
            // cause a second snapshot.
            self.poll_at = Instant::now();
        }
        Ok(())
    }

    /// Sends the schema events that are due, between two transactions. Their positions lie two
    /// bytes below the received LSN: after an idle stream's position there, and before a chunk's
    /// rows, which lie one byte below.
    pub(super) async fn send_schema_events(&mut self) -> Result<()> {
        let received_lsn = self.log.received_lsn();
        let mut position = self.log.to_position(received_lsn.0.saturating_sub(2), 1);
        if !self.pages.is_new(position) {
            return Ok(());
        }
        let (due, at_us) = self.schema_events.take_due(received_lsn);
        let origin = EventOrigin::new(None, at_us, received_lsn);
        for info in due {
            let id = info.id;
            let table = self.builder.build_from_catalog(&self.tables.states, &info).await?;
            let Some(state) = self.tables.states.get_mut(&id) else { continue };
            let schema_event = state.schema_event.take();
            let is_wanted = info.publication.is_some()
                && schema_event.is_some()
                && self.shared.config.table_events;
            let Some(table) = (if is_wanted { table } else { None }) else {
                self.save(id);
                continue;
            };
            let is_known = state.schema.as_ref().is_some_and(|old| old.is_like(&table.schema));
            let stamp = EventStamp { origin: &origin, position, order: None };
            if is_known && schema_event == Some(SchemaEvent::Always) {
                self.save_with_event(&table, Some(Op::Schema), stamp).await?;
            } else {
                self.send_schema(&table, stamp).await?;
                self.save(id);
            }
            position.ordinal += 1;
        }
        Ok(())
    }

    /// Stores the table's state. With `table_events`, it also sends the event `op`, between two
    /// barriers.
    pub(super) async fn save_with_event(
        &mut self,
        table: &Table,
        op: Option<Op>,
        stamp: EventStamp<'_>,
    ) -> Result<()> {
        let op = if self.shared.config.table_events { op } else { None };
        let Some(op) = op else {
            self.save(table.id);
            return Ok(());
        };
        self.pages.wait_at_barrier().await?;
        self.save(table.id);
        self.pages.push(self.encoder.encode_table(table, op, None, stamp)?, stamp.position);
        self.pages.wait_at_barrier().await
    }
}

fn log_schema(sink: &str, old: Option<&TableSchema>, new: &TableSchema) {
    let table = new.name.as_str();
    if let Some(old) = old.filter(|old| !old.is_like(new)) {
        let list_missing = |from: &TableSchema, within: &TableSchema| {
            let missing = from.columns.iter().filter(|column| !within.columns.contains(column));
            missing.map(|(name, ..)| name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let detail = format!(
            "before: table {} with key ({}) and columns ({}); now: key ({}) and columns ({})",
            old.name,
            old.key.join(", "),
            list_missing(old, new),
            new.key.join(", "),
            list_missing(new, old)
        );
        tracing::info!(
            event = "changes_schema_changed",
            sink,
            table,
            detail,
            "the table's schema has changed"
        );
    }
    if !new.maybe_renamed.is_empty() && old.is_none_or(|old| old.maybe_renamed != new.maybe_renamed)
    {
        tracing::warn!(
            event = "changes_columns_hidden",
            sink,
            table,
            detail = new.maybe_renamed.join(", "),
            "a column in `hide` or `hash` has another name, under which it is hidden; update the \
             `hide` and `hash` lists"
        );
    }
    if new.key.is_empty() && old.is_none_or(|old| !old.key.is_empty()) {
        tracing::warn!(
            event = "changes_key_missing",
            code = codes::TABLES_LIMITS.id,
            sink,
            table,
            "the table has no key, so its events are delivered one after another, and a snapshot \
             replaces all its rows; add a primary key"
        );
    }
}
