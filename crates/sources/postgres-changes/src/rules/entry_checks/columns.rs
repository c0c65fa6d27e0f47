//! Checks the column names in a `[[source.table]]` rule's `columns`, `hide` and `hash`.
//!
//! Invariant: a new name that looks like a misspelling of a column is refused, because that column
//! would stay unprotected.

use postrider_core::{Error, Notice, Result};
use postrider_settings::nearest;

use super::{MIN_MISSPELT_BYTES, TableColumns, describe_idle};
use crate::codes;
use crate::config::TableConfig;
use crate::rules::privacy::fold;

fn refuse(entry: &TableConfig, problem: &str) -> Error {
    Error::permanent(format!("[[source.table]] {:?} can never apply: {problem}", entry.name))
        .with_code(codes::TABLES_PRIVACY)
}

/// Refuses a `[[source.table]]` rule whose `hash` contradicts its `hide` or `columns`.
pub(super) fn check_lists(entry: &TableConfig, tables: &[&TableColumns]) -> Result<()> {
    for name in &entry.hash {
        let is_listed = entry.columns.is_empty() || entry.columns.contains(name);
        let is_key =
            entry.key.contains(name) || tables.iter().any(|table| table.key.contains(name));
        let (problem, remedy) = if entry.hide.contains(name) {
            ("is in both `hide` and `hash`", "remove it from one of them")
        } else if !is_listed && !is_key && !tables.is_empty() {
            (
                "is in `hash` but not in `columns`, so it is not sent",
                "add it to `columns`, or remove it from `hash`",
            )
        } else {
            continue;
        };
        return Err(refuse(entry, &format!("column {name:?} {problem}")).with_remedy(remedy));
    }
    Ok(())
}

/// Refuses a column name that is probably wrong, unless it `is_known` from earlier. A
/// `[[source.table]]` rule with a pattern may name columns that only future tables will have. Such
/// a name gets only a warning, if the rule names any existing column.
pub(super) fn check_columns(
    entry: &TableConfig,
    tables: &[&TableColumns],
    is_known: &dyn Fn(&String) -> bool,
) -> Result<Vec<Notice>> {
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let exists = |name: &String| tables.iter().any(|table| table.columns.contains(name));
    let can_be_future =
        entry.is_pattern() && entry.list_named().any(|(_, name)| exists(name) || is_known(name));
    let mut warnings = Vec::new();
    for (list, name) in entry.list_named() {
        let mut others = list_unnamed_columns(entry, tables, name);
        let remedy = if exists(name) {
            // Another table may spell the column in another case. That exposes nothing if the list
            // is `columns`.
            let near = others.find(|column| list != "columns" && fold(column) == fold(name));
            near.map(|near| format!("add its spelling {near:?}"))
        } else if let Some(near) = find_near(name, others) {
            Some(format!("write {near:?} if you mean that column"))
        } else {
            (!can_be_future).then(|| "correct or remove that name".to_owned())
        };
        if let Some(remedy) = remedy
            && !is_known(name)
        {
            let subject = if entry.is_pattern() { "a table that it matches" } else { "the table" };
            let problem = format!("{subject} has no column {name:?}");
            return Err(refuse(entry, &problem).with_remedy(format!("in `{list}`, {remedy}")));
        }
        if entry.is_pattern() && !exists(name) {
            let reason = format!("none of its tables has the column {name:?} of `{list}`");
            warnings.push(describe_idle(entry, &reason));
        }
    }
    Ok(warnings)
}

/// Returns the columns that `name` may have been meant for: those that the rule does not name, in
/// the tables that lack `name`.
fn list_unnamed_columns<'a>(
    entry: &TableConfig,
    tables: &[&'a TableColumns],
    name: &String,
) -> impl Iterator<Item = &'a String> {
    let lacking = tables.iter().filter(move |table| !table.columns.contains(name));
    let columns = lacking.flat_map(|table| &table.columns);
    columns.filter(move |column| entry.list_named().all(|(_, named)| named != *column))
}

/// Finds a column whose name differs from `name` by case, by a typo, or by an added word.
fn find_near<'a>(name: &str, columns: impl Iterator<Item = &'a String>) -> Option<&'a String> {
    let name = fold(name);
    let columns: Vec<_> = columns.map(|column| (fold(column), column)).collect();
    let folded = columns.iter().map(|(folded, _)| folded.as_str());
    let similar = if name.len() >= MIN_MISSPELT_BYTES { nearest(&name, folded) } else { None };
    let has_word = |folded: &str| format!("_{folded}_").contains(&format!("_{name}_"));
    let found = columns.iter().find(|(folded, _)| Some(folded.as_str()) == similar);
    found.or_else(|| columns.iter().find(|(folded, _)| has_word(folded))).map(|(_, column)| *column)
}
