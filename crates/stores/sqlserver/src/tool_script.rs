//! Builds the scripts that an application runs with its own migration tool.
//!
//! Invariant: the scripts' transactions nest inside the tool's transaction, so they never commit
//! the tool's work. No transaction spans batches, which MARS would refuse. No variable is declared
//! outside dynamic SQL, because EF Core's scripts join the batches.

use postrider_adapter::Migration;
use postrider_core::Result;

use crate::config::SqlServerConfig;
use crate::migrate::{SCHEMA_VERSION, format_first_partitions, select_scripts, split_batches};
use crate::names::SchemaName;

const SAVE_OPTIONS: &str = "exec (N'declare @options int = @@options;
    exec sp_set_session_context N''postrider.options'', @options;');
go
";

const RESTORE_OPTIONS: &str = "if convert(int, session_context(N'postrider.options')) & 32 = 0
    set ansi_nulls off;
if convert(int, session_context(N'postrider.options')) & 16384 = 0
    set xact_abort off;
exec sp_set_session_context N'postrider.options', null;
go
";

/// Repeats the setting of `sql/prepare_babelfish.sql`, which ends with the dynamic SQL around it.
const ALLOW_ROWVERSION: &str = "if serverproperty(N'BabelfishVersion') is not null
    exec sp_babelfish_configure 'babelfishpg_tsql.escape_hatch_rowversion', 'ignore';
go
";

/// The session options that a script cannot restore: `rowcount` cannot be read, and the parser
/// applies `set quoted_identifier` even inside an `if`. So they are set only in dynamic SQL, where
/// they end with the call.
const SCOPED_OPTIONS: [&str; 2] = ["set quoted_identifier on;", "set rowcount 0;"];

/// The script lines that must run directly in the session, not in dynamic SQL: batch separators,
/// transaction control, and the options that the script restores afterwards.
const SESSION_LINES: [&str; 5] =
    ["go", "set ansi_nulls on;", "set xact_abort on;", "begin transaction;", "commit transaction;"];

/// Wraps all statements except [`SESSION_LINES`] in dynamic SQL that runs under [`SCOPED_OPTIONS`].
/// The dynamic SQL has two levels, because `create procedure` must be the first statement of its
/// batch.
fn scope_options(script: &str) -> String {
    let options = SCOPED_OPTIONS.join(" ");
    let lines = Vec::from_iter(script.lines().filter(|line| !SCOPED_OPTIONS.contains(line)));
    let is_plain =
        |line: &&str| line.is_empty() || line.starts_with("--") || SESSION_LINES.contains(line);
    let mut scoped = String::new();
    let mut is_in_transaction = false;
    for run in lines.chunk_by(|a, b| !SESSION_LINES.contains(a) && !SESSION_LINES.contains(b)) {
        match run {
            ["begin transaction;"] => is_in_transaction = true,
            ["commit transaction;"] => is_in_transaction = false,
            ["go"] if is_in_transaction => continue,
            _ => {}
        }
        let mut text = run.join("\n");
        if !run.iter().all(is_plain) {
            text = format!(
                "exec sp_executesql N'{options} exec (@sql);', N'@sql nvarchar(max)', N'{}\n';",
                text.replace('\'', "''")
            );
        }
        scoped.extend([&text, "\n"]);
    }
    scoped
}

/// Returns the script that `init --sql` prints.
pub(crate) fn format_tool_script(
    config: &SqlServerConfig,
    migration: Migration<'_>,
) -> Result<String> {
    let heading = migration.format_heading("SQL Server", SCHEMA_VERSION)?;
    let scripts = select_scripts(migration.from.into());
    let scripts = scope_options(&SchemaName::new(&config.schema).fill(&scripts));
    let partitions = format_first_partitions(config);
    Ok(format!("{heading}{ALLOW_ROWVERSION}{SAVE_OPTIONS}{scripts}{RESTORE_OPTIONS}{partitions}"))
}

/// Returns the script that `init --sql --inbox` prints.
pub(crate) fn format_inbox_script(config: &SqlServerConfig) -> String {
    let heading = "-- Postrider's inbox on SQL Server. A later `postrider init` keeps its rows.\n";
    let inbox = include_str!("inbox_alone.sql");
    let scripts = format!("{inbox}{}\n\ncommit transaction;\ngo", select_cursor_batches());
    let scripts = scope_options(&SchemaName::new(&config.schema).fill(&scripts));
    format!("{heading}{SAVE_OPTIONS}{scripts}{RESTORE_OPTIONS}")
}

/// Returns the migration's batches that create the inbox's cursor table and its two procedures.
/// They begin a transaction and leave it open.
fn select_cursor_batches() -> String {
    split_batches(include_str!("../migrations/0004_checks.sql"))
        .filter(|batch| batch.contains("inbox_cursor]") && !batch.contains("[reset_for_tests]"))
        .flat_map(|batch| [batch, "go\n"])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strip_texts(script: &str) -> String {
        let code = Vec::from_iter(script.lines().filter(|line| !line.starts_with("--"))).join("\n");
        code.split('\'').step_by(2).collect()
    }

    #[test]
    fn batches_declare_nothing_and_end_their_own_transactions() {
        let config = SqlServerConfig::new("");
        let whole =
            format_tool_script(&config, Migration { from: 0, statements: &[] }).expect("a script");
        for script in [whole, format_inbox_script(&config)] {
            let outside = strip_texts(&script);
            assert!(!outside.contains('@') && outside.contains("begin transaction;"), "{outside}");
            for batch in split_batches(&outside) {
                let count = |text| batch.matches(text).count();
                assert_eq!(count("begin transaction;"), count("commit transaction;"), "{batch}");
            }
        }
    }

    #[test]
    fn only_transactions_and_options_that_are_restored_reach_the_session() {
        let script = select_scripts(0);
        let outside = strip_texts(&scope_options(&script));
        for line in outside.lines().filter(|line| !line.is_empty()) {
            assert!(
                line == "exec sp_executesql N, N, N;" || SESSION_LINES.contains(&line),
                "{line}"
            );
        }
        for line in SESSION_LINES.into_iter().filter(|line| *line != "go") {
            let count = |text: &str| text.lines().filter(|one| *one == line).count();
            assert_eq!(count(&outside), count(&script), "{line}");
        }
    }

    #[test]
    fn the_inbox_script_has_the_cursor_and_nothing_of_the_outbox() {
        let script = format_inbox_script(&SqlServerConfig::new("").schema("s"));
        for name in ["[inbox_cursor]", "[read_inbox_cursor]", "[save_inbox_cursor]"] {
            assert!(script.contains(&format!("[s].{name}")), "{name}");
        }
        assert!(!script.contains("[s].[outbox]") && !script.contains("[s].[relay]"));
        let count = |wanted: &str| script.lines().filter(|line| *line == wanted).count();
        assert_eq!(count("begin transaction;"), count("commit transaction;"));
    }
}
