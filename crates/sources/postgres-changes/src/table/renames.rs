//! Keeps a column in `hide` or `hash` protected after it is renamed.
//!
//! The rule names a column, but a migration can rename it before anyone corrects the rule. Two
//! kinds of evidence reveal the new name: the column's number in the catalog, and the difference
//! between the log's description of the table and the schema that was last sent.
//!
//! Invariant: a column that either kind of evidence suspects is hidden, unless the rule's `columns`
//! names it.

use std::collections::BTreeSet;

use postrider_postgres_replication::pgoutput::Relation;

use crate::catalog::ColumnInfo;
use crate::config::TableConfig;
use crate::rules::past::Column;
use crate::session::state::TableSchema;

/// Returns the number of each column that has or has had a protected name, with that name. For a
/// column whose present name is protected, it keeps the former names too.
pub(super) fn list_protected_numbers(
    rule: &TableConfig,
    present: &[ColumnInfo],
    previous: Option<&TableSchema>,
) -> BTreeSet<Column> {
    let mut numbers = previous.map(|previous| previous.numbers.clone()).unwrap_or_default();
    numbers.extend(present.iter().map(|column| (column.number, column.name.clone())));
    numbers.retain(|(number, name)| {
        rule.is_protected(name)
            || find_name(present, *number).is_some_and(|now| rule.is_protected(now))
    });
    numbers
}

/// Returns the columns of `relation` that may be a protected column under another name. `present`
/// is `None` if the table is gone, and `numbers` is the result of [`list_protected_numbers`].
pub(super) fn list_maybe_renamed(
    relation: &Relation,
    present: Option<&[ColumnInfo]>,
    rule: &TableConfig,
    previous: Option<&TableSchema>,
    numbers: &BTreeSet<Column>,
) -> Vec<String> {
    let mut known_names = list_names_by_number(relation, present.unwrap_or_default(), numbers);
    if let (None, Some(previous)) = (present, previous) {
        // Without a catalog, nothing can clear a column that was suspected before.
        known_names.extend(&previous.maybe_renamed);
    }
    let mut suspects = Vec::new();
    for name in relation.columns.iter().map(|column| &column.name) {
        let is_known = known_names.contains(&name) && !rule.is_protected(name);
        let is_guessed = previous.is_some_and(|old| can_be_successor(name, relation, rule, old));
        if (is_known || is_guessed) && !rule.columns.contains(name) {
            suspects.push(name.clone());
        }
    }
    suspects
}

/// Returns the columns that `rule` asks for, and that `sent` hides on a guess alone.
pub(crate) fn list_guessed<'a>(
    present: &'a [ColumnInfo],
    rule: &TableConfig,
    sent: &TableSchema,
) -> Vec<&'a String> {
    // A rule with `columns` has decided about every column.
    if !rule.columns.is_empty() {
        return Vec::new();
    }
    let numbers = list_protected_numbers(rule, present, Some(sent));
    let is_known = |column: &ColumnInfo| numbers.iter().any(|(number, _)| *number == column.number);
    let guessed =
        present.iter().filter(|one| sent.maybe_renamed.contains(&one.name) && !is_known(one));
    guessed.map(|column| &column.name).collect()
}

/// Returns the names that the columns in `numbers` may have in `relation`.
fn list_names_by_number<'a>(
    relation: &Relation,
    present: &'a [ColumnInfo],
    numbers: &'a BTreeSet<Column>,
) -> Vec<&'a String> {
    let mut names = Vec::new();
    for (number, former_name) in numbers {
        let present_name = find_name(present, *number);
        names.extend(present_name);
        // Older changes may have a column's former name, while the rule already has its new name.
        if !present_name.is_some_and(|name| has_column(relation, name)) {
            names.push(former_name);
        }
    }
    names
}

/// Returns whether a column may have replaced a protected one, judging by names alone. The log does
/// not distinguish a rename from a dropped and an added column. So a column that appears as a
/// protected one disappears is a suspect, and stays one while the rule names a missing column.
fn can_be_successor(
    name: &String,
    relation: &Relation,
    rule: &TableConfig,
    previous: &TableSchema,
) -> bool {
    let is_missing = |name: &String| !has_column(relation, name);
    if !rule.hide.iter().chain(&rule.hash).any(is_missing) {
        return false;
    }
    let is_new =
        !previous.protected.contains(name) && !previous.columns.iter().any(|(old, ..)| old == name);
    previous.maybe_renamed.contains(name) || (is_new && previous.protected.iter().any(is_missing))
}

fn find_name(present: &[ColumnInfo], number: i16) -> Option<&String> {
    present.iter().find(|column| column.number == number).map(|column| &column.name)
}

pub(super) fn has_column(relation: &Relation, name: &str) -> bool {
    relation.columns.iter().any(|column| column.name == name)
}
