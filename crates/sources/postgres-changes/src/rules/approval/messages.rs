//! Words what a person is told about columns that wait for approval.

use postrider_core::Notice;

use crate::codes;

/// Why a consumer's copy is outdated after a value could not be traced to an approved column.
pub(crate) const VALUES_LEFT_OUT: &str = "values were left out for lack of an approval";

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

/// Says that these columns of a table are not sent. It continues a sentence about the table.
pub(crate) fn describe_waiting(table: &str, columns: &[String]) -> Notice {
    let problem = format!("nobody has approved the columns {columns:?}, so they are not sent");
    codes::TABLES_UNAPPROVED.notice(problem).with_remedy(format!(
        "add each private one to `hide`, send the others with {}, and after an edit also run \
         postrider reload",
        format_command(table)
    ))
}

/// Says that a hashed column is not sent under its new name. It continues a sentence about the
/// table.
pub(crate) fn describe_renamed(former: &str, name: &str) -> Notice {
    let problem = format!("the hashed column {former:?} is now {name:?}, so it is not sent");
    let remedy = "add its new name to `hash`, and run postrider init and postrider reload";
    codes::TABLES_UNAPPROVED.notice(problem).with_remedy(remedy)
}
