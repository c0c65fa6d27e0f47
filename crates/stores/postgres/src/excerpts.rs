//! Takes statements out of the SQL files, because a released file may not be split or edited.
//!
//! Invariant: an excerpt is found by the text of a statement. It depends neither on a comment's
//! words nor on the kind of line end.

/// The first migration of the tables that all outboxes of a schema share.
pub(crate) const SHARED_TABLES: &str = include_str!("../migrations/0001_schema.sql");

/// Splits `sql` before the line that begins with `statement`. The comment lines directly above that
/// line stay with the statement.
fn split_before<'a>(sql: &'a str, statement: &str) -> (&'a str, &'a str) {
    let start = sql.find(&format!("\n{statement}")).expect("the file has this statement") + 1;
    let comments = sql[..start].split_inclusive('\n').rev().take_while(|l| l.starts_with("--"));
    sql.split_at(start - comments.map(str::len).sum::<usize>())
}

/// Returns an outbox's first migration without its last statement. That statement inserts the first
/// tick, and calls functions that a hosted server may withhold.
pub(crate) fn find_outbox_tables() -> &'static str {
    let migration = include_str!("../migrations/0001_outbox.sql");
    split_before(migration, "INSERT INTO {schema}.{outbox_tick}").0
}

/// Returns the statements that create an outbox's table of ticks and its index.
pub(crate) fn find_tick_table() -> &'static str {
    split_before(find_outbox_tables(), "CREATE TABLE {schema}.{outbox_tick} (").1
}

/// Returns the retention functions that need no segments, and so also serve an adopted table.
pub(crate) fn find_horizon_functions() -> &'static str {
    let routines = include_str!("../routines/retention.sql");
    split_before(routines, "CREATE OR REPLACE FUNCTION {schema}.{outbox_leaf}(").0
}

/// Returns the statements that create the inbox's table and its index.
pub(crate) fn find_inbox_table() -> &'static str {
    let (_, rest) = split_before(SHARED_TABLES, "CREATE TABLE {schema}.inbox (");
    let (table, index) = split_before(rest, "CREATE INDEX inbox_seen ");
    &rest[..=table.len() + index.find('\n').expect("the statement ends its line")]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_keeps_its_comment_with_either_line_end() {
        let parts = ["-- B, but in a comment.\nA;\n\n", "-- About\n-- B.\nB;\n"];
        for line_end in ["\n", "\r\n"] {
            let [before, after] = parts.map(|part| part.replace('\n', line_end));
            assert_eq!(split_before(&format!("{before}{after}"), "B"), (&*before, &*after));
        }
    }

    #[test]
    fn each_excerpt_ends_with_its_last_statement() {
        assert!(find_tick_table().trim_end().ends_with("{outbox_tick} (system, own);"));
        assert!(find_horizon_functions().trim_end().ends_with("$body$;"));
        assert!(find_inbox_table().trim_end().ends_with("inbox (consumer, seen_at);"));
    }
}
