//! Decides what an `init` approves, and which new tables only a person may publish.
//!
//! Invariant: apart from a source's first `init`, a table or column is approved only if the file
//! names it for the first time, or the command names its table.

use std::collections::BTreeSet;

use postrider_core::{Error, Result};

use crate::catalog::TableInfo;
use crate::codes;
use crate::config::TableConfigs;
use crate::publication::comparison::Scope;
use crate::publication::matched::MatchedTable;
use crate::publication::selection::ChosenTable;
use crate::rules::approval::opening::NamedTables;
use crate::rules::approval::{self, Approval};
use crate::rules::{is_any_like, stored_rules};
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

/// Refuses rules that protect nothing in place of stored ones that do, while a column waits for its
/// approval. People remove a `hide` whose column is gone, and do not mean to send its successor.
pub(crate) async fn refuse_release(
    context: &RuleContext<'_>,
    is_approved_now: impl Fn(&MatchedTable) -> bool,
) -> Result<()> {
    let stored = stored_rules::find(context).await?;
    let Some(stored) = stored.filter(|it| it.protects() && !context.protects()) else {
        return Ok(());
    };
    for table in context.select(Scope::All).await?.matched {
        let name = table.info.name();
        let rule = stored.tables.find(&[&name]).filter(|_| !is_any_like(&stored.exclude, &name));
        let mut waiting = table.chosen.list_waiting(&table.info);
        waiting.retain(|column| rule.is_some_and(|rule| rule.has_column(column)));
        if !waiting.is_empty() && !is_approved_now(&table) {
            return Err(Error::permanent(format!(
                "this file no longer protects anything, so it would send the columns {waiting:?} \
                 of table {name:?}, which nobody has approved"
            ))
            .with_remedy(format!(
                "add each private one to `hide`, or send them all with {}",
                approval::format_command(&name)
            ))
            .with_code(codes::TABLES_PRIVACY));
        }
    }
    Ok(())
}

impl ChosenTable {
    /// Returns the table's approval. One from a dump knows the table only by its name, so it counts
    /// only for the table that the dump has published.
    fn find_approval(&self, info: &TableInfo) -> Option<&Approval> {
        let approvals = &self.history.approvals;
        let counts = !approvals.list_numbers().is_empty()
            && (!approvals.is_restored || info.publication.is_some());
        if counts { approvals.latest() } else { None }
    }

    /// Returns the columns that the table's rule would send, and that are not approved.
    pub(crate) fn list_waiting(&self, info: &TableInfo) -> Vec<String> {
        let all = Approval::new(info, &self.rule, &self.history);
        all.list_new(&self.find_approval(info).map(|it| it.list_valid(info)).unwrap_or_default())
    }
}

impl MatchedTable {
    pub(crate) fn is_approved(&self) -> bool {
        self.chosen.find_approval(&self.info).is_some()
    }

    /// Returns the columns that are not approved now, and are with the approval `new`.
    pub(crate) fn list_added(&self, new: &Approval) -> Vec<String> {
        let (mut waiting, valid) =
            (self.chosen.list_waiting(&self.info), new.list_valid(&self.info));
        waiting.retain(|name| {
            self.info.find_column(name).is_some_and(|it| valid.contains(&it.number))
        });
        waiting
    }

    /// Returns the approval of all columns that the table's rule sends.
    pub(crate) fn approve_all(&self) -> Approval {
        Approval::new(&self.info, &self.chosen.rule, &self.chosen.history)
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
    /// `named` has the tables that the file has named, if the approvals have started.
    pub(crate) async fn new(
        context: &RuleContext<'_>,
        named: Option<NamedTables>,
        matched: &[MatchedTable],
    ) -> Result<Self> {
        if let Some(NamedTables { tables }) = named {
            return Ok(Self { is_first: false, known: tables });
        }
        let stored = stored_rules::find(context).await?;
        Ok(Self {
            is_first: matched.iter().all(|table| table.chosen.history.approvals.is_empty()),
            known: stored.map(|stored| stored.tables.list_exact()).unwrap_or_default(),
        })
    }

    /// Returns the tables that `rules` or an earlier file name. A name is new only once, so a file
    /// that is rolled back and forward approves nothing.
    pub(crate) fn list_named(&self, rules: &TableConfigs) -> NamedTables {
        NamedTables { tables: &self.known | &rules.list_exact() }
    }

    /// Returns the table's next approval, or `None` if the table stays held back.
    pub(crate) fn approve(&self, table: &MatchedTable) -> Option<Approval> {
        if let Some(old) = table.chosen.find_approval(&table.info) {
            let mut new = table.approve_all().keep_known(old);
            let former = table.chosen.history.approvals.find_former_filter(&table.info.name());
            new.filter = former.filter(|_| !table.chosen.is_exact).cloned().or(new.filter);
            return Some(new);
        }
        let is_newly_named = table.chosen.is_exact && !self.known.contains(&table.info.name());
        (self.is_first || is_newly_named).then(|| table.approve_all())
    }
}
