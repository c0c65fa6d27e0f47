//! Decides, for the setting `strict`, whether a column in the log is one that a person has
//! approved.
//!
//! Invariant: a value is sent only if its column's number and name were approved together. The log
//! has names but no numbers. So the number is derived from the table as it was at the last approval
//! before the change, and as it is now. If it may be that of a column which nobody has approved,
//! the value is left out.

use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::catalog::{ColumnInfo, TableInfo};
use crate::codes;
use crate::publication::matched::MatchedTable;
use crate::publication::member::is_sent;
use crate::rules::alignment::{Candidate, align};
use crate::rules::past::Column;

/// The most approvals that are kept for a table. A sink that is further behind may need a snapshot.
const KEPT_APPROVALS: usize = 16;

/// Why a consumer's copy is outdated after a value could not be traced to an approved column.
pub(crate) const VALUES_LEFT_OUT: &str = "strict mode has left values out of its changes";

/// The columns of a table that one `init` has approved for sending, as the setting `strict`
/// requires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Approval {
    columns: BTreeSet<Column>,
    /// All columns that the table had at the approval, except generated columns that the log lacks.
    shape: Vec<Column>,
    /// The highest column number that the table had used. Release 0.1.1 stored none.
    #[serde(default)]
    last_number: i16,
}

/// The recent approvals of a table, oldest first, each with the LSN at which the log then ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Approvals {
    pub(crate) all: Vec<(u64, Approval)>,
    /// The columns for whose approval a sink has waited. Relays store them in a separate row of
    /// `change_setup`.
    #[serde(skip)]
    pub(crate) refused: BTreeSet<Column>,
}

/// A table as the catalog has it now.
pub(crate) struct PresentTable {
    name: String,
    /// For each column number, whether the column is published, and its name.
    columns: BTreeMap<i16, (bool, String)>,
    last_number: i16,
}

impl From<&TableInfo> for PresentTable {
    fn from(info: &TableInfo) -> Self {
        let describe = |one: &ColumnInfo| (one.number, (one.is_published, one.name.clone()));
        Self {
            name: info.name(),
            columns: info.columns.iter().map(describe).collect(),
            last_number: info.last_number,
        }
    }
}

impl Approval {
    /// Approves the columns that the table's `[[source.table]]` rule sends now.
    pub(crate) fn new(MatchedTable { info, chosen, key, .. }: &MatchedTable) -> Self {
        let rule = &chosen.rule;
        let sent = info.columns.iter().filter(|ColumnInfo { name, number, .. }| {
            key.contains(name)
                || is_sent(info, rule, name)
                    && !chosen.history.past.is_renamed((*number, name), rule)
        });
        let logged = info.columns.iter().filter(|one| one.is_published || one.generated.is_empty());
        let describe = |column: &ColumnInfo| (column.number, column.name.clone());
        Self {
            columns: sent.map(describe).collect(),
            shape: logged.map(describe).collect(),
            last_number: info.last_number,
        }
    }

    /// Returns the names of this approval's columns that the latest of the `old` approvals lacks.
    pub(crate) fn list_new(&self, old: &Approvals) -> Vec<String> {
        let is_new =
            |column: &&Column| old.latest().is_none_or(|old| !old.columns.contains(column));
        self.columns.iter().filter(is_new).map(|(_, name)| name.clone()).collect()
    }

    fn has(&self, number: i16, name: &str) -> bool {
        self.columns.contains(&(number, name.to_owned()))
    }

    /// Returns whether a column with this number may have existed at or after the approval: the
    /// table had it then, or the number is higher than all that the table had.
    fn may_have_had(&self, number: i16) -> bool {
        let last = self.shape.last().map_or(0, |(last, _)| *last);
        self.find_name(number).is_some() || number > last.max(self.last_number)
    }

    fn find_name(&self, number: i16) -> Option<&str> {
        let at = self.shape.binary_search_by_key(&number, |(own, _)| *own).ok()?;
        Some(&self.shape[at].1)
    }

    /// Returns whether the log's columns begin with all those that the table had at the approval.
    fn is_start_of(&self, logged: &[&str]) -> bool {
        let names = self.shape.iter().map(|(_, name)| name.as_str());
        names.eq(logged.iter().copied().take(self.shape.len()))
    }
}

impl Approvals {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn latest(&self) -> Option<&Approval> {
        self.all.last().map(|(_, approval)| approval)
    }

    pub(crate) fn count_columns(&self) -> usize {
        self.latest().map_or(0, |latest| latest.columns.len())
    }

    /// Returns these approvals with `new` added, or `None` if the latest approval equals `new`.
    pub(crate) fn add(&self, at: u64, new: Approval) -> Option<Self> {
        let kept = &self.all[self.all.len().saturating_sub(KEPT_APPROVALS - 1)..];
        let is_new = self.latest() != Some(&new);
        is_new.then(|| Self { all: [kept, &[(at, new)]].concat(), ..Self::default() })
    }

