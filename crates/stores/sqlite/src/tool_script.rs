//! The migrations as a script for the application's own migration tool.
//!
//! Invariant: it neither begins nor ends a transaction, and a tool can split it without a parser.

use postrider_adapter::Migration;
use postrider_core::Result;

use crate::migrate::{MIGRATIONS, VERSION, VERSIONS_TABLE, adapt};
use crate::seed::format_trigger_sql;

/// Most drivers take one statement at a time. This is Drizzle's separator, and a comment.
const SEPARATOR: &str = "--> statement-breakpoint\n";

/// Returns the script that `init --sql` prints.
pub(crate) fn format_tool_script(migration: Migration<'_>) -> Result<String> {
    let mut script = migration.format_heading("SQLite", VERSION)?;
    let mut sql = VERSIONS_TABLE.to_owned();
    for (version, step) in (1..).zip(MIGRATIONS).skip(migration.from.into()) {
        let step = adapt(step);
        sql += &format!(
            "{step}INSERT INTO main.postrider_migration VALUES ({version}, \
             CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER));\n"
        );
    }
    sql += &format_trigger_sql();
    for line in sql.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("--")) {
        // The statements within a trigger are indented.
        let is_start =
            ["ALTER ", "CREATE ", "DROP ", "INSERT "].iter().any(|verb| line.starts_with(verb));
        if is_start && script.trim_end().ends_with(';') {
            script += SEPARATOR;
        }
        script += line;
    }
    Ok(script)
}

/// Returns the script that `init --sql --inbox` prints.
pub(crate) fn format_inbox_script() -> Result<String> {
    let whole = format_tool_script(Migration { from: 0, statements: &[] })?;
    let statements = whole.split(SEPARATOR).filter(|one| one.contains("EXISTS postrider_inbox"));
    let heading = "-- Postrider's inbox on SQLite. A later `postrider init` keeps its rows.\n";
    Ok(heading.to_owned() + &Vec::from_iter(statements).join(SEPARATOR))
}
