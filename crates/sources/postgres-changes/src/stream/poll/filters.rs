//! Keeps track of which columns the names in a table's `filter` stand for.
//!
//! Invariant: a changed filter is stored together with the snapshot that it causes.

use std::collections::BTreeMap;

use postrider_core::Result;

use crate::catalog::{ColumnInfo, PublishedTable, TableInfo};
use crate::config::{SnapshotMode, TableConfig};
use crate::filter::{self, FilterState};
use crate::rules::approval::opening::read_log_end;
use crate::session::state::TableState;
use crate::stream::Stream;

/// A table's filter, with its names resolved against the table's present columns.
struct Binding {
    filter: FilterState,
    /// Whether the consumer has rows that were selected by another condition or column.
    selects_other_rows: bool,
}

/// Returns whether the stored filter has the rule's condition, and was resolved against the table's
/// present definition and its approval from the LSN `approved_at`.
fn is_bound(
    state: &TableState,
    rule: &TableConfig,
    member: &PublishedTable,
    approved_at: u64,
) -> bool {
    let has_condition = state.filter.as_ref().is_some_and(|old| old.condition == rule.filter);
    let has_definition = state.membership.is_some() && state.definition == member.definition;
    has_condition && (rule.filter.is_none() || has_definition && state.approved_at == approved_at)
}

/// Resolves the rule's filter. `approved` has the columns with which it was approved.
/// `is_on_server` says whether the publication has a row filter now. `replaced_at` is the LSN at
/// which the rule's filter has replaced another, if it has.
fn decide_binding(
    state: &TableState,
    rule: &TableConfig,
    (present, approved): (&[ColumnInfo], &BTreeMap<String, i16>),
    is_on_server: bool,
    replaced_at: Option<u64>,
) -> Binding {
    let is_captured = state.membership.is_some();
    let mut filter = state.filter.clone().unwrap_or_default();
    if let Some(until) = replaced_at {
        filter.keep_until(until);
    }
    let is_changed = filter.bind(rule.filter.as_deref(), present, approved);
    filter.was_on_server |= is_on_server;
    if state.filter.is_some() {
        return Binding { filter, selects_other_rows: is_changed && is_captured };
    }
    // A state without a stored filter has it in the publication. A change of the publication is
    // noticed separately, so it starts no snapshot here.
    filter.is_adopted |= is_on_server;
    filter.was_on_server |= is_captured;
    Binding { filter, selects_other_rows: false }
}

impl Stream<'_> {
    /// Resolves the column names in the table's filter again if the filter or the table's
    /// definition has changed.
    pub(super) async fn follow_filter(&mut self, member: &PublishedTable) -> Result<()> {
        self.forget_replaced_filters(member.id);
        let states = &self.tables.states;
        let Some(rule) = self.builder.find_member_rule(states, member) else { return Ok(()) };
        let approved_at = self.builder.find_last_start(member.id);
        if states.get(&member.id).is_some_and(|it| is_bound(it, &rule, member, approved_at)) {
            return Ok(());
        }
        let rule = rule.into_owned();
        let current = match rule.filter {
            Some(_) => self.shared.describe(&[member.id]).await?.pop(),
            None => None,
        };
        self.bind_filter(member.id, &rule, current.as_ref()).await.map(drop)
    }

    /// Forgets each earlier condition once the consumer has had all changes from its time.
    fn forget_replaced_filters(&mut self, id: u32) {
        let filter = self.tables.states.get_mut(&id).and_then(|state| state.filter.as_mut());
        let Some(FilterState { replaced, .. }) = filter else { return };
        let passed = self.pages.position.lsn.0;
        if replaced.extract_if(.., |(until, _)| *until <= passed).count() > 0 {
            self.save(id);
        }
    }

    /// Stores which columns the filter names, and starts a snapshot if other rows may meet it now.
    pub(in crate::stream) async fn bind_filter(
        &mut self,
        id: u32,
        rule: &TableConfig,
        current: Option<&TableInfo>,
    ) -> Result<FilterState> {
        let is_on_server = match current {
            Some(info) => filter::has_row_filter(self.shared.store.connections(), info).await?,
            None => false,
        };
        let present = current.map_or(&[][..], |info| &info.columns);
        let (approved, since) = self.builder.find_approved_filter(id, rule).await?;
        let stored = self.tables.states.get(&id).and_then(|it| it.filter.as_ref());
        let conditions = stored.and_then(|it| it.condition.as_ref()).zip(rule.filter.as_ref());
        let replaced_at = match since {
            _ if conditions.is_none_or(|(old, new)| old == new) => None,
            Some(since) => Some(since),
            None => Some(read_log_end(self.shared.store.connections()).await?),
        };
        let state = self.tables.state_mut(id);
        let Binding { filter, selects_other_rows } =
            decide_binding(state, rule, (present, &approved), is_on_server, replaced_at);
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
        if selects_other_rows {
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
}
