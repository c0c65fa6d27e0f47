//! Owns each table's stored state: it notes what the log shows about a table, and removes the state
//! of a table that is no longer captured. `poll` makes the changes that the catalog causes.
//!
//! Invariant: a table's state is dropped only after the stream has passed its last changes.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use postrider_core::{ConsumerName, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_session::ReadCell;
use tokio_postgres::types::Type;
use uuid::Uuid;

use super::builder::Omission;
use super::log::LogState;
use super::schedule::SnapshotScheduler;
use crate::catalog::{self, TableInfo};
use crate::config::{SnapshotMode, TableConfigs};
use crate::rules::approval::VALUES_LEFT_OUT;
use crate::session::keys;
use crate::session::output::PageBuilder;
use crate::session::state::TableState;
use crate::shared::{SharedState, StateUpdate};

/// The most tables that are no longer captured and whose names are kept. Without a limit, tables
/// that are created daily would add up forever.
const MAX_FORMER_TABLES: usize = 1_000;

const REQUESTS: &str = "SELECT r.id, r.relation, r.filter FROM {schema}.snapshot_request AS r
    WHERE r.outbox = {outbox_text} AND r.consumer = $1 ORDER BY r.at LIMIT 1000";

/// The state of each table, by `oid`.
pub(super) type TableStates = BTreeMap<u32, TableState>;

/// Owns the tables' states.
pub(super) struct TableTracker {
    shared: Arc<SharedState>,
    pub(super) states: TableStates,
    /// For each table that is no longer captured, the end of the log when a poll noticed that.
    removed_at: HashMap<u32, Lsn>,
    /// The operators' snapshot requests that have moved into the tables' states. They stay stored
    /// until the next checkpoint.
    taken_requests: HashSet<Uuid>,
}

impl TableTracker {
    pub(super) fn new(shared: Arc<SharedState>, states: TableStates) -> Self {
        Self { shared, states, removed_at: HashMap::new(), taken_requests: HashSet::new() }
    }

    /// Returns the table's state, and creates an empty one if the table has none.
    pub(super) fn state_mut(&mut self, id: u32) -> &mut TableState {
        self.states.entry(id).or_default()
    }

    /// Forgets the `oid`s and column numbers from another cluster, where they may mean other tables
    /// and columns. `pg_upgrade` keeps the `oid`s; a dump does not. The keys that `find_deletes`
    /// has stored move to the table of the same name.
    pub(super) async fn forget_other_cluster(&mut self, consumer: &ConsumerName) -> Result<()> {
        let store = &self.shared.store;
        let ids: Vec<u32> = self.states.keys().copied().collect();
        let present = catalog::describe(store.connections(), &ids, &[]).await?;
        let publications = self.shared.config.list_publications();
        let mut successors = catalog::list_members(store.connections(), &publications).await?;
        // Keys are not moved to an `oid` that has a state already, or the keys of two tables would
        // mix.
        successors.retain(|member| !ids.contains(&member.id));
        for (id, state) in &mut self.states {
            if let Some(filter) = &mut state.filter {
                filter.columns.clear();
                filter.replaced.clear();
            }
            let name = present.iter().find(|info| info.id == *id).map(TableInfo::name);
            // A table that has the same name under its `oid` is taken to be the same table.
            if let Some(schema) = &mut state.schema
                && Some(&schema.name) == name.as_ref()
            {
                schema.numbers.clear();
                continue;
            }
            let TableState { schema, key_since, .. } = std::mem::take(state);
            let former_name = schema.map(|schema| schema.name);
            let successor = successors.iter().find(|one| Some(&one.name) == former_name.as_ref());
            if let Some(successor) = successor {
                // Keys from before the last change of the key's columns match no row.
                if let Some(since) = &key_since {
                    keys::clear(store, consumer, Some(*id), Some(since)).await?;
                }
                keys::move_to_table(store, consumer, *id, successor.id).await?;
            }
            keys::clear(store, consumer, Some(*id), None).await?;
        }
        Ok(())
    }

    /// Forgets all tables' metadata. After the slot has lost changes, that metadata may be from
    /// another cluster.
    pub(super) fn forget_metadata(&mut self) {
        self.states.values_mut().for_each(|state| (state.metadata, state.horizon) = (None, None));
    }

    /// Marks the consumer's copy of a table as outdated, because something unapproved was left
    /// out of its events. It also restarts the table's snapshot if the settings allow.
    pub(super) fn read_incomplete(
        &mut self,
        id: u32,
        omission: Omission,
        snapshots: &mut SnapshotScheduler,
        pages: &mut PageBuilder<'_>,
    ) {
        let Some(state) = self.states.get_mut(&id) else { return };
        state.needs_truncate |= omission == Omission::Changes;
        state.mark_stale(VALUES_LEFT_OUT);
        if self.shared.config.snapshot != SnapshotMode::Never {
            snapshots.restart(id, state, false);
        }
        pages.save_table(id, Some(state));
    }

    /// Records a partition that has a change in the log. If the partition is created and dropped
    /// between two polls, nothing else shows that its rows are gone.
    pub(super) fn note_partition(
        &mut self,
        id: u32,
        partition: &Relation,
        pages: &mut PageBuilder<'_>,
    ) {
        let is_unknown = |state: &&mut TableState| {
            state.metadata.as_ref().is_some_and(|old| !old.files.contains_key(&partition.id))
        };
        if let Some(state) = self.states.get_mut(&id).filter(is_unknown) {
            state.new_partitions.insert(partition.id, partition.name.clone());
            pages.save_table(id, Some(state));
        }
    }

