//! The phase of a catalog poll that finds silent changes: DDL that alters a table's values without
//! writing rows to the log. It compares each table's metadata with that of the last poll.
//!
//! Invariant: a table's stored metadata is replaced only together with the effects of comparing it.
//! If the comparison is postponed, the old metadata stays, and the next poll compares it again.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use postrider_core::Result;
use postrider_postgres_replication::Lsn;

use super::CatalogReading;
use super::decision::{SilentDecision, decide_silent_changes};
use crate::catalog::PublishedTable;
use crate::catalog::metadata::{self, TableMetadata};
use crate::catalog::silent::{Comparison, SilentChange, SilentKind};
use crate::config::TableConfig;
use crate::session::state::TableState;
use crate::stream::Stream;

impl Stream<'_> {
    pub(super) async fn follow_silent_changes(
        &mut self,
        captured: &[PublishedTable],
        reading: &CatalogReading,
    ) -> Result<()> {
        let types_hash = &reading.overview.types;
        let changed = self.select_changed(captured, types_hash);
        let ids: Vec<u32> = changed.iter().map(|member| member.id).collect();
        self.watch.begin_poll(&ids, &self.tables.states);
        let mut found = metadata::read_metadata(self.shared.store.connections(), &ids).await?;
        for member in changed {
            // A table that was dropped a moment ago has no metadata.
            let Some(mut new) = found.remove(&member.id) else { continue };
            new.hash = hash_table(member);
            new.types_hash.clone_from(types_hash);
            self.compare_table(member, new, reading.end).await;
        }
        // States are stored in order, so one table's state can hold `horizon` for all tables: the
        // transaction id below which their metadata is up to date.
        if self.watch.advance_horizon(reading.horizon, !ids.is_empty())
            && let Some(member) = captured.first()
        {
            self.tables.state_mut(member.id).horizon = Some(reading.horizon);
            self.watch.record_horizon_stored();
            self.save(member.id);
        }
        self.queue_schema_events().await
    }

    /// Returns the tables whose metadata must be read again. For the others, a truncate that the
    /// log has shown leaves nothing to explain, so it is forgotten.
    fn select_changed<'m>(
        &mut self,
        captured: &'m [PublishedTable],
        types_hash: &str,
    ) -> Vec<&'m PublishedTable> {
        let mut changed = Vec::new();
        for member in captured {
            let state = self.tables.state_mut(member.id);
            if !is_metadata_current(state, member, types_hash) {
                changed.push(member);
            } else if state.was_truncated {
                state.was_truncated = false;
                self.save(member.id);
            }
        }
        changed
    }

    /// Handles the differences between the table's stored metadata and `new`, and stores `new`.
    async fn compare_table(&mut self, member: &PublishedTable, new: TableMetadata, end: Lsn) {
        let id = member.id;
        let state = self.tables.states.get(&id).cloned().unwrap_or_default();
        let rule = self.builder.find_member_rule(&self.tables.states, member).map(Cow::into_owned);
        if let (Some(old), Some(rule)) = (&state.metadata, rule) {
            let key = state.schema.as_ref().map(|schema| schema.key.clone()).unwrap_or_default();
            let mut unsent = list_unsent(&rule, [old, &new], &key);
            // A partition's columns have other numbers than those that were approved.
            let is_own = rule.filter.is_none() && member.name == member.root;
            let now = self.builder.list_approved(id);
            if is_own {
                unsent.extend(list_waiting([(old, &state.approved), (&new, &now)]));
            }
            let mut comparison = Comparison {
                id,
                old,
                new: &new,
                unsent,
                key,
                was_truncated: state.was_truncated,
                contents: BTreeMap::new(),
            };
            let connections = self.shared.store.connections();
            let received_lsn = self.log.received_lsn();
            let found = self.watch.find_changes(&mut comparison, end, received_lsn, connections);
            // The comparison is postponed.
            let Some(mut changes) = found.await else { return };
            changes.extend(list_brief_partitions(&state, &new));

            let schema = comparison.compare_schemas();
            let config = &self.shared.config;
            let decision = decide_silent_changes(&state, &rule, &changes, schema, config);
            self.apply_silent_changes(member, &changes, &decision);
            // The log does not announce a new enum label or composite attribute, so build the table
            // again.
            if old.types_hash != new.types_hash {
                self.relations.invalidate_table(id);
            }
        }
        self.watch.finish_table(id);
        let state = self.tables.state_mut(id);
        // The log lacks the deletes of a partition from while it was detached.
        let attached_by = |table: &TableMetadata| table.files.get(&id)?.attached_by;
        let attachments = state.metadata.as_ref().and_then(attached_by).zip(attached_by(&new));
        state.needs_truncate |= attachments.is_some_and(|(old, new)| old != new);
        state.metadata = Some(new);
        state.was_truncated = false;
        state.new_partitions.clear();
        self.save(id);
    }

    /// Marks the consumer's copy of the table as outdated for each change, and carries out the
    /// decision. The caller must save the state.
    fn apply_silent_changes(
        &mut self,
        member: &PublishedTable,
        changes: &[SilentChange],
        decision: &SilentDecision,
    ) {
        let state = self.tables.state_mut(member.id);
        if decision.has_other_keys {
            state.forget_keys();
            self.snapshots.discard_chunk(member.id);
        }
        let remedy = if decision.needs_snapshot {
            "the relay reads the table again"
        } else {
            "run postrider snapshot to send the current rows"
        };
        for SilentChange { cause, .. } in changes {
            tracing::warn!(
                event = "changes_values_altered",
                sink = %self.pages.consumer(), table = member.name, cause,
                "the table's rows have changed without an event; {remedy}"
            );
            state.mark_stale(cause);
            // A snapshot that begins after this point counts as up to date, so it must not use rows
            // that were read earlier.
            self.snapshots.discard_first_chunk(member.id);
        }
        if decision.needs_snapshot {
            self.snapshots.restart(member.id, state, false);
        }
        if decision.schema_event.is_some() {
            state.schema_event = state.schema_event.max(decision.schema_event);
            // An event that is queued already has an outdated description of the table.
            self.schema_events.remove(member.id);
        }
    }

    /// Queues the schema events that the tables' states ask for. Each is due when the stream has
    /// passed the log's present end, and with it the migration.
    async fn queue_schema_events(&mut self) -> Result<()> {
        let ids = self.schema_events.list_missing(&self.tables.states);
        if !ids.is_empty() {
            let connections = self.shared.store.connections();
            let tables = self.shared.describe(&ids).await?;
            let end = self.log.check_visibility(connections).await?;
            self.schema_events.add(tables, end, metadata::read_time(connections).await?);
        }
        Ok(())
    }
}

