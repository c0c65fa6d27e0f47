//! Builds the scripts that an application runs with its own migration tool.
//!
//! Invariant: the scripts' transactions nest inside the tool's transaction, so they never commit
//! the tool's work. No transaction spans batches, which MARS would refuse. No variable is declared
//! outside dynamic SQL, because EF Core's scripts join the batches.

use postrider_adapter::Migration;
use postrider_core::Result;

use crate::config::SqlServerConfig;
use crate::migrate::{SCHEMA_VERSION, format_first_partitions, split_batches};
use crate::names::SchemaName;
use crate::scripts::{INBOX_SCRIPTS, Job, Script, UNKNOWN_VERSION, select_scripts};

/// Saves the session's options, and sets the two that [`RESTORE_OPTIONS`] can set back.
const SET_OPTIONS: &str = "exec (N'declare @options int = @@options;
    exec sp_set_session_context N''postrider.options'', @options;');
go
set ansi_nulls on;
set xact_abort on;
go
";

const RESTORE_OPTIONS: &str = "if convert(int, session_context(N'postrider.options')) & 32 = 0
    set ansi_nulls off;
if convert(int, session_context(N'postrider.options')) & 16384 = 0
    set xact_abort off;
exec sp_set_session_context N'postrider.options', null;
go
";

/// Lets Babelfish create the documents' table, which has a `rowversion` column.
const ALLOW_ROWVERSION: &str = "if serverproperty(N'BabelfishVersion') is not null
    exec sp_babelfish_configure 'babelfishpg_tsql.escape_hatch_rowversion', 'ignore';
go
";

/// The session options that a script cannot restore: `rowcount` cannot be read, and the parser
/// applies `set quoted_identifier` even inside an `if`. So they are set only in dynamic SQL, where
/// they end with the call.
const SCOPED_OPTIONS: &str = "set quoted_identifier on; set rowcount 0;";

/// Wraps each batch of the files in dynamic SQL that runs under [`SCOPED_OPTIONS`]. The dynamic SQL
/// has two levels, because `create procedure` must be the first statement of its batch.
fn wrap_scripts<'a>(scripts: impl IntoIterator<Item = &'a Script>, schema: &str) -> String {
    let names = SchemaName::new(schema);
    let mut wrapped = String::new();
    let mut separator = "go\n";
    for script in scripts {
        match script.job {
            // The session belongs to the tool, so its options must not change for good.
            Job::Options => {}
            Job::Begin => {
                wrapped.push_str("begin transaction;\n");
                separator = "";
            }
            Job::Commit => {
                wrapped.push_str("commit transaction;\ngo\n");
                separator = "go\n";
            }
            Job::Schema | Job::Version | Job::UpgradeFrom(_) => {
                wrapped.extend(split_batches(&names.fill(script.text)).map(|batch| {
                    format!(
                        "exec sp_executesql N'{SCOPED_OPTIONS} exec (@sql);', \
                         N'@sql nvarchar(max)', N'\n{}';\n{separator}",
                        batch.trim_start().replace('\'', "''")
                    )
                }));
            }
        }
    }
    wrapped
}

/// Returns the script that `init --sql` prints.
pub(crate) fn format_tool_script(
    config: &SqlServerConfig,
    migration: Migration<'_>,
) -> Result<String> {
    let heading = migration.format_heading("SQL Server", SCHEMA_VERSION)?;
    let from = if migration.from == 0 { UNKNOWN_VERSION } else { migration.from.into() };
    let scripts = wrap_scripts(select_scripts(from), &config.schema);
    let partitions = format_first_partitions(config);
    Ok(format!("{heading}{ALLOW_ROWVERSION}{SET_OPTIONS}{scripts}{RESTORE_OPTIONS}{partitions}"))
}

/// Returns the script that `init --sql --inbox` prints.
pub(crate) fn format_inbox_script(config: &SqlServerConfig) -> String {
    let heading = "-- Postrider's inbox on SQL Server. A later `postrider init` keeps its rows.\n";
    let scripts = wrap_scripts(INBOX_SCRIPTS, &config.schema);
    format!("{heading}{SET_OPTIONS}{scripts}{RESTORE_OPTIONS}")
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
    fn of_the_files_only_their_transactions_reach_the_session() {
        let outside = strip_texts(&wrap_scripts(select_scripts(2), "s"));
        let rest = outside.lines().filter(|it| !["exec sp_executesql N, N, N;", "go"].contains(it));
        assert_eq!(Vec::from_iter(rest), ["begin transaction;", "commit transaction;"].repeat(2));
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
