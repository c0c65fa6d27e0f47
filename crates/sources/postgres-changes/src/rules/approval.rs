//! Decides which values of a change may leave the database, if the source protects anything.
//!
//! A person approves columns. A column is identified by its number, which no migration changes or
//! uses again. The log has no numbers, only the names that the columns had at the change.
//!
//! # The rule
//!
//! 1. A value belongs to the column that has had its name since before the change, and if there is
//!    no such column, it can belong to any column that fits its place in the row, except one that
//!    has had another name since before the change.
//! 2. The value is sent only if every column that it can belong to has been approved since before
//!    the change, with the attributes that the value's type has. It is sent in clear text only if
//!    none of them is protected, and as a hash only if none of them is sent in clear text.
//! 3. Any other value is left out. A snapshot follows if the value can belong to an approved column
//!    that still exists, and of which a snapshot would send more. One also follows each approval.
//!
//! # Why it holds
//!
//! A value's true column is always among those of sentence 1: a table never has two columns of one
//! name, and `order.rs` rules out a column only by counting. So by sentence 2, no value of an
//! unapproved column is sent, and none of a hashed column in clear text. By sentence 3, a value
//! that is not sent is read again once its column is approved, unless that column is gone. A
//! snapshot leaves no approved value out, because it reads the rows and the catalog together, so
//! that every name is certain. `model.rs` tests both claims.
//!
//! The rule needs the table's catalog as of the change or later, so the stream first waits until
//! the change's commit is visible. A dropped table has no catalog, so its last changes get a weaker
//! rule (`dropped.rs`).

mod dropped;
mod filter;
mod messages;
#[cfg(test)]
mod model;
pub(crate) mod opening;
mod order;
mod record;
#[cfg(test)]
mod tests;
mod withdrawal;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::catalog::TableInfo;
use crate::config::TableConfig;
use crate::publication::member::is_sent;
use crate::rules::past::Column;
pub(crate) use dropped::{DroppedTable, decide_dropped};
pub(crate) use messages::{
    VALUES_LEFT_OUT, describe, describe_waiting, describe_withheld, format_command,
};
use order::ColumnOrder;
pub(crate) use record::{Approval, Approvals};
pub(crate) use withdrawal::withdraw_approvals;

/// The log does not announce an approval. So a sink leaves a column out for at most this long
/// before it reads the approvals again, and `init` waits this long after it has stored them. Every
/// transaction that commits after `init` has returned is thus sent with the new columns. A table
/// whose key awaited the approval is the exception: its rows arrive in a snapshot.
pub(crate) const REFUSAL_TTL: Duration = Duration::from_millis(500);

/// A change, as far as the log describes it.
pub(crate) struct Change<'a> {
    /// The names of the row's values, in the log's order.
    pub(crate) names: &'a [&'a str],
    /// For each of `names`, the hash of the composite attributes that the value's type has now.
    pub(crate) attributes: &'a [String],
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
    attributes: String,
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
                attributes: column.attributes.clone(),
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

    /// Returns the columns that the rule would send, and that are not approved.
    pub(crate) fn list_unapproved(&self, approvals: &Approvals) -> BTreeSet<Column> {
        let numbers = approvals.list_numbers();
        let all = self.columns.iter().filter(|(at, it)| it.is_wanted && !numbers.contains(at));
        all.map(|(number, column)| (*number, column.name.clone())).collect()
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
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Decision {
    /// The values with these names are sent, and all others are left out.
    pub(crate) names: Vec<String>,
    pub(crate) needs_snapshot: bool,
}

/// Applies the rule to a change of a table that still exists.
pub(crate) fn decide(
    approvals: &Approvals,
    change: &Change<'_>,
    present: &PresentTable,
) -> Decision {
    let relevant = approvals.select_relevant(change.commit);
    let order = ColumnOrder::new(relevant.before, present);
    let mut names = Vec::new();
    let mut needs_snapshot = false;
    for (index, name) in change.names.iter().copied().enumerate() {
        // Sentence 1.
        let possible = match present.find_settled(name) {
            Some(number) => vec![number],
            None => present.remove_settled(order.list_fitting(index, change.names.len())),
        };
        let mut approved = possible.clone();
        approved.retain(|number| {
            let column = present.columns.get(number);
            let fits = |it: &Approval| column.is_none_or(|own| it.fits(*number, &own.attributes));
            relevant.find(*number).is_some_and(fits)
        });
        let may_withhold = present.can_send_more(&approved, change, name);
        needs_snapshot |= may_withhold;
        if !change.wanted.contains(&name) {
            continue;
        }
        // Sentence 2.
        let may_expose = !change.hashed.contains(&name)
            && possible.iter().any(|number| present.protected.contains(number));
        let is_allowed = approved == possible
            && possible.iter().all(|number| relevant.allows(*number, &change.attributes[index]));
        if !possible.is_empty() && is_allowed && !may_expose && !may_withhold {
            names.push(name.to_owned());
            continue;
        }
        // Sentence 3. If no column is possible, nothing is known of the value.
        let is_sent = |number| present.columns.get(number).is_some_and(|it| it.is_wanted);
        needs_snapshot |= possible.is_empty() || approved.iter().any(is_sent);
    }
    Decision { names, needs_snapshot }
}
