//! Keeps a column in `hide` or `hash` protected after it is renamed.
//!
//! The rule names a column, but a migration can rename it before anyone corrects the rule. The
//! column's number in the catalog reveals the new name.
//!
//! Invariant: a column whose number has had a protected name is hidden, unless the rule's `columns`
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
    let is_suspect = |name: &&String| {
        known_names.contains(name) && !rule.is_protected(name) && !rule.columns.contains(name)
    };
    relation.columns.iter().map(|column| &column.name).filter(is_suspect).cloned().collect()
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

fn find_name(present: &[ColumnInfo], number: i16) -> Option<&String> {
    present.iter().find(|column| column.number == number).map(|column| &column.name)
}

pub(super) fn has_column(relation: &Relation, name: &str) -> bool {
    relation.columns.iter().any(|column| column.name == name)
}
