//! Compares each table's footprint from one look at the catalog to the next.
//!
//! What lives here: what follows a silent change: the warning, the schema event and the snapshot.
//! What does not: what counts as one (`silent.rs`).
//! Invariant: a table's new footprint is stored together with all that follows from it, so a
//! restart finds the same change again or has its consequences.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use postrider_postgres_replication::pgoutput::Relation;
use tokio::time::Instant;

use super::Stream;
use crate::catalog::PublishedTable;
use crate::catalog::footprint::{self, Footprint, Overview};
use crate::catalog::sample::sample_files;
use crate::catalog::silent::{Comparison, SilentChange, SilentKind};
use crate::config::{SnapshotMode, TableConfig};
use crate::envelope::{EventOrigin, EventStamp};
use crate::session::state::{Notice, TableState};
use crate::table::{Op, to_relation};

/// How old the stored horizon may get. An older one makes `VACUUM FULL` harder to recognise.
const STORE_HORIZON_EVERY: Duration = Duration::from_secs(60);
/// A table that stays locked for so many looks is judged without a sample of its rows.
const MAX_POSTPONED_LOOKS: u32 = 10;

/// One look at the catalog.
pub(super) struct Look {
    /// From before the look.
    pub(super) horizon: u64,
    pub(super) overview: Overview,
    /// The end of the log after it.
    pub(super) end: Lsn,
}

