//! Decides, for the setting `strict`, which values of a change may leave the database.
//!
//! A person approves columns. A column is identified by its number, which no migration changes or
//! uses again. The log has no numbers, only the names that the columns had at the change.
//!
//! # The rule
//!
//! 1. A value belongs to the column that has had its name since before the change, and if there is
//!    no such column, it can belong to any column that fits its place in the row, except one that
//!    has had another name since before the change.
//! 2. The value is sent only if every column that it can belong to is approved, and one of them
//!    under that name. It is sent in clear text only if none of them is protected, and as a hash
//!    only if none of them is sent in clear text.
//! 3. The sink waits while it would send an unapproved column of that name, or while only a person
//!    can say whether the value may be sent; after that, a value that may not be sent is left out,
//!    and a snapshot follows if its column may still exist. One also follows if a value is hidden
//!    for its name, but can belong to a column that is sent.
//!
//! # Why it holds
//!
//! A value's true column is always among those of sentence 1: a table never has two columns of one
//! name, and `order.rs` rules out a column only by counting. So by sentence 2, no value of an
//! unapproved column is sent, and none of a hashed column in clear text. By sentence 3, a value
//! that is not sent is read again, after the wait or in the snapshot, unless its column is gone. A
//! snapshot leaves nothing out, because it reads the rows and the catalog together, so that every
//! name is certain. `model.rs` tests both claims.
//!
//! The rule needs the table's catalog as of the change or later, so the stream first waits until
//! the change's commit is visible. A dropped table has no catalog, so its last changes get a weaker
//! rule (`dropped.rs`).

mod dropped;
mod messages;
#[cfg(test)]
mod model;
mod order;
mod record;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::catalog::TableInfo;
use crate::config::TableConfig;
use crate::publication::member::is_sent;
use crate::rules::past::Column;
pub(crate) use messages::{VALUES_LEFT_OUT, describe, format_command, refuse};
use order::ColumnOrder;
use record::RelevantApprovals;
pub(crate) use record::{Approval, Approvals};

/// A change, as far as the log describes it.
pub(crate) struct Change<'a> {
    /// The names of the row's values, in the log's order.
    pub(crate) names: &'a [&'a str],
    /// Those of `names` that the table's `[[source.table]]` rule would send.
    pub(crate) wanted: &'a [&'a str],
    /// Those of `wanted` that it would send as hashes.
    pub(crate) hashed: &'a [&'a str],
    /// The LSN of the change's commit.
    pub(crate) commit: u64,
}

/// A table as the catalog has it now.
pub(crate) struct PresentTable {
    /// The columns by number.
    columns: BTreeMap<i16, PresentColumn>,
    /// The highest number that a column has or had.
    last_number: i16,
    /// The columns that are hidden or hashed now, and the dropped ones that ever were.
    protected: BTreeSet<i16>,
}

struct PresentColumn {
    name: String,
    is_published: bool,
    is_generated: bool,
    /// Whether the table's `[[source.table]]` rule would send the column.
    is_wanted: bool,
    /// Whether that rule has the column in `hash`.
    is_hashed: bool,
    /// Whether the column is known to have had this name since before the change.
    is_settled: bool,
}

impl PresentTable {
    /// `settled` has the columns that are known to have had their names since before the change.
    pub(crate) fn new(
        info: &TableInfo,
        rule: &TableConfig,
        settled: &BTreeSet<Column>,
        protected: BTreeSet<i16>,
    ) -> Self {
        let mut columns = BTreeMap::new();
        for column in &info.columns {
            let present = PresentColumn {
                name: column.name.clone(),
                is_published: column.is_published,
                is_generated: !column.generated.is_empty(),
                is_wanted: is_sent(info, rule, &column.name),
                is_hashed: rule.hash.contains(&column.name),
                is_settled: settled.contains(&(column.number, column.name.clone())),
            };
            columns.insert(column.number, present);
        }
        Self { columns, last_number: info.last_number, protected }
    }

    fn find_settled(&self, name: &str) -> Option<i16> {
        let found = self.columns.iter().find(|(_, column)| column.name == name);
        found.filter(|(_, column)| column.is_settled).map(|(number, _)| *number)
    }

    fn remove_settled(&self, mut numbers: Vec<i16>) -> Vec<i16> {
        numbers.retain(|number| self.columns.get(number).is_none_or(|column| !column.is_settled));
        numbers
    }