    /// Returns those of the `wanted` columns that are certainly approved, each with whether it
    /// certainly still exists. `logged` has the columns that the log has for a change at LSN `at`.
    ///
    /// # Errors
    /// `Permanent` if the table now has a wanted column that is not approved.
    pub(crate) fn select(
        &self,
        wanted: &[&str],
        (logged, at): (&[&str], u64),
        current: Option<&PresentTable>,
    ) -> Result<Vec<(String, bool)>> {
        let none = Approval::default();
        let earlier = self.all.iter().rposition(|(end, _)| *end <= at);
        // A change from before the first approval is older than strict mode itself.
        let is_like_first = self.all.len() < KEPT_APPROVALS
            && self.all.first().is_some_and(|(_, first)| first.is_start_of(logged));
        let earlier = earlier.or(is_like_first.then_some(0));
        let before = earlier.map_or(&none, |index| &self.all[index].1);
        let since = Vec::from_iter(self.all[earlier.unwrap_or(0)..].iter().map(|(_, one)| one));
        let Some(current) = current else {
            let names = self.select_of_dropped_table(wanted, logged, &since).into_iter();
            return Ok(names.map(|name| (name, false)).collect());
        };
        let unapproved = self.list_unapproved(wanted, current);
        if !unapproved.is_empty() {
            let names = Vec::from_iter(unapproved.into_iter().map(|(_, name)| name));
            return Err(refuse(&current.name, &names));
        }
        let approved = list_approved(logged, before, &since, current).into_iter();
        Ok(approved.filter(|(name, _)| wanted.contains(&name.as_str())).collect())
    }

    /// Returns the `wanted` columns that the table has now, and that are not approved.
    pub(crate) fn list_unapproved(
        &self,
        wanted: &[&str],
        current: &PresentTable,
    ) -> BTreeSet<Column> {
        let is_unapproved = |(number, (is_logged, name)): &(&i16, &(bool, String))| {
            *is_logged
                && wanted.contains(&name.as_str())
                && self.latest().is_none_or(|latest| !latest.has(**number, name))
        };
        let unapproved = current.columns.iter().filter(is_unapproved);
        unapproved.map(|(number, (_, name))| (*number, name.clone())).collect()
    }

    /// Selects the approved columns of a dropped table, where only their names identify them.
    fn select_of_dropped_table(
        &self,
        wanted: &[&str],
        logged: &[&str],
        since: &[&Approval],
    ) -> Vec<String> {
        let fits = |approval: &&&Approval| {
            // If a column is missing, a private column may have taken its index and its name.
            approval.is_start_of(logged)
                || approval.shape.iter().all(|column| approval.columns.contains(column))
        };
        let was_refused = |name: &String| {
            let mut refused = self.refused.iter().filter(|(_, own)| own == name);
            refused.any(|column| since.iter().all(|one| !one.columns.contains(column)))
        };
        let columns = since.iter().find(fits).into_iter().flat_map(|found| &found.columns);
        let names = columns.map(|(_, name)| name.clone());
        names.filter(|name| wanted.contains(&name.as_str()) && !was_refused(name)).collect()
    }
}

/// Returns the `logged` columns that are approved, each with whether it still exists. `before` is
/// the last approval before the change, and `since` has that one and all later ones.
fn list_approved(
    logged: &[&str],
    before: &Approval,
    since: &[&Approval],
    current: &PresentTable,
) -> Vec<(String, bool)> {
    let candidates = Vec::from_iter((1..=current.last_number).filter_map(|number| {
        let now = current.columns.get(&number);
        let is_older = before.find_name(number).is_some();
        now.map_or_else(|| before.may_have_had(number), |(is_logged, _)| *is_logged)
            .then_some(Candidate { number, is_present: now.is_some(), is_older })
    }));
    let list_names = |number| {
        let now = current.columns.get(&number).map(|(_, name)| name.as_str());
        since.iter().filter_map(move |approval| approval.find_name(number)).chain(now)
    };
    let known = BTreeSet::from_iter(candidates.iter().flat_map(|one| list_names(one.number)));
    // Between two approvals, a new column can have had a name that neither of them has seen.
    let by_name = align(logged.len(), &candidates, |index, one| {
        list_names(one.number).any(|name| name == logged[index])
            || list_names(one.number).next().is_none()
            || !one.is_older && !known.contains(logged[index])
    });
    let by_order = align(logged.len(), &candidates, |_, _| true);
    // The last approval that saw a column decides, so a column that was hidden later stays hidden.
    let is_public = |one: &&Candidate| {
        let decide = |last: &&Approval| Some(last.has(one.number, last.find_name(one.number)?));
        since.iter().rev().find_map(decide) == Some(true)
    };
    let select = |(index, name): (usize, &str)| {
        let is_named = |one: &&Candidate| {
            is_public(one) && since.iter().any(|approval| approval.has(one.number, name))
        };
        if let Some(first) = candidates.get(..=index)
            && first.iter().all(|one| one.is_present)
        {
            // No earlier column was dropped, so the index identifies the column under any name.
            return is_named(&&first[index]).then(|| (name.to_owned(), true));
        }
        let [by_name, by_order] = [&by_name[index], &by_order[index]];
        let possible = if by_name.is_empty() { by_order } else { by_name };
        let is_present = possible.iter().all(|one| one.is_present);
        // A private column may have taken the name of a dropped one, so that name proves less.
        let is_certain = is_present
            || by_order.iter().all(is_public)
            || since.iter().any(|approval| approval.is_start_of(logged));
        (!possible.is_empty() && possible.iter().all(is_named) && is_certain)
            .then(|| (name.to_owned(), is_present))
    };
    logged.iter().copied().enumerate().filter_map(select).collect()
}

