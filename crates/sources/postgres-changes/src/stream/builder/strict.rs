//! Applies the setting `strict` to a table that was built.

use postrider_core::Result;
use postrider_postgres_replication::pgoutput::Relation;

use super::TableBuilder;
use crate::catalog::TableInfo;
use crate::catalog::history::{self, RefusedColumns};
use crate::table::former_columns::TablePast;
use crate::table::{Table, Visibility};

impl TableBuilder {
    /// For the setting `strict`, removes the columns that no person has approved for a change at
    /// the LSN `at`. Returns `None` if that removes a key column, or every column.
    ///
    /// # Errors
    /// `Permanent` if the table has a column now that a person has yet to approve.
    pub(super) async fn keep_approved(
        &mut self,
        table: Table,
        (relation, at): (&Relation, u64),
        current: Option<&TableInfo>,
        past: &TablePast,
    ) -> Result<Option<Table>> {
        // Read the approvals again, because `init` may have added one since the last catalog poll.
        let approvals = self.load_history(table.id).await?.approvals;
        let sent = table.columns.iter().filter(|one| one.visibility != Visibility::Hidden);
        let wanted = Vec::from_iter(sent.map(|column| column.name.as_str()));
        let logged = Vec::from_iter(relation.columns.iter().map(|column| column.name.as_str()));
        let present = current.map(Into::into);
        let unapproved =
            present.as_ref().map(|current| approvals.list_unapproved(&wanted, current));
        if let Some(new) = unapproved.filter(|new| !new.is_subset(&approvals.refused)) {
            // Record the unapproved columns. If the table is dropped, nothing else will distinguish
            // them from approved columns of the same names.
            let record = (table.id, RefusedColumns { columns: &new | &approvals.refused });
            let store = &self.shared.store;
            history::store(store.connections(), store.names(), "refused", &[record]).await?;
        }
        let selected = approvals.select(&wanted, (&logged, at), present.as_ref())?;
        let lasting = selected.iter().filter(|(_, exists)| *exists).count();
        let mut columns = Vec::from_iter(selected.into_iter().map(|(name, _)| name));
        if columns.len() == wanted.len() {
            return Ok(Some(table));
        }
        tracing::warn!(
            event = "changes_columns_unapproved",
            sink = %self.consumer, table = table.schema.name,
            "earlier changes have columns that were dropped or renamed; strict mode leaves them out"
        );
        let has_key = table.schema.key.iter().all(|name| columns.contains(name));
        if current.is_some() && (!has_key || lasting < approvals.count_columns()) {
            *self.incomplete.entry(table.id).or_default() |= !has_key;
        }
        if !has_key || columns.is_empty() {
            return Ok(None);
        }
        // A key column in `maybe_renamed` is hashed. Listing it in `columns` would show its value.
        columns.retain(|name| !table.schema.maybe_renamed.contains(name));
        columns.push(String::new());
        let rule = table.rule.columns(columns);
        Table::build((&self.shared, &self.edition), relation, current, &rule, past).await.map(Some)
    }
}