    /// Returns whether a value that belongs to one of the `possible` columns may still be in the
    /// table. If no column is possible, nothing is known of the value, so it may.
    fn can_still_have(&self, possible: &[i16]) -> bool {
        possible.is_empty() || possible.iter().any(|number| self.columns.contains_key(number))
    }

    /// Returns whether a snapshot would send more of one of the `possible` columns than the change
    /// does of the value with this name.
    fn can_send_more(&self, possible: &[i16], change: &Change<'_>, name: &str) -> bool {
        let is_hidden = !change.wanted.contains(&name);
        let is_shown = !is_hidden && !change.hashed.contains(&name);
        let sends_more = |number: &i16| match self.columns.get(number) {
            Some(column) if column.is_published && column.is_wanted => {
                if self.protected.contains(number) {
                    is_hidden && column.is_hashed
                } else {
                    !is_shown
                }
            }
            _ => false,
        };
        possible.iter().any(sends_more)
    }
}

/// What happens to a change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The sink waits until a person has approved or hidden these columns.
    Wait(BTreeSet<Column>),
    /// The values with these names are sent, and all others are left out.
    Send { names: Vec<String>, needs_snapshot: bool },
}

/// Applies the rule to a change. `present` is `None` if the table has been dropped.
pub(crate) fn decide(
    approvals: &Approvals,
    change: &Change<'_>,
    present: Option<&PresentTable>,
) -> Decision {
    let relevant = approvals.select_relevant(change.commit);
    let Some(present) = present else {
        let names = dropped::select_by_name(change, &relevant.since, &approvals.refused);
        return Decision::Send { names, needs_snapshot: false };
    };
    let waiting = list_waiting(approvals, change.wanted, present);
    if !waiting.is_empty() {
        return Decision::Wait(waiting);
    }
    let order = ColumnOrder::new(relevant.before, present);
    let mut names = Vec::new();
    let mut needs_snapshot = false;
    for (index, name) in change.names.iter().copied().enumerate() {
        // Sentence 1.
        let possible = match present.find_settled(name) {
            Some(number) => vec![number],
            None => present.remove_settled(order.list_fitting(index, change.names.len())),
        };
        let may_withhold = present.can_send_more(&possible, change, name);
        needs_snapshot |= may_withhold;
        if !change.wanted.contains(&name) {
            continue;
        }
        let may_expose = !change.hashed.contains(&name)
            && possible.iter().any(|number| present.protected.contains(number));
        if can_send(&relevant, &possible, name) && !may_expose && !may_withhold {
            names.push(name.to_owned());
            continue;
        }
        // The rest of sentence 3.
        let undecided = list_undecided(approvals, &possible, present);
        if !undecided.is_empty() {
            return Decision::Wait(undecided);
        }
        needs_snapshot |= present.can_still_have(&possible);
    }
    Decision::Send { names, needs_snapshot }
}

/// Sentence 2: returns whether a value may be sent that belongs to one of the `possible` columns.
fn can_send(approvals: &RelevantApprovals<'_>, possible: &[i16], name: &str) -> bool {
    possible.iter().all(|number| approvals.is_approved(*number))
        && possible.iter().any(|number| approvals.is_approved_as(*number, name))
}

/// The start of sentence 3: returns the table's present columns that have a `wanted` name, and that
/// the latest approval lacks under that name. A former key's name is wanted even if it now belongs
/// to a hidden column, for which no approval would ever come.
fn list_waiting(
    approvals: &Approvals,
    wanted: &[&str],
    present: &PresentTable,
) -> BTreeSet<Column> {
    let mut waiting = BTreeSet::new();
    for (number, column) in &present.columns {
        let name = column.name.as_str();
        let approved_name = approvals.latest().and_then(|last| last.find_approved_name(*number));
        let is_sent = column.is_published && column.is_wanted;
        if is_sent && wanted.contains(&name) && approved_name != Some(name) {
            waiting.insert((*number, column.name.clone()));
        }
    }
    waiting
}

/// Returns those of the `possible` columns that would be sent, and that no `init` has seen yet. An
/// approval of them can clear the value. If the sink left the value out meanwhile, and the value's
/// own column is dropped, no snapshot could bring it back.
fn list_undecided(
    approvals: &Approvals,
    possible: &[i16],
    present: &PresentTable,
) -> BTreeSet<Column> {
    let mut undecided = BTreeSet::new();
    for (number, column) in &present.columns {
        let is_seen = approvals.latest().is_some_and(|last| last.has_in_shape(*number));
        if column.is_published && column.is_wanted && !is_seen && possible.contains(number) {
            undecided.insert((*number, column.name.clone()));
        }
    }
    undecided
}