/// Returns the command that approves a table, as a shell takes it.
pub(crate) fn format_command(table: &str) -> String {
    if table.chars().all(|letter| letter.is_alphanumeric() || "._".contains(letter)) {
        format!("postrider init --approve {table}")
    } else {
        format!("postrider init --approve='{}'", table.replace('\'', r"'\''"))
    }
}

pub(crate) fn describe(table: &str, columns: &[String]) -> String {
    format!("table {table:?}, columns {columns:?}")
}

pub(crate) fn refuse(table: &str, columns: &[String]) -> Error {
    Error::permanent(format!(
        "strict mode has no approval for {}; the sink waits, and nothing is lost. Hide what is \
         private, then run {}",
        describe(table, columns),
        format_command(table)
    ))
    .with_code(codes::TABLES_UNAPPROVED)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers the words from 1. `_` is a dropped column.
    fn number(names: &str) -> Vec<Column> {
        let all = (1..).zip(names.split(' ').map(str::to_owned));
        all.filter(|(_, name)| name != "_").collect()
    }

    /// Returns what is sent of a change between two approvals of all columns but `secret`.
    fn select(before: &str, logged: &str, after: &str, exists: bool) -> String {
        let count = |names: &str| i16::try_from(names.split(' ').count()).unwrap();
        let approve = |names| Approval {
            columns: number(names).into_iter().filter(|(_, name)| name != "secret").collect(),
            shape: number(names),
            last_number: count(names),
        };
        let all = vec![(10, approve(before)), (30, approve(after))];
        let approvals = Approvals { all, ..Approvals::default() };
        let columns = number(after).into_iter().map(|(number, name)| (number, (true, name)));
        let current = PresentTable {
            name: "t".to_owned(),
            columns: columns.collect(),
            last_number: count(after),
        };
        let logged = Vec::from_iter(logged.split(' '));
        let sent = approvals.select(&logged, (&logged, 20), exists.then_some(&current)).unwrap();
        Vec::from_iter(sent.into_iter().map(|(name, _)| name)).join(" ")
    }

    #[test]
    fn ordinary_migrations_cost_no_approved_value() {
        assert_eq!(select("id _ a", "id a new", "id _ a new", true), "id a new");
        assert_eq!(select("id a b", "id a b", "id _ b", true), "id a b");
        assert_eq!(select("id a b", "id b", "id _ b", true), "id b");
        assert_eq!(select("id a", "id a", "key a", true), "id a");
        assert_eq!(select("id a", "id a", "id a new", false), "id a");
        assert_eq!(select("id a b", "id b", "id a b", false), "id b");
        assert_eq!(select("id a b", "id a b new", "id _ b new", true), "id a b new");
        assert_eq!(select("id fax", "id email", "id _ email", true), "id email");
        assert_eq!(select("id fax", "id fax", "id _ email", true), "id fax");
        assert_eq!(select("id _", "id email", "id _ email", true), "id email");
        assert_eq!(select("id secret", "id email", "id _ email", true), "id email");
        assert_eq!(select("id a secret", "id a secret", "id _ _", true), "id a");
        assert_eq!(select("id a b", "id b", "id _ a", true), "id b");
        assert_eq!(select("old id", "old id", "_ key", true), "old id");
        assert_eq!(select("id a", "id a a_new", "id _ a", true), "id a");
        assert_eq!(select("id a", "id a", "id _ a", true), "id a");
    }

    #[test]
    fn a_column_that_only_had_an_approved_name_is_left_out() {
        assert_eq!(select("id", "id extra", "id _ extra", true), "id");
        assert_eq!(select("id a secret b", "id a b", "id _ _ b", true), "id b");
        assert_eq!(select("id a", "id a", "id _ _", true), "id");
        assert_eq!(select("id", "id x y", "id y x", true), "id");
        assert_eq!(select("id a", "id a secret", "id a", false), "id a");
        assert_eq!(select("id secret a", "id a other", "id _ a", true), "id");
        assert_eq!(select("id secret a", "id a secret", "id _ a", true), "id");
    }
}
