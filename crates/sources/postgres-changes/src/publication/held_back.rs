//! Decides what an `init` approves, and which new tables only a person may publish.
//!
//! Invariant: apart from a source's first `init`, a table or column is approved only if the file
//! names it for the first time, or the command names its table.

use std::collections::BTreeSet;

use postrider_core::Result;

use crate::config::TableConfigs;
use crate::publication::matched::MatchedTable;
use crate::rules::approval::opening::NamedTables;
use crate::rules::approval::{self, Approval};
use crate::rules::stored_rules;
use crate::shared::{RuleContext, SharedState};

/// What messages say after naming a table that is held back.
pub(crate) const PROBLEM: &str = "is held back, because it may hold protected columns or rows";

/// Says what to do about a table that is held back. An approval would publish all of its data, so
/// no message about such a table may advise only that.
pub(crate) fn format_remedy(table: &str) -> String {
    format!(
        "if it does, first add the table to `exclude`, or protect that data in a [[source.table]] \
         that stands before any pattern. Only then run {} as the table's owner, which publishes \
         whatever is not protected, and postrider reload",
        approval::format_command(table)
    )
}

/// Returns why only a person's approval may publish a table.
pub(crate) fn find_reason(
    shared: &SharedState,
    table: &MatchedTable,
    rules: &TableConfigs,
) -> Option<String> {
    (shared.needs_approval(rules) && !table.is_approved()).then(|| {
        let columns = table.approve_all().list_new(&BTreeSet::new());
        format!("nobody has approved its columns {columns:?}")
    })
}

impl MatchedTable {
    /// Returns whether the table has an approval. One from a dump knows the table only by its name,
    /// so it counts only for the table that the dump has published.
    pub(crate) fn is_approved(&self) -> bool {
        let approvals = &self.chosen.history.approvals;
        !approvals.list_numbers().is_empty()
            && (!approvals.is_restored || self.info.publication.is_some())
    }

    /// Returns the columns that are approved now.
    pub(crate) fn list_approved(&self) -> BTreeSet<i16> {
        let approvals = self.is_approved().then_some(&self.chosen.history.approvals);
        approvals.map(|approvals| approvals.list_numbers()).unwrap_or_default()
    }

    /// Returns the approval of all columns that the table's rule sends.
    pub(crate) fn approve_all(&self) -> Approval {
        Approval::new(&self.info, &self.chosen.rule, &self.chosen.history.past)
    }
}

/// What an `init` approves without `--approve`.
pub(crate) struct Approver {
    /// Whether the source has no approval yet.
    pub(crate) is_first: bool,
    /// The tables that the file has named before.
    known: BTreeSet<String>,
}

impl Approver {
    pub(crate) async fn read(context: &RuleContext<'_>, matched: &[MatchedTable]) -> Result<Self> {
        if let Some(NamedTables { tables }) = NamedTables::read(context).await? {
            return Ok(Self { is_first: false, known: tables });
        }
        let stored = stored_rules::find(context).await?;
        Ok(Self {
            is_first: matched.iter().all(|table| table.chosen.history.approvals.is_empty()),
            known: stored.map(|stored| stored.tables.list_exact()).unwrap_or_default(),
        })
    }

    /// Returns the table's next approval, or `None` if the table stays held back.
    pub(crate) fn approve(&self, table: &MatchedTable) -> Option<Approval> {
        if table.is_approved() {
            let old = &table.chosen.history.approvals;
            let mut new = table.approve_all().keep_known(old);
            let former = old.find_former_entry(&table.info.name());
            new.protection = former.filter(|_| !table.chosen.is_exact).cloned().or(new.protection);
            return Some(new);
        }
        let is_newly_named = table.chosen.is_exact && !self.known.contains(&table.info.name());
        (self.is_first || is_newly_named).then(|| table.approve_all())
    }
}
