//! Keeps track of which columns the names in a table's `filter` stand for.
//!
//! Invariant: a changed filter is stored together with the snapshot that it causes.

use std::collections::BTreeMap;

use postrider_core::Result;

use crate::catalog::{ColumnInfo, PublishedTable, TableInfo};
use crate::config::{SnapshotMode, TableConfig};
use crate::filter::{self, FilterState};
use crate::session::state::TableState;
use crate::stream::Stream;

/// A table's filter, with its names resolved against the table's present columns.
struct Binding {
    filter: FilterState,
    /// Whether the consumer has rows that were selected by another condition or column.
    selects_other_rows: bool,
}

/// Returns whether the stored filter has the rule's condition, and was resolved against the table's
/// present definition.
fn is_bound(state: &TableState, rule: &TableConfig, member: &PublishedTable) -> bool {
    let has_condition = state.filter.as_ref().is_some_and(|old| old.condition == rule.filter);
    let has_definition = state.membership.is_some() && state.definition == member.definition;
    has_condition && (rule.filter.is_none() || has_definition)
}

/// Resolves the rule's filter. `approved` has the columns with which it was approved.
/// `is_on_server` says whether the publication has a row filter now.
fn decide_binding(
    state: &TableState,
    rule: &TableConfig,
    (present, approved): (&[ColumnInfo], &BTreeMap<String, i16>),
    is_on_server: bool,
) -> Binding {
    let is_captured = state.membership.is_some();
    let mut filter = state.filter.clone().unwrap_or_default();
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
        let states = &self.tables.states;
        let Some(rule) = self.builder.find_member_rule(states, member) else { return Ok(()) };
        if states.get(&member.id).is_some_and(|state| is_bound(state, &rule, member)) {
            return Ok(());
        }
        let rule = rule.into_owned();
        let current = match rule.filter {
            Some(_) => self.shared.describe(&[member.id]).await?.pop(),
            None => None,
        };
        self.bind_filter(member.id, &rule, current.as_ref()).await.map(drop)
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
        let approved = self.builder.list_filter_columns(id, rule).await?;
        let state = self.tables.state_mut(id);
        let Binding { filter, selects_other_rows } =
            decide_binding(state, rule, (present, &approved), is_on_server);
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
