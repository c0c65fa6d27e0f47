//! The phases of a catalog poll that start and stop capturing tables, and follow their rules.
//!
//! Invariant: nothing is awaited between a decision and the queueing of the table's new state, so a
//! checkpoint stores all of the decision's effects or none.

use std::collections::HashSet;

use postrider_core::Result;
use postrider_postgres_replication::Lsn;

use super::CatalogReading;
use super::decision::{Listing, ListingChange, Remedy, decide_column_lists, decide_listing};
use crate::catalog::PublishedTable;
use crate::catalog::metadata::Overview;
use crate::config::SnapshotMode;
use crate::rules::guard::RuleView;
use crate::stream::Stream;
use crate::stream::builder::Omission;

impl Stream<'_> {
    /// Updates the state of each published table that has a `[[source.table]]` rule. Returns those
    /// tables, which are the captured ones.
    ///
    /// # Errors
    /// `Permanent` if a table's rule sends more than the last `init` or `reload` allows.
    pub(super) async fn follow_published_tables(
        &mut self,
        reading: &CatalogReading,
        view: &RuleView,
        has_gap: bool,
    ) -> Result<Vec<PublishedTable>> {
        if has_gap {
            self.tables.forget_metadata();
        }
        let mut seen = HashSet::new();
        let mut captured = Vec::new();
        for member in &reading.members {
            // The filter comes first, because it compares the table with its former definition,
            // which `follow_listing` overwrites.
            self.follow_filter(member).await?;
            let Some(rule) = self.builder.find_member_rule(&self.tables.states, member) else {
                continue;
            };
            // A table that is in both publications is listed twice.
            if !seen.insert(member.id) {
                continue;
            }
            self.builder.check_member(&self.tables.states, member, view)?;
            let mut member = member.clone();
            if rule.find_deletes {
                // Turning `find_deletes` on or off thereby counts as publishing the table anew. The
                // snapshot that follows stores the keys of all rows.
                member.membership.push_str(":keys");
            }
            self.follow_listing(&member, &reading.overview, has_gap);
            captured.push(member);
        }
        self.builder.update_topics(&self.tables.states, &captured);
        Ok(captured)
    }

    /// Starts capturing a table, or records that its publication or definition has changed.
    fn follow_listing(&mut self, member: &PublishedTable, overview: &Overview, has_gap: bool) {
        let mut publications = overview.publications.iter();
        let publication = publications.find(|one| member.membership.starts_with(&one.version));
        let history = self.builder.histories.get(&member.id);
        let state = self.tables.state_mut(member.id);
        let listing = Listing { member, publication, history, has_gap };
        let change = decide_listing(state, &listing, &self.shared.config);

        // The copy lacks the deletes from while the table was excluded, unpublished or detached.
        let was_captured = state.metadata.is_some() || !state.former_names.is_empty();
        state.needs_truncate |= was_captured && state.membership.is_none();

        let ownership = publication.map(|one| one.now).or(state.ownership);
        let has_same_versions =
            state.ownership == ownership && state.membership.as_ref() == Some(&member.membership);
        state.ownership = ownership;
        state.membership = Some(member.membership.clone());
        match change {
            ListingChange::None if has_same_versions => return,
            ListingChange::None => {}
            ListingChange::Added(remedy) => {
                tracing::info!(
                    event = "changes_table_added",
                    sink = self.pages.consumer().as_str(),
                    table = member.name.as_str(),
                    "capturing the changes of the table"
                );
                // The consumer's copy has the rows of the table that had this name. After a gap,
                // that may be the same table, from a dump.
                let mut others = self.tables.states.iter().filter(|(id, _)| **id != member.id);
                if !has_gap && others.any(|(_, it)| it.list_names().any(|it| *it == member.name)) {
                    self.tables.state_mut(member.id).needs_truncate = true;
                }
                self.record_definition(member);
                self.apply_listing_remedy(member, remedy, true);
            }
            ListingChange::Redefined(remedy) => {
                self.record_definition(member);
                self.apply_listing_remedy(member, remedy, false);
            }
        }
        self.save(member.id);
    }

    fn record_definition(&mut self, member: &PublishedTable) {
        let state = self.tables.state_mut(member.id);
        // If deletes are published only from now on, the log lacks the earlier deletes, and a
        // snapshot alone removes no row from the consumer's copy of the table.
        state.needs_truncate |= state.lacks_deletes && member.has_deletes;
        state.lacks_deletes = !member.has_deletes;
        // A renamed table keeps its first name for as long as a rule matches that name.
        if state.first_name.is_empty() || self.builder.rules.find(&[&state.first_name]).is_none() {
            state.first_name.clone_from(&member.root);
        }
        state.definition.clone_from(&member.definition);
        state.partitions.clone_from(&member.partitions);
        state.former_names.clear();
    }

    /// With `awaits_writers`, a snapshot first waits for the transactions that wrote to the table
    /// before it was published.
    fn apply_listing_remedy(
        &mut self,
        member: &PublishedTable,
        remedy: Remedy,
        awaits_writers: bool,
    ) {
        let state = self.tables.state_mut(member.id);
        match remedy {
            Remedy::None => {}
            Remedy::Warning => {
                state.mark_stale("its publication or partitions have changed");
                tracing::warn!(
                    event = "changes_publication_changed",
                    sink = self.pages.consumer().as_str(),
                    table = member.name.as_str(),
                    "the table's publication or partitions have changed, so rows may have been \
                     added or removed without an event; run postrider snapshot to send the \
                     current rows"
                );
            }
            Remedy::Snapshot => self.snapshots.restart(member.id, state, awaits_writers),
        }
    }

    /// Records each rule's `columns`, `hide` and `hash`. If a rule sends or hashes other columns
    /// now, the consumer's copy of the table is outdated.
    pub(super) fn follow_column_lists(&mut self, captured: &[PublishedTable]) {
        for member in captured {
            let Some(rule) = self.builder.find_member_rule(&self.tables.states, member) else {
                continue;
            };
            let state = self.tables.state_mut(member.id);
            let Some(remedy) = decide_column_lists(state, &rule, &self.shared.config) else {
                continue;
            };
            state.lists = Some([&rule.columns, &rule.hide, &rule.hash].map(Vec::clone));
            if remedy != Remedy::None {
                state.mark_stale("its entry sends other columns, or hashes other ones");
            }
            if remedy == Remedy::Snapshot {
                self.snapshots.restart(member.id, state, false);
            }
            self.save(member.id);
        }
    }

    /// Records each table's approved columns. The consumer's copy lacks those that are new.
    pub(super) fn follow_approvals(&mut self, captured: &[PublishedTable], end: Lsn) {
        for member in captured {
            let now = self.builder.list_approved(member.id);
            let last_start = self.builder.find_last_start(member.id);
            let state = self.tables.state_mut(member.id);
            if state.approved == now && state.approved_at == last_start {
                continue;
            }
            let count = state.metadata.as_ref().map_or(0, |table| table.columns.len());
            let has_more = state.approved.as_ref().is_some_and(|before| {
                now.as_ref().map_or(count > before.len(), |now| !now.is_subset(before))
                    || last_start > state.approved_at
            });
            if now.is_none() {
                state.approved_until = end.0;
            }
            (state.approved, state.approved_at) = (now, last_start);
            if has_more {
                let Self { tables, snapshots, pages, .. } = self;
                tables.read_incomplete(member.id, Omission::Values, snapshots, pages);
            }
            self.save(member.id);
        }
    }

    /// Stops capturing each table that has a state but is not in `captured`. Its last changes lie
    /// below the LSN `end`.
    pub(super) async fn release_other_tables(
        &mut self,
        captured: &[PublishedTable],
        end: Lsn,
    ) -> Result<()> {
        let Self { tables, relations, log, snapshots, pages, .. } = self;
        let captured = HashSet::from_iter(captured.iter().map(|member| member.id));
        for id in tables.list_removed(&captured) {
            if tables.stop_following(id, end, log, snapshots, pages).await? {
                relations.set_schema_sent(id, false);
            }
        }
        Ok(())
    }

    /// Starts a snapshot of each table whose events had no key, if a new release or a new
    /// `[[source.table]]` rule gives them one. The first chunk sends the new schema, behind a
    /// barrier.
    pub(in crate::stream) async fn read_newly_keyed(&mut self) -> Result<()> {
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
}
