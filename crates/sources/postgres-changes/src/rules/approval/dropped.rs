//! Selects the approved values in the last changes of a table that has been dropped.
//!
//! The catalog no longer shows which migrations the table had after its last approval, and no
//! snapshot can replace a value that is left out. Withholding every uncertain value would lose all
//! of these changes. So here, and only here, a name is trusted to mean what it meant at an
//! approval.
//!
//! Invariant: a value is sent only under a name that was approved. It is never sent under the name
//! of an unapproved column that a sink has left out, nor where the row itself shows that another
//! column may have taken the name. The key's names are always trusted.

use super::{Approval, Approvals, Change, Decision};
use crate::rules::past::Column;

/// What is still known of a dropped table.
#[derive(Default)]
pub(crate) struct DroppedTable<'a> {
    /// The key of the change.
    pub(crate) key: &'a [String],
    /// The table's columns at the sink's last poll of the catalog.
    pub(crate) seen: &'a [Column],
}

/// Selects the wanted names that are approved.
pub(crate) fn decide_dropped(
    approvals: &Approvals,
    change: &Change<'_>,
    table: &DroppedTable<'_>,
) -> Decision {
    let relevant = approvals.select_relevant(change.commit);
    let begins_row = |approval: &&&Approval| {
        change.names.starts_with(&Vec::from_iter(approval.shape.iter().map(|it| it.1.as_str())))
    };
    let mut names = Vec::new();
    if let Some(approval) = relevant.since.iter().find(begins_row).or(relevant.since.first()) {
        for (index, name) in change.names.iter().copied().enumerate() {
            let Some(column) = approval.columns.iter().find(|it| it.1 == name) else { continue };
            let is_refused = |it: &Column| it.1 == name && relevant.find(it.0).is_none();
            let is_key = table.key.contains(&column.1);
            if change.wanted.contains(&name)
                && (change.hashed.contains(&name) || !approvals.list_hashed().contains(&column.0))
                && relevant.allows(column.0, &change.attributes[index])
                && !approvals.refused.iter().any(is_refused)
                && (is_key || !may_be_taken(approval, column, (change, index), table.seen))
            {
                names.push(name.to_owned());
            }
        }
    }
    Decision { names, needs_snapshot: false }
}

/// Returns whether the row suggests that the value at `index` does not belong to the approved
/// `column` of its name: the names are in another order, or a private column that the row lacks
/// would fit that place.
fn may_be_taken(
    approval: &Approval,
    column: &Column,
    (change, index): (&Change<'_>, usize),
    seen: &[Column],
) -> bool {
    let find = |name: &&str| approval.shape.iter().find(|it| it.1 == *name);
    let earlier = || change.names[..index].iter().filter_map(find);
    let later = || change.names[index + 1..].iter().filter_map(find);
    let is_shown = !change.hashed.contains(&change.names[index]);
    let is_private = |it: &&Column| {
        !approval.columns.contains(it) || is_shown && approval.hashed.contains(&it.1)
    };
    let may_have_name = |(number, name): &Column| {
        let was_dropped_first = seen.contains(column) && seen.iter().all(|it| it.0 != *number);
        !change.names.contains(&name.as_str())
            && !was_dropped_first
            && earlier().all(|it| it.0 < *number)
            && later().all(|it| it.0 > *number)
    };
    earlier().any(|it| it.0 > column.0)
        || later().filter(is_private).any(|it| it.0 < column.0)
        || approval.shape.iter().filter(is_private).any(may_have_name)
}
