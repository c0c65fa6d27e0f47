//! Writes the advice to give a table a full replica identity.
//!
//! Invariant: the statement is printed only where the table's updates work after it has run.

use crate::catalog::TableInfo;

/// Returns what to do so that the table logs whole old rows.
pub(crate) fn advise_full_identity(info: &TableInfo) -> String {
    find_full_prerequisite(info)
        .unwrap_or_else(|| format!("run ALTER TABLE {} REPLICA IDENTITY FULL", info.quote_name()))
}

/// Returns what has to be done before the table can get a full replica identity, if anything.
pub(crate) fn find_full_prerequisite(info: &TableInfo) -> Option<String> {
    Some(if let Some(column) = info.columns.iter().find(|column| column.generated == "v") {
        format!(
            "replace the virtual generated column {:?} by a stored one, because with it a full \
             replica identity makes updates fail",
            column.name
        )
    } else if let Some(publication) = &info.partial_publication {
        format!(
            "first have publication {publication:?} publish all of the table's columns, because \
             until then a full replica identity makes updates fail (for Postrider's own, run \
             postrider init with the table's former entry)"
        )
    } else {
        return None;
    })
}
