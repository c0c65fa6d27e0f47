//! Which tables a stream follows, and the schema events that it sends about them.
//!
//! What lives here: the log's descriptions, schema changes, and the regular look at the catalog.
//! What does not: reading snapshots (`snapshots.rs`).
//! Invariant: a table whose changes the consumer may have missed gets a snapshot, or a warning.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use postrider_postgres_replication::pgoutput::Relation;
use postrider_postgres_session::ReadCell;
use tokio::time::Instant;
use tokio_postgres::types::Type;
use uuid::Uuid;

use super::footprints::Look;
use super::{ChangePart, RelationState, Stream, describe_stray_message};
use crate::catalog::history::TableHistory;
use crate::catalog::{self, PublishedTable, TableInfo, footprint};
use crate::config::SnapshotMode;
use crate::envelope::{EventOrigin, EventStamp};
use crate::session::keys;
use crate::session::state::{TableSchema, TableState};
use crate::shared::StateUpdate;
use crate::shared::lock;
use crate::table::{Op, Table};
use crate::{codes, publication};

const POLL_EVERY: Duration = Duration::from_secs(1);
/// With many tables the look at the catalog takes at most one part in so many of the time,
const POLL_TIME_SHARE: u32 = 20;
/// but comes at least this often.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Most tables that have left whose names are kept. Daily tables would add up without end.
const MAX_FORMER_TABLES: usize = 1_000;

const REQUESTS: &str = "SELECT r.id, r.relation, r.filter FROM {schema}.snapshot_request AS r
    WHERE r.outbox = {outbox_text} AND r.consumer = $1 ORDER BY r.at LIMIT 1000";