impl Stream<'_> {
    /// Keeps a new owner of the publication from counting as a gap. Any other change of the
    /// publication's row counts, because its options may have left changes out for a while.
    pub(super) fn follow_owner(&mut self, member: &PublishedTable, overview: &Overview) {
        let mut publications = overview.publications.iter();
        let found = publications.find(|one| member.membership.starts_with(&one.version));
        let Some(publication) = found else { return };
        let state = self.states.entry(member.id).or_default();
        let before = state.ownership.replace(publication.now);
        let old = state.membership.as_deref().and_then(split_membership);
        let excused = old.filter(|(id, _)| publication.version.split(':').next() == Some(*id));
        let excused = excused.map(|(_, rest)| format!("{}{rest}", publication.version));
        let is_excused = excused.is_some()
            && excused != state.membership
            && publication.has_only_new_owner(before);
        if is_excused {
            state.membership = excused;
        }
        if is_excused || before != state.ownership {
            self.save(member.id);
        }
    }

    /// After a gap, the footprints may be of another cluster.
    pub(super) fn forget_footprints(&mut self) {
        self.states.values_mut().for_each(|state| (state.footprint, state.horizon) = (None, None));
    }

    /// Compares the tables whose hashes have changed.
    pub(super) async fn compare_footprints(
        &mut self,
        members: &[PublishedTable],
        look: &Look,
    ) -> Result<()> {
        let stored = || self.states.values().filter_map(|state| state.horizon).max();
        self.watch.horizon = self.watch.horizon.or_else(stored);
        let mut changed = Vec::new();
        for member in members {
            let hash = [&*member.definition, &member.partitions, &member.storage].join(" ");
            let state = self.states.entry(member.id).or_default();
            let is_same = state.footprint.as_ref().is_some_and(|old| {
                old.hash == hash && (old.types.is_empty() || old.types_hash == look.overview.types)
            });
            if !is_same || !state.new_partitions.is_empty() {
                changed.push((member, hash));
            } else if std::mem::take(&mut state.was_truncated) {
                self.save(member.id);
            }
        }
        let ids: Vec<u32> = changed.iter().map(|(member, _)| member.id).collect();
        self.watch.postponed.retain(|id, _| ids.contains(id));
        let mut found = footprint::read_footprints(self.shared.store.connections(), &ids).await?;
        for (member, hash) in changed {
            let Some(new) = found.remove(&member.id) else { continue };
            let new = Footprint { hash, types_hash: look.overview.types.clone(), ..new };
            self.compare_footprint(member, new, look.end).await;
        }
        if self.watch.postponed.is_empty() {
            self.watch.horizon = Some(look.horizon);
            let is_due = !ids.is_empty()
                || self.watch.horizon_stored_at.is_none_or(|at| at.elapsed() > STORE_HORIZON_EVERY);
            // States are stored in order, so one table's can hold it for all.
            if let Some(member) = members.first().filter(|_| is_due) {
                self.states.entry(member.id).or_default().horizon = Some(look.horizon);
                self.watch.horizon_stored_at = Some(Instant::now());
                self.save(member.id);
            }
        }
        self.prepare_notices().await
    }

    async fn compare_footprint(&mut self, member: &PublishedTable, new: Footprint, end: Lsn) {
        let id = member.id;
        let state = self.states.get(&id).cloned().unwrap_or_default();
        let find_rule = |history| self.find_rule(id, [&member.name, &member.root], history);
        let rule = self.histories.get(&id).and_then(find_rule).map(Cow::into_owned);
        if let (Some(old), Some(rule)) = (&state.footprint, rule) {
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
            let Some(mut changes) = self.find_changes(&mut comparison, end).await else { return };
            let gone = state.new_partitions.iter().filter(|(id, _)| !new.files.contains_key(id));
            changes.extend(gone.map(|(_, name)| SilentChange {
                cause: format!("partition {name:?} was detached or dropped"),
                kind: SilentKind::Other,
                alters_key: false,
            }));
            self.apply_changes(member, &rule, &changes, comparison.has_other_schema());
            // Neither the log nor a row announces a new label or attribute.
            if old.types_hash != new.types_hash {
                self.described.entry(id).and_modify(|described| described.table = None);
            }
        }
        self.watch.postponed.remove(&id);
        let state = self.states.entry(id).or_default();
        (state.footprint, state.was_truncated) = (Some(new), false);
        state.new_partitions.clear();
        self.save(id);
    }

    /// Returns `None` if a later look can tell better.
    async fn find_changes(
        &mut self,
        comparison: &mut Comparison<'_>,
        end: Lsn,
    ) -> Option<Vec<SilentChange>> {
        if comparison.list_changes().is_empty() {
            return Some(Vec::new());
        }
        let id = comparison.id;
        let connections = self.shared.store.connections();
        let files: Vec<u32> = comparison.new.files.keys().copied().collect();
        let sampled = sample_files(connections, id, &files, self.watch.horizon).await;
        let (first_end, failures) = self.watch.postponed.entry(id).or_insert((end, 0));
        match sampled {
            Ok(contents) => comparison.contents = contents,
            Err(error) if error.is_retryable() && *failures < MAX_POSTPONED_LOOKS => {
                *failures += 1;
                return None;
            }
            // The role may not read the table, so the catalog alone decides.
            Err(_) => {}
        }
        let changes = comparison.list_changes();
        let may_be_truncate = changes.iter().any(|change| change.kind == SilentKind::AllFiles);
        (!may_be_truncate || self.reached >= *first_end).then_some(changes)
    }

    fn apply_changes(
        &mut self,
        member: &PublishedTable,
        rule: &TableConfig,
        changes: &[SilentChange],
        has_other_schema: bool,
    ) {
        let config = &self.shared.config;
        let state = self.states.entry(member.id).or_default();
        let mut needs_snapshot =
            config.snapshot_on_schema_change && (has_other_schema || !changes.is_empty());
        if changes.iter().any(|change| change.alters_key) {
            needs_snapshot |= state.forget_keys();
            needs_snapshot |= rule.find_deletes && config.snapshot != SnapshotMode::Never;
            self.snapshots.discard_chunk(member.id);
        }
        for SilentChange { cause, kind, .. } in changes {
            let remedy = if needs_snapshot {
                "the relay reads the table again"
            } else {
                "run postrider snapshot to send the current rows"
            };
            tracing::warn!(
                event = "changes_values_altered",
                sink = %self.pages.output.consumer, table = member.name, cause,
                "the table's rows have changed without an event; {remedy}"
            );
            state.mark_stale(cause);
            self.snapshots.discard_first_chunk(member.id);
            if config.table_events {
                let is_shown = *kind == SilentKind::Column;
                let notice = if is_shown { Notice::UnlessSent } else { Notice::Always };
                state.notice = state.notice.max(Some(notice));
                self.watch.notices.remove(&member.id);
            }
        }
        if needs_snapshot {
            self.restart_snapshot(member.id, false);
        }
    }

    /// Records a partition with a change in the log. If it comes and goes between two looks,
    /// nothing else shows that its rows are gone.
    pub(super) fn note_partition(&mut self, id: u32, partition: &Relation) {
        let is_unknown = |state: &&mut TableState| {
            state.footprint.as_ref().is_some_and(|old| !old.files.contains_key(&partition.id))
        };
        let is_sent = self.transaction.as_ref().is_some_and(|t| t.commit < self.pages.place.lsn);
        if let Some(state) = self.states.get_mut(&id).filter(is_unknown).filter(|_| !is_sent) {
            state.new_partitions.insert(partition.id, partition.name.clone());
            self.save(id);
        }
    }

    /// Records that the log has a truncate of the whole table, which explains its new files.
    pub(super) fn note_truncate(&mut self, id: u32) {
        let has_partitions = |state: &&mut TableState| !state.partitions.is_empty();
        if let Some(state) = self.states.get_mut(&id).filter(has_partitions) {
            state.was_truncated = true;
            self.save(id);
        }
    }

    async fn prepare_notices(&mut self) -> Result<()> {
        let noticed = self.states.iter().filter(|(_, state)| state.notice.is_some());
        let mut ids: Vec<u32> = noticed.map(|(id, _)| *id).collect();
        ids.retain(|id| !self.watch.notices.contains_key(id));
        if ids.is_empty() {
            return Ok(());
        }
        let found = self.shared.describe(&ids).await?;
        let end = self.check_visibility().await?;
        self.watch.noticed_at_us = footprint::read_time(self.shared.store.connections()).await?;
        self.watch.notices.extend(found.into_iter().map(|facts| (facts.id, (end, facts))));
        self.watch.first_notice.get_or_insert(end);
        Ok(())
    }

    pub(super) fn is_notice_due(&self) -> bool {
        self.watch.first_notice.is_some_and(|end| self.reached >= end)
    }

    /// Sends the schema events that are due, between two transactions. Their positions follow that
    /// of a quiet stream, and precede those of a chunk.
    pub(super) async fn send_notices(&mut self) -> Result<()> {
        let mut place = self.to_place(self.reached.0.saturating_sub(2), 1);
        if !self.pages.is_new(place) {
            return Ok(());
        }
        let reached = self.reached;
        let (due, waiting): (BTreeMap<_, _>, _) = std::mem::take(&mut self.watch.notices)
            .into_iter()
            .partition(|(_, (end, _))| reached >= *end);
        self.watch.notices = waiting;
        self.watch.first_notice = self.watch.notices.values().map(|(end, _)| *end).min();
        let origin = EventOrigin::new(None, self.watch.noticed_at_us, reached);
        for (id, (_, facts)) in due {
            let table = self.build_table(&to_relation(&facts), Some(&facts)).await?;
            let Some(state) = self.states.get_mut(&id) else { continue };
            let notice = state.notice.take();
            let table = table.filter(|_| facts.publication.is_some());
            let Some(table) = table.filter(|_| notice.is_some() && self.shared.config.table_events)
            else {
                self.save(id);
                continue;
            };
            let is_known = state.schema.as_ref().is_some_and(|old| old.is_like(&table.schema));
            let stamp = EventStamp { origin: &origin, place, order: None };
            if is_known && notice == Some(Notice::Always) {
                self.save_with_event(&table, Some(Op::Schema), stamp).await?;
            } else {
                self.send_schema(&table, stamp).await?;
                self.save(id);
            }
            place.ordinal += 1;
        }
        Ok(())
    }
}

/// Returns what precedes and what follows the version of the publication's row.
fn split_membership(membership: &str) -> Option<(&str, &str)> {
    let (publication, rest) = membership.split_once(':')?;
    Some((publication, rest.split_once(':')?.1))
}

/// Returns the columns that are not sent. A filter may depend on any column.
fn list_unsent(rule: &TableConfig, tables: [&Footprint; 2], key: &[String]) -> Vec<String> {
    let is_sent = |name: &String| {
        let is_key = key.contains(name) || tables.iter().any(|table| table.key.contains(name));
        rule.filter.is_some() || is_key || rule.has_column(name)
    };
    let names = tables.iter().flat_map(|table| table.columns.values()).map(|column| &column.name);
    names.filter(|name| !is_sent(name)).cloned().collect()
}
