//! Polls the catalog for what the log does not announce: new `[[source.table]]` rules, new tables,
//! and DDL that alters values without writing rows to the log.
//!
//! Invariant: a table's new metadata is stored together with all that its change causes, such as a
//! snapshot. So after a restart, the same change is found again or has been handled.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use tokio::time::Instant;

use super::Stream;
use crate::catalog::metadata::{self, Overview, TableMetadata};
use crate::catalog::silent::{Comparison, SilentChange, SilentKind};
use crate::catalog::{self, PublishedTable, TableInfo};
use crate::config::{SnapshotMode, TableConfig};
use crate::filter::{self, FilterState};
use crate::publication;
use crate::session::state::TableState;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause is this many times as long as the last poll took, which matters with many tables.
const POLL_TIME_SHARE: u32 = 20;
/// The longest pause between two polls.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// What one catalog poll has read, apart from the tables.
struct CatalogPoll {
    /// Every transaction below this id had ended before the poll.
    horizon: u64,
    overview: Overview,
    /// The LSN at which the log ended after the poll.
    end: Lsn,
}

impl Stream<'_> {
    /// Applies new `[[source.table]]` rules, changed publications and tables, and operators'
    /// snapshot requests. `has_gap` means that the consumer may have missed changes of any table.
    pub(super) async fn poll_catalog(&mut self, has_gap: bool) -> Result<()> {
        let began = Instant::now();
        let shared = Arc::clone(&self.shared);
        let mark = shared.mark.lsn();
        publication::check(&shared).await?;
        let publications = shared.config.list_publications();
        let connections = shared.store.connections();
        let horizon = metadata::read_horizon(connections).await?;
        let members = catalog::list_members(connections, &publications).await?;
        let overview = metadata::read_overview(connections, &publications).await?;
        for id in self.builder.update_histories(&members).await? {
            self.snapshots.discard_chunk(id);
            self.relations.invalidate_table(id);
            self.relations.set_schema_sent(id, false);
        }
        let end = self.log.check_visibility(connections).await?;
        let (view, has_new_rules) = self.builder.update_rules(&self.tables.states).await?;
        if has_new_rules {
            self.snapshots.discard_any_chunk();
            self.relations.invalidate_all();
        }
        if has_gap {
            self.tables.forget_metadata();
        }
        let mut followed = HashSet::new();
        let mut captured = Vec::new();
        for member in members {
            self.follow_filter(&member).await?;
            let Self { builder, tables, snapshots, pages, .. } = self;
            if let Some(rule) = builder.find_member_rule(&tables.states, &member)
                && followed.insert(member.id)
            {
                builder.check_member(&tables.states, &member, &view)?;
                let lists_keys = if rule.find_deletes { ":keys" } else { "" };
                let membership = format!("{}{lists_keys}", member.membership);
                let member = PublishedTable { membership, ..member };
                tables.follow_owner(&member, &overview, pages);
                tables.carry_membership(&member, builder.histories.get(&member.id), pages);
                tables.follow(&member, has_gap, &builder.rules, snapshots, pages);
                captured.push(member);
            }
        }
        self.builder.update_topics(&self.tables.states, &captured);
        Box::pin(self.compare_metadata(&captured, &CatalogPoll { horizon, overview, end })).await?;
        let Self { builder, tables, relations, log, snapshots, pages, .. } = self;
        for member in &captured {
            if let Some(rule) = builder.find_member_rule(&tables.states, member) {
                tables.follow_lists(member.id, &rule, snapshots, pages);
            }
        }
        for id in tables.list_removed(&followed) {
            if tables.stop_following(id, end, log, snapshots, pages).await? {
                relations.set_schema_sent(id, false);
            }
        }
        if has_new_rules {
            self.read_newly_keyed().await?;
        }
        self.tables.forget_former_tables(&self.builder.rules, &mut self.pages);
        self.tables.take_requests(&mut self.snapshots, &mut self.pages).await?;
        if self.watch.is_complete() {
            self.pages.output.progress.polled_mark.store(mark.0, Ordering::Release);
        }
        let interval = (began.elapsed() * POLL_TIME_SHARE).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL);
        self.poll_at = Instant::now() + interval;
        Ok(())
    }

    /// Starts a snapshot of each table whose events had no key, if a new release or a new
    /// `[[source.table]]` rule gives them one. The first chunk sends the new schema, behind a
    /// barrier.
    pub(super) async fn read_newly_keyed(&mut self) -> Result<()> {
        let keyless = self.tables.states.iter().filter(|(_, state)| {
            state.membership.is_some()
                && state.schema.as_ref().is_some_and(|one| one.key.is_empty())
        });
        let ids: Vec<u32> = keyless.map(|(id, _)| *id).collect();
        if ids.is_empty() || self.shared.config.snapshot == SnapshotMode::Never {
            return Ok(());
        }
        let has_named = self.builder.rules.0.iter().any(|rule| !rule.key.is_empty());
        for info in self.shared.describe(&ids).await? {
            if info.indexes.is_empty() && !has_named {
                continue;
            }
            // A `[[source.table]]` rule that does not fit its table is reported at the table's next
            // change.
            let table = self.builder.build_from_catalog(&self.tables.states, &info).await;
            if table.ok().flatten().is_some_and(|table| table.has_key()) {
                self.snapshots.restart(info.id, self.tables.state_mut(info.id), false);
                self.save(info.id);
            }
        }
        Ok(())
    }

    /// Resolves the column names in the table's filter again if the filter or the table's
    /// definition has changed.
    async fn follow_filter(&mut self, member: &PublishedTable) -> Result<()> {
        let id = member.id;
        let states = &self.tables.states;
        let Some(rule) = self.builder.find_member_rule(states, member) else { return Ok(()) };
        let is_known = |state: &TableState| {
            state.filter.as_ref().is_some_and(|filter| filter.condition == rule.filter)
                && (rule.filter.is_none()
                    || state.definition == member.definition && state.membership.is_some())
        };
        if states.get(&id).is_some_and(is_known) {
            return Ok(());
        }
        let rule = rule.into_owned();
        let mut current = None;
        if rule.filter.is_some() {
            current = self.shared.describe(&[id]).await?.pop();
        }
        self.bind_filter(id, &rule, current.as_ref()).await.map(drop)
    }

    /// Stores which columns the filter names, and starts a snapshot if other rows may meet it now.
    pub(super) async fn bind_filter(
        &mut self,
        id: u32,
        rule: &TableConfig,
        current: Option<&TableInfo>,
    ) -> Result<FilterState> {
        let connections = self.shared.store.connections();
        let is_on_server = match current {
            Some(info) => filter::has_row_filter(connections, info).await?,
            None => false,
        };
        let present = current.map_or(&[][..], |info| &info.columns);
        let state = self.tables.state_mut(id);
        let is_followed = state.membership.is_some();
        let mut filter = state.filter.clone().unwrap_or_default();
        // A release that stored no filter had it in the publication. A change of the publication is
        // noticed separately, so it starts no snapshot here.
        let is_changed = filter.bind(rule.filter.as_deref(), present) && state.filter.is_some();
        filter.is_adopted |= is_on_server && state.filter.is_none();
        filter.was_on_server |= is_on_server || is_followed && state.filter.is_none();
        if state.filter.as_ref() == Some(&filter) {
            return Ok(filter);
        }
        state.filter = Some(filter.clone());
        let sink = self.pages.consumer().as_str();
        let table = state.first_name.as_str();
        for (old, new) in filter.list_renamed(present) {
            tracing::warn!(
                event = "changes_filter_renamed",
                sink,
                table,
                detail = format!("{old} is now {new}"),
                "the filter follows a renamed column; write the column's new name in `filter`"
            );
        }
        if is_changed && is_followed {
            tracing::info!(
                event = "changes_filter_changed",
                sink,
                table,
                "the table's filter has changed; with snapshot = \"never\", run postrider \
                 snapshot to send the rows that meet it now"
            );
            self.filters.reset_warnings(id);
            if self.shared.config.snapshot != SnapshotMode::Never {
                self.snapshots.restart(id, state, false);
            }
        }
        self.save(id);
        Ok(filter)
    }

    /// Compares the old and new metadata of the tables whose hashes have changed.
    async fn compare_metadata(
        &mut self,
        members: &[PublishedTable],
        poll: &CatalogPoll,
    ) -> Result<()> {
        let mut changed = Vec::new();
        for member in members {
            let hash = [&*member.definition, &member.partitions, &member.storage].join(" ");
            let state = self.tables.state_mut(member.id);
            let is_same = state.metadata.as_ref().is_some_and(|old| {
                old.hash == hash && (old.types.is_empty() || old.types_hash == poll.overview.types)
            });
            if !is_same || !state.new_partitions.is_empty() {
                changed.push((member, hash));
            } else if std::mem::take(&mut state.was_truncated) {
                self.save(member.id);
            }
        }
        let ids: Vec<u32> = changed.iter().map(|(member, _)| member.id).collect();
        self.watch.begin_poll(&ids, &self.tables.states);
        let mut found = metadata::read_metadata(self.shared.store.connections(), &ids).await?;
        for (member, hash) in changed {
            let Some(new) = found.remove(&member.id) else { continue };
            let new = TableMetadata { hash, types_hash: poll.overview.types.clone(), ..new };
            self.compare_table(member, new, poll.end).await;
        }
        // States are stored in order, so one table's state can hold `horizon` for all tables: the
        // transaction id below which their metadata is up to date.
        if self.watch.advance_horizon(poll.horizon, !ids.is_empty())
            && let Some(member) = members.first()
        {
            self.tables.state_mut(member.id).horizon = Some(poll.horizon);
            self.watch.record_horizon_stored();
            self.save(member.id);
        }
        self.queue_schema_events().await
    }

    async fn compare_table(&mut self, member: &PublishedTable, new: TableMetadata, end: Lsn) {
        let id = member.id;
        let state = self.tables.states.get(&id).cloned().unwrap_or_default();
        let rule = self.builder.find_member_rule(&self.tables.states, member).map(Cow::into_owned);
        if let (Some(old), Some(rule)) = (&state.metadata, rule) {
            let key = state.schema.as_ref().map(|schema| schema.key.clone()).unwrap_or_default();
            let mut comparison = Comparison {
                id,
                old,
                new: &new,
                unsent: list_unsent(&rule, [old, &new], &key),
                key,
                was_truncated: state.was_truncated,
                contents: BTreeMap::new(),
            };
            let connections = self.shared.store.connections();
            let found =
                self.watch.find_changes(&mut comparison, end, self.log.received_lsn(), connections);
            let Some(mut changes) = found.await else { return };
            let gone = state.new_partitions.iter().filter(|(id, _)| !new.files.contains_key(id));
            changes.extend(gone.map(|(_, name)| SilentChange {
                cause: format!("partition {name:?} was detached or dropped"),
                kind: SilentKind::Other,
                alters_key: false,
            }));
            let is_altered = comparison.has_other_schema();
            let Self { tables, snapshots, pages, .. } = self;
            tables.apply_silent_changes(
                member,
                &rule,
                &changes,
                is_altered,
                snapshots,
                pages.consumer(),
            );
            if self.shared.config.table_events && !changes.is_empty() {
                self.schema_events.remove(id);
            }
            // The log does not announce a new enum label or composite attribute, so build the table
            // again.
            if old.types_hash != new.types_hash {
                self.relations.invalidate_table(id);
            }
        }
        self.watch.finish_table(id);
        let state = self.tables.state_mut(id);
        (state.metadata, state.was_truncated) = (Some(new), false);
        state.new_partitions.clear();
        self.save(id);
    }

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
