//! Words what a person is told about columns that wait for approval.

use postrider_core::Notice;

use super::Approvals;
use crate::catalog::TableInfo;
use crate::codes;
use crate::config::TableConfig;
use crate::rules::past::Column;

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

/// Says that a column which a person has approved is not sent, because it has had a `former` name
/// in `hide` or `hash`. It continues a sentence about the table.
pub(crate) fn describe_withheld(
    info: &TableInfo,
    rule: &TableConfig,
    approvals: &Approvals,
    (number, former): &Column,
) -> Option<Notice> {
    let name = &info.columns.iter().find(|it| it.number == *number)?.name;
    let was_approved =
        || approvals.all.iter().any(|(_, one)| one.columns.contains(&(*number, name.clone())));
    let (problem, remedy) = if rule.is_protected(name) || info.is_key(name) {
        return None;
    } else if rule.hash.contains(former) {
        (
            format!("the hashed column {former:?} is now {name:?}, so it is not sent"),
            "add its new name to `hash`, and run postrider init and postrider reload",
        )
    } else if rule.hide.contains(former) && rule.columns.is_empty() && was_approved() {
        (
            format!("column {name:?} has had the hidden name {former:?}, so it is not sent"),
            "add it to `hide`, or list it in `columns` with all others that may be sent, and run \
             postrider init and postrider reload",
        )
    } else {
        return None;
    };
    Some(codes::TABLES_UNAPPROVED.notice(problem).with_remedy(remedy))
}