impl Stream<'_> {
    pub(super) fn describe(&mut self, relation: Relation) {
        self.described.insert(
            relation.id,
            RelationState {
                relation,
                table: None,
                is_schema_sent: false,
                valid_until: None,
                filter: None,
            },
        );
    }

    pub(super) fn find_built(&self, id: u32) -> Result<Option<Option<Arc<Table>>>> {
        let described = self.described.get(&id).ok_or_else(describe_stray_message)?;
        let is_current = described.valid_until.is_none_or(|until| self.reached < until);
        Ok(described.table.clone().filter(|_| is_current))
    }

    pub(super) fn is_schema_sent(&self, id: u32) -> bool {
        self.described.get(&id).is_some_and(|described| described.is_schema_sent)
    }

    /// Applies the settings to the catalog's description of a table; `None` if no entry matches.
    pub(super) async fn build_table(
        &self,
        relation: &Relation,
        now: Option<&TableInfo>,
    ) -> Result<Option<Arc<Table>>> {
        let history = self.find_history(relation.id).await?;
        self.build_table_at((relation, u64::MAX), now, &history).await
    }

    /// Does the same for the description that the log has at position `at`.
    async fn build_table_at(
        &self,
        (relation, at): (&Relation, u64),
        now: Option<&TableInfo>,
        history: &TableHistory,
    ) -> Result<Option<Arc<Table>>> {
        let name = format!("{}.{}", relation.namespace, relation.name);
        let names = [&*name, now.map_or("", |facts| &facts.root)];
        let Some(rule) = self.find_rule(relation.id, names, history) else { return Ok(None) };
        let past = self.find_past(relation.id, names, history);
        let mut table =
            Table::build((&self.shared, &self.edition), relation, now, &rule, &past).await?;
        if self.shared.is_strict() {
            let approved = Box::pin(self.keep_approved(table, (relation, at), now, &past)).await?;
            let Some(approved) = approved else { return Ok(None) };
            table = approved;
        }
        self.admit(&table, relation, now, history).await?;
        Ok(Some(Arc::new(table)))
    }

    pub(super) async fn build_described(&mut self, id: u32) -> Result<Option<Arc<Table>>> {
        let end = self.check_visibility().await?;
        let now = self.shared.describe(&[id]).await?;
        let described = self.described.get(&id).ok_or_else(describe_stray_message)?;
        // A description that follows a rename must not meet a past from before it.
        let history = self.load_history(id).await?;
        let at = self.transaction.as_ref().map_or(self.reached, |open| open.commit);
        let table = self.build_table_at((&described.relation, at.0), now.first(), &history).await?;
        if table.is_none() && now.first().is_none_or(|facts| facts.publication.is_none()) {
            tracing::warn!(
                event = "changes_table_skipped",
                sink = %self.pages.output.consumer, table = described.relation.name,
                "skipping changes: the table matches no [[source.table]] and is no longer published"
            );
        }
        // The log may not describe the table again after the approval that completes it.
        let is_incomplete = lock(&self.incomplete).contains_key(&id);
        self.read_incomplete();
        let mut columns =
            table.iter().filter(|table| !table.is_debezium).flat_map(|table| &table.columns);
        let may_change = is_incomplete || columns.any(|column| column.kind.has_attributes());
        let valid_until = may_change.then_some(end);
        self.described.entry(id).and_modify(|described| {
            (described.table, described.valid_until) = (Some(table.clone()), valid_until);
        });
        Ok(table)
    }

    pub(super) async fn send_schema_in_transaction(&mut self, table: &Table) -> Result<()> {
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        let origin = EventOrigin::new(open.origin.xid, open.origin.at_us, open.commit);
        let place = open.stamp(self.system, ChangePart::Schema).place;
        self.send_schema(table, EventStamp { origin: &origin, place, order: None }).await?;
        self.described.entry(table.id).and_modify(|described| described.is_schema_sent = true);
        Ok(())
    }

    /// Records the table's schema at `stamp`, and tells the consumer if it has changed.
    pub(super) async fn send_schema(&mut self, table: &Table, stamp: EventStamp<'_>) -> Result<()> {
        let id = table.id;
        let new = &table.schema;
        let old = self.states.get(&id).and_then(|state| state.schema.clone());
        if old.as_ref() == Some(new) {
            return Ok(());
        }
        let changed = old.as_ref().filter(|old| !old.is_like(new));
        let has_event = self.shared.config.table_events && (old.is_none() || changed.is_some());
        // A row's events have another key from here on, so only a barrier keeps their order.
        let rekeyed = changed.filter(|old| old.name != new.name || !old.has_same_key(new));
        if let Some(old) = rekeyed {
            self.wait_for_table(old).await?;
        } else if has_event && changed.is_some() {
            self.pages.wait_at_barrier().await?;
        }
        self.snapshots.discard_chunk(id);
        self.described.entry(id).and_modify(|described| described.is_schema_sent = false);
        let state = self.states.entry(id).or_default();
        state.schema = Some(new.clone());
        if state.first_name.is_empty() {
            state.first_name.clone_from(&new.name);
        }
        log_schema(self.pages.output.consumer.as_str(), old.as_ref(), new);
        if let Some(old) = changed {
            let config = &self.shared.config;
            let mut is_stale = config.snapshot_on_schema_change;
            if !old.has_same_key(new) {
                state.key_since = Some(stamp.place.encode()?);
                is_stale |= state.forget_keys();
                let needs_rows = table.rule.find_deletes || old.key.is_empty();
                is_stale |= needs_rows && config.snapshot != SnapshotMode::Never;
            }
            if is_stale {
                self.restart_snapshot(id, false);
                // The catalog shows this change too. A look after the snapshot would repeat it.
                self.poll_at = Instant::now();
            }
        }
        self.save(id);
        if has_event {
            let old_name = changed.map(|old| &*old.name).filter(|name| *name != new.name);
            self.pages
                .push(self.encoder.encode_table(table, Op::Schema, old_name, stamp)?, stamp.place);
            match rekeyed {
                Some(_) => self.wait_for_table(new).await?,
                None => self.pages.wait_at_barrier().await?,
            }
        }
        Ok(())
    }

    /// Takes up new settings, changed publications and tables, and operators' requests.
    /// `has_gap` means that the consumer may have missed changes of any table.
    pub(super) async fn poll_catalog(&mut self, has_gap: bool) -> Result<()> {
        let began = Instant::now();
        let shared = Arc::clone(&self.shared);
        publication::check(&shared).await?;
        let publications = shared.config.list_publications();
        let connections = shared.store.connections();
        let horizon = footprint::read_horizon(connections).await?;
        let members = catalog::list_members(connections, &publications).await?;
        let overview = footprint::read_overview(connections, &publications).await?;
        self.read_histories(&members).await?;
        let end = self.check_visibility().await?;
        let rules = shared.rules();
        let view = self.verify_rules().await?;
        let has_new_rules = !Arc::ptr_eq(&rules, &self.rules);
        if has_new_rules {
            self.rules = rules;
            self.snapshots.discard_any_chunk();
            for described in self.described.values_mut() {
                (described.table, described.is_schema_sent) = (None, false);
            }
        }
        if has_gap {
            self.forget_footprints();
        }
        let mut followed = HashSet::new();
        let mut tables = Vec::new();
        for member in members {
            self.follow_filter(&member).await?;
            if let Some(history) = self.histories.get(&member.id)
                && let Some(rule) = self.find_rule(member.id, [&member.name, &member.root], history)
                && followed.insert(member.id)
            {
                view.check(&self.describe_use(member.id, [&member.name, &member.root], history))?;
                let lists_keys = if rule.find_deletes { ":keys" } else { "" };
                let membership = format!("{}{lists_keys}", member.membership);
                let member = PublishedTable { membership, ..member };
                self.follow_owner(&member, &overview);
                self.carry_membership(member.id, &member.membership);
                self.follow(&member, has_gap);
                tables.push(member);
            }
        }
        self.topics = self.list_topics(&tables);
        Box::pin(self.compare_footprints(&tables, &Look { horizon, overview, end })).await?;
        tables.iter().for_each(|member| self.follow_lists(member));
        self.left.retain(|id, _| !followed.contains(id));
        let present = self.states.iter().filter(|(_, state)| state.former_names.is_empty());
        let others: Vec<u32> =
            present.map(|(id, _)| *id).filter(|id| !followed.contains(id)).collect();
        for id in others {
            self.stop_following(id, end).await?;
        }
        if has_new_rules {
            self.read_newly_keyed().await?;
        }
        self.forget_former_tables();
        self.take_requests().await?;
        let interval = (began.elapsed() * POLL_TIME_SHARE).clamp(POLL_EVERY, MAX_POLL_INTERVAL);
        self.poll_at = Instant::now() + interval;
        Ok(())
    }

    /// In another cluster, a table's `oid` may belong to another table, and its columns may have
    /// other numbers. `pg_upgrade` keeps the `oid`s; a dump does not. Listed keys follow the name.
    pub(super) async fn forget_other_cluster(&mut self) -> Result<()> {
        let store = &self.shared.store;
        let consumer = &self.pages.output.consumer;
        let ids: Vec<u32> = self.states.keys().copied().collect();
        let present = catalog::describe(store.connections(), &ids, &[]).await?;
        let publications = self.shared.config.list_publications();
        let mut successors = catalog::list_members(store.connections(), &publications).await?;
        // Under a known `oid`, the keys of two tables would mix.
        successors.retain(|member| !ids.contains(&member.id));
        for (id, state) in &mut self.states {
            state.filter.iter_mut().for_each(|filter| filter.columns.clear());
            let name = present.iter().find(|facts| facts.id == *id).map(TableInfo::name);
            match state.schema.as_mut().filter(|schema| Some(&schema.name) == name.as_ref()) {
                Some(schema) => schema.numbers.clear(),
                None => {
                    let TableState { schema, key_since, .. } = std::mem::take(state);
                    let name = schema.map(|schema| schema.name);
                    let successor = successors.iter().find(|one| Some(&one.name) == name.as_ref());
                    if let Some(successor) = successor {
                        if let Some(since) = &key_since {
                            keys::clear(store, consumer, Some(*id), Some(since)).await?;
                        }
                        keys::move_to_table(store, consumer, *id, successor.id).await?;
                    }
                    keys::clear(store, consumer, Some(*id), None).await?;
                }
            }
        }
        Ok(())
    }

    fn follow(&mut self, member: &PublishedTable, has_gap: bool) {
        let id = member.id;
        let config = &self.shared.config;
        let sink = self.pages.output.consumer.as_str();
        let table = member.name.as_str();
        let state = self.states.entry(id).or_default();
        let is_new = has_gap || state.membership.as_ref() != Some(&member.membership);
        let has_other_partitions = state.partitions != member.partitions;
        if !is_new && !has_other_partitions && state.definition == member.definition {
            return;
        }
        // The log has none of the deletes from before this, and a snapshot alone removes no row.
        state.needs_truncate |= state.lacks_deletes && member.has_deletes;
        state.lacks_deletes = !member.has_deletes;
        let needs_snapshot = if is_new {
            tracing::info!(
                event = "changes_table_added",
                sink,
                table,
                "capturing the changes of the table"
            );
            config.snapshot != SnapshotMode::Never
        } else {
            // With a footprint, its comparison decides.
            config.snapshot_on_schema_change && state.footprint.is_none()
        };
        let may_be_stale = is_new || has_other_partitions && state.footprint.is_none();
        if !needs_snapshot && state.membership.is_some() && may_be_stale {
            state.mark_stale("its publication or partitions have changed");
            tracing::warn!(
                event = "changes_publication_changed",
                sink,
                table,
                "the table's publication or partitions have changed, so rows may have been added \
                 or removed without an event; run postrider snapshot to send the current rows"
            );
        }
        if state.first_name.is_empty() || self.rules.find(&[&state.first_name]).is_none() {
            state.first_name.clone_from(&member.root);
        }
        state.membership = Some(member.membership.clone());
        state.definition.clone_from(&member.definition);
        state.partitions.clone_from(&member.partitions);
        state.former_names.clear();
        if needs_snapshot {
            self.restart_snapshot(id, is_new);
        }
        self.save(id);
    }

    /// Stops following a table. Its state stays until the stream has passed its last changes.
    async fn stop_following(&mut self, id: u32, end: Lsn) -> Result<()> {
        let Some(state) = self.states.get_mut(&id) else { return Ok(()) };
        if state.membership.take().is_some() {
            tracing::warn!(
                event = "changes_table_removed",
                sink = %self.pages.output.consumer, table = state.first_name,
                "the table is no longer published, so the relay does not capture its changes; if \
                 that is not intended, run postrider init"
            );
            state.cancel_work();
            self.snapshots.discard_chunk(id);
            self.save(id);
        }
        if self.reached >= *self.left.entry(id).or_insert(end) && self.transaction.is_none() {
            self.left.remove(&id);
            let old = self.states.remove(&id).unwrap_or_default();
            let former_names: Vec<String> = old.list_names().cloned().collect();
            if !former_names.is_empty() {
                self.states.insert(id, TableState { former_names, ..TableState::default() });
            }
            self.described.entry(id).and_modify(|described| described.is_schema_sent = false);
            self.save(id);
            self.pages.flush().await?;
            // The keys of a table that still exists serve its next snapshot.
            let store = &self.shared.store;
            if catalog::describe(store.connections(), &[id], &[]).await?.is_empty() {
                keys::clear(store, &self.pages.output.consumer, Some(id), None).await?;
            }
        }
        Ok(())
    }

    /// The names of a table that has left are kept while an entry matches them and no other table
    /// is captured in its place. The report needs them to tell a recreated table from a new one.
    fn forget_former_tables(&mut self) {
        let mut former = self.states.iter().filter(|(_, state)| !state.former_names.is_empty());
        let Some(first) = former.next() else { return };
        let followed = self.states.values().filter(|state| state.membership.is_some());
        let taken: HashSet<_> = followed.filter_map(|state| state.list_names().next()).collect();
        let is_awaited =
            |name: &String| !taken.contains(name) && self.rules.find(&[name]).is_some();
        let (awaited, others): (Vec<_>, Vec<_>) = std::iter::once(first)
            .chain(former)
            .partition(|(_, state)| state.former_names.iter().any(is_awaited));
        let oldest = &awaited[..awaited.len().saturating_sub(MAX_FORMER_TABLES)];
        let ids: Vec<u32> = others.iter().chain(oldest).map(|(id, _)| **id).collect();
        for id in ids {
            self.states.remove(&id);
            self.save(id);
        }
    }

    async fn take_requests(&mut self) -> Result<()> {
        let params = [(&self.pages.output.consumer.as_str() as _, Type::TEXT)];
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
                self.snapshots.discard_first_chunk(id);
                self.snapshots.wake();
                self.save(id);
            }
            self.pages.save(StateUpdate::RequestTaken(request));
        }
        Ok(())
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
    if !new.inherited.is_empty() && old.is_none_or(|old| old.inherited != new.inherited) {
        tracing::warn!(
            event = "changes_columns_hidden",
            sink,
            table,
            detail = new.inherited.join(", "),
            "a column in `hide` or `hash` no longer exists. It may have been renamed, so all new \
             columns are hidden too; update the `hide` and `hash` lists"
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
