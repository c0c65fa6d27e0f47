//! Words what a person is told about columns that wait for approval.

use postrider_core::Error;

use crate::codes;

/// Why a consumer's copy is outdated after a value could not be traced to an approved column.
pub(crate) const VALUES_LEFT_OUT: &str = "strict mode has left values out of its changes";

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

/// Returns the error with which a sink waits for the approval of these columns.
pub(crate) fn refuse(table: &str, columns: &[String]) -> Error {
    Error::permanent(format!(
        "strict mode has no approval for {}; the sink waits, and nothing is lost",
        describe(table, columns)
    ))
    .with_remedy(format!(
        "hide what is private, apply that to a running relay with postrider reload, then run {}",
        format_command(table)
    ))
    .with_code(codes::TABLES_UNAPPROVED)
}