    /// Records that the log has a truncate of a whole partitioned table, which explains its new
    /// files.
    pub(super) fn note_truncate(&mut self, id: u32, pages: &mut PageBuilder<'_>) {
        let has_partitions = |state: &&mut TableState| !state.partitions.is_empty();
        if let Some(state) = self.states.get_mut(&id).filter(has_partitions) {
            state.was_truncated = true;
            pages.save_table(id, Some(state));
        }
    }

    /// Returns the tables that have a state but are not in `followed`. A table that is in
    /// `followed` again no longer counts as removed.
    pub(super) fn list_removed(&mut self, followed: &HashSet<u32>) -> Vec<u32> {
        self.removed_at.retain(|id, _| !followed.contains(id));
        let present = self.states.iter().filter(|(_, state)| state.former_names.is_empty());
        present.map(|(id, _)| *id).filter(|id| !followed.contains(id)).collect()
    }

    /// Stops capturing a table. Its state stays until the stream has passed its last changes, which
    /// lie below the LSN `end` of the first call. Returns whether the state was dropped.
    pub(super) async fn stop_following(
        &mut self,
        id: u32,
        end: Lsn,
        log: &LogState,
        snapshots: &mut SnapshotScheduler,
        pages: &mut PageBuilder<'_>,
    ) -> Result<bool> {
        let Some(state) = self.states.get_mut(&id) else { return Ok(false) };
        if state.membership.take().is_some() {
            tracing::warn!(
                event = "changes_table_removed",
                sink = %pages.consumer(), table = state.first_name,
                "the table is no longer published, so the relay does not capture its changes; if \
                 that is not intended, run postrider init"
            );
            state.cancel_work();
            snapshots.discard_chunk(id);
            pages.save_table(id, Some(state));
        }
        let removed_at = *self.removed_at.entry(id).or_insert(end);
        if log.received_lsn() < removed_at || log.is_in_transaction() {
            return Ok(false);
        }
        self.removed_at.remove(&id);
        let old = self.states.remove(&id).unwrap_or_default();
        let former_names: Vec<String> = old.list_names().cloned().collect();
        if !former_names.is_empty() {
            self.states.insert(id, TableState { former_names, ..TableState::default() });
        }
        pages.save_table(id, self.states.get(&id));
        pages.flush().await?;
        // If the table still exists, the keys that `find_deletes` has stored are kept for its next
        // snapshot.
        let store = &self.shared.store;
        if catalog::describe(store.connections(), &[id], &[]).await?.is_empty() {
            keys::clear(store, pages.consumer(), Some(id), None).await?;
        }
        Ok(true)
    }

    /// Forgets the names of tables that are no longer captured. Names are kept while a
    /// `[[source.table]]` rule matches them and no captured table has them, because the report
    /// needs them to tell a recreated table from a new one.
    pub(super) fn forget_former_tables(
        &mut self,
        rules: &TableConfigs,
        pages: &mut PageBuilder<'_>,
    ) {
        if self.states.values().all(|state| state.former_names.is_empty()) {
            return;
        }
        let followed = self.states.values().filter(|state| state.membership.is_some());
        let taken: HashSet<_> = followed.filter_map(|state| state.list_names().next()).collect();
        let is_awaited = |name: &String| !taken.contains(name) && rules.find(&[name]).is_some();
        let mut awaited = Vec::new();
        let mut forgotten = Vec::new();
        for (id, state) in self.states.iter().filter(|(_, state)| !state.former_names.is_empty()) {
            if state.former_names.iter().any(is_awaited) {
                awaited.push(*id);
            } else {
                forgotten.push(*id);
            }
        }
        // The lowest `oid`s are those of the oldest tables.
        forgotten.extend(&awaited[..awaited.len().saturating_sub(MAX_FORMER_TABLES)]);
        for id in forgotten {
            self.states.remove(&id);
            pages.save_table(id, None);
        }
    }

    /// Moves the operators' stored snapshot requests into the tables' states, as pending snapshots.
    pub(super) async fn take_requests(
        &mut self,
        snapshots: &mut SnapshotScheduler,
        pages: &mut PageBuilder<'_>,
    ) -> Result<()> {
        let params = [(&pages.consumer().as_str() as _, Type::TEXT)];
        let rows = self.shared.store.query("read the snapshot requests", REQUESTS, &params).await?;
        let taken = std::mem::take(&mut self.taken_requests);
        for row in rows {
            let request: Uuid = row.cell(0)?;
            let id: u32 = row.cell(1)?;
            self.taken_requests.insert(request);
            if taken.contains(&request) {
                continue;
            }
            if let Some(state) = self.states.get_mut(&id).filter(|state| state.membership.is_some())
            {
                state.queue_snapshot(row.cell(2)?);
                snapshots.discard_first_chunk(id);
                snapshots.wake();
                pages.save_table(id, Some(state));
            }
            pages.save(StateUpdate::RequestTaken(request));
        }
        Ok(())
    }
}
