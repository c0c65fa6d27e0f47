//! Selects the approved values in the last changes of a table that has been dropped.
//!
//! The catalog no longer shows which migrations the table had after its last approval, and no
//! snapshot can replace a value that is left out. Withholding every uncertain value would lose all
//! of these changes. So here, and only here, a name is trusted to mean what it meant at an
//! approval.
//!
//! Invariant: a value is sent only under a name that was approved, and never under the name of an
//! unapproved column that a sink has left out.

use std::collections::BTreeSet;

use super::{Approval, Change};
use crate::rules::past::Column;

/// Returns the wanted names that are approved. `since` has the last approval before the change, and
/// all later ones. `refused` has the columns that a sink has left out.
pub(super) fn select_by_name(
    change: &Change<'_>,
    since: &[&Approval],
    refused: &BTreeSet<Column>,
) -> Vec<String> {
    let Some(approval) = since.iter().find(|approval| can_judge(approval, change.names)) else {
        return Vec::new();
    };
    let mut suspect_names = BTreeSet::new();
    for (number, name) in refused {
        if !since.iter().any(|approval| approval.list_numbers().contains(number)) {
            suspect_names.insert(name);
        }
    }
    let approved = approval.columns.iter().map(|(_, name)| name);
    let wanted = approved.filter(|name| change.wanted.contains(&name.as_str()));
    wanted.filter(|name| !suspect_names.contains(name)).cloned().collect()
}

/// Returns whether the approval's names can be trusted for a row with these `names`. If the row
/// lacks one of the approval's columns, a private column may have taken that place and name. So the
/// row must begin with all of them, unless the table had no private column.
fn can_judge(approval: &Approval, names: &[&str]) -> bool {
    let shape: Vec<&str> = approval.shape.iter().map(|(_, name)| name.as_str()).collect();
    names.starts_with(&shape) || approval.shape.iter().all(|one| approval.columns.contains(one))
}