/// Returns a text that changes with the table's definition, partitions and files.
fn hash_table(member: &PublishedTable) -> String {
    [&*member.definition, &member.partitions, &member.storage].join(" ")
}

/// Returns whether the stored metadata still describes the table. `types_hash` stands for all enums
/// and composite types of the database, so it matters only to a table that uses one.
fn is_metadata_current(state: &TableState, member: &PublishedTable, types_hash: &str) -> bool {
    let Some(stored) = &state.metadata else { return false };
    stored.hash == hash_table(member)
        && (stored.types.is_empty() || stored.types_hash == types_hash)
        && state.new_partitions.is_empty()
}

/// Describes each partition that came and went between two polls, and that only the log has shown.
fn list_brief_partitions(state: &TableState, new: &TableMetadata) -> Vec<SilentChange> {
    let gone = state.new_partitions.iter().filter(|(id, _)| !new.files.contains_key(id));
    let describe = |(_, name)| SilentChange {
        cause: format!("partition {name:?} was detached or dropped"),
        kind: SilentKind::Removal,
        alters_key: false,
    };
    gone.map(describe).collect()
}

/// Returns the names that only unapproved columns have had. Each table comes with its approved
/// columns, if it needs an approval.
fn list_waiting(tables: [(&TableMetadata, &Option<BTreeSet<i16>>); 2]) -> Vec<String> {
    let (mut waiting, mut sent) = (BTreeSet::new(), BTreeSet::new());
    for (table, approved) in tables {
        for (number, column) in &table.columns {
            let is_waiting = approved.as_ref().is_some_and(|all| !all.contains(number));
            if is_waiting { &mut waiting } else { &mut sent }.insert(&column.name);
        }
    }
    waiting.difference(&sent).map(|name| (*name).clone()).collect()
}

/// Returns the columns that are not sent. With a filter there are none, because the filter may
/// depend on any column.
fn list_unsent(rule: &TableConfig, tables: [&TableMetadata; 2], key: &[String]) -> Vec<String> {
    let is_sent = |name: &String| {
        let is_key = key.contains(name) || tables.iter().any(|table| table.key.contains(name));
        rule.filter.is_some() || is_key || rule.has_column(name)
    };
    let names = tables.iter().flat_map(|table| table.columns.values()).map(|column| &column.name);
    names.filter(|name| !is_sent(name)).cloned().collect()
}
