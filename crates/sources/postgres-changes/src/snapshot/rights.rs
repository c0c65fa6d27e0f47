//! Advises on the rights that a snapshot needs on a table.
//!
//! Invariant: the advice never asks for a column that is neither sent nor filtered by.

use postrider_core::Notice;
use postrider_postgres_session::quote_identifier;

use crate::catalog::{ColumnInfo, TableInfo};
use crate::codes;
use crate::config::TableConfig;

/// Returns whether a condition has the column's name as a word, bare or in quotes.
fn is_named_in(condition: &str, column: &str) -> bool {
    let outside_texts = condition.split('\'').step_by(2);
    let mut words =
        outside_texts.flat_map(|part| part.split(|c| c != '_' && !char::is_alphanumeric(c)));
    condition.contains(&quote_identifier(column)) || words.any(|word| word.to_lowercase() == column)
}

/// Returns a notice if this role lacks a right for a snapshot of a table whose events have `key`.
pub(crate) fn advise(info: &TableInfo, rule: &TableConfig, key: &[String]) -> Option<Notice> {
    let is_needed = |column: &&ColumnInfo| {
        let name = &column.name;
        let is_sent = key.contains(name) || rule.has_column(name);
        let is_sent = is_sent && (column.is_published || column.generated.is_empty());
        is_sent || rule.filter.as_ref().is_some_and(|filter| is_named_in(filter, name))
    };
    let needed = Vec::from_iter(info.columns.iter().filter(is_needed));
    if info.can_read && needed.iter().all(|column| column.can_read) {
        return None;
    }
    let grant = if needed.len() == info.columns.len() {
        "the table".to_owned()
    } else {
        let names = needed.iter().map(|column| quote_identifier(&column.name));
        format!("the columns ({})", names.collect::<Vec<_>>().join(", "))
    };
    Some(
        codes::SNAPSHOT_RIGHTS
            .notice(format!(
                "this role can't read all rows of table {:?}, so a snapshot would fail",
                info.name()
            ))
            .with_remedy(format!(
                "grant it USAGE on the schema and SELECT on {grant}, and BYPASSRLS if the table \
                 has row security"
            )),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_column_is_named_as_a_word_or_in_quotes_and_not_in_a_text() {
        let condition = "AGE > 1 AND \"Last name\" <> 'secret' AND page_count = 0";
        let named = ["age", "Last name", "secret", "page"].map(|one| is_named_in(condition, one));
        assert_eq!(named, [true, true, false, false]);
    }
}
