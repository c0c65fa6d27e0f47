//! Builds the SQL scripts that create the tables and procedures, or replace the procedures.
//!
//! Invariant: every script can be run again, because MySQL commits each definition separately and a
//! script may stop halfway. A script does not depend on its session's settings, and restores the
//! settings that it changes.

use crate::config::MySqlConfig;
use crate::row::join_list;
use crate::state::{START, format_generations};

const NEW_TABLES: &str = include_str!("../migrations/0002_tables.sql");
const TABLES: &str = include_str!("../migrations/0001_outbox.sql");
const FENCES: &str = include_str!("../migrations/0002_fences.sql");
const SAVE_GRANTS: &str = include_str!("../migrations/0002_grants.sql");
const UPGRADE_TABLES: &str = include_str!("../migrations/0002_upgrade.sql");
const GRANT_AGAIN: &str = include_str!("../routines/grant_again.sql");
const PROCEDURES: &str = concat!(
    include_str!("../routines/checks.sql"),
    "\n",
    include_str!("../routines/key_locks.sql"),
    "\n",
    include_str!("../routines/append.sql"),
    "\n",
    include_str!("../routines/batches.sql"),
    "\n",
    include_str!("../routines/later.sql"),
    "\n",
    include_str!("../routines/inbox.sql"),
    "\n",
    include_str!("../routines/testing.sql"),
    "\n",
    include_str!("../routines/rights.sql"),
);
/// Procedures that only version 1 uses. An upgrade leaves them installed, because a running call
/// may still need them.
#[cfg(feature = "kind")]
const FORMER_PROCEDURES: [&str; 3] =
    ["postrider_insert", "postrider_undo", "postrider_delete_inserted"];
const CREATE_PROCEDURE: &str = "CREATE PROCEDURE IF NOT EXISTS ";

/// The start of every script. It sets `sql_mode` and the collation, because a procedure keeps the
/// values under which it was created.
const BEGIN: &str = "\
SET @postrider_sql_mode = @@SESSION.sql_mode, @postrider_collation = @@SESSION.collation_connection,
    @postrider_timeout = @@SESSION.lock_wait_timeout;
SET SESSION sql_mode = CONCAT('STRICT_ALL_TABLES,NO_ENGINE_SUBSTITUTION',
    IF(VERSION() LIKE '%MariaDB%', ',NO_AUTO_CREATE_USER', ''));
-- Appends queue behind a definition that waits for an open transaction, so it gives up soon.
SET SESSION collation_connection = utf8mb4_bin, lock_wait_timeout = 1;
";
const END: &str = "\
SET SESSION sql_mode = @postrider_sql_mode, collation_connection = @postrider_collation,
    lock_wait_timeout = @postrider_timeout;
";
const FIND_WRITER: &str = "\
SET @postrider_has_writer = EXISTS (SELECT 1 FROM information_schema.columns
    WHERE table_schema = DATABASE() AND table_name = 'postrider_ids' AND column_name = 'writer');
";
const RECORD_VERSION: &str = "\
UPDATE postrider_state SET version = 3 WHERE only_row = 1 AND version = 2;
COMMIT;
";

/// How a script replaces the procedures.
#[derive(Clone, Copy)]
pub(crate) struct Replacement {
    /// Whether the script restores the procedures' grants. Only an administrator can do that.
    pub(crate) keeps_grants: bool,
    /// Whether each procedure is replaced in one step, as only MariaDB can.
    pub(crate) is_atomic: bool,
}

/// Returns the name that follows each occurrence of `words` in `sql`.
fn list_names(sql: &'static str, words: &'static str) -> impl Iterator<Item = &'static str> {
    sql.split(words).skip(1).filter_map(|text| text.split(['(', ' ']).next())
}

/// Returns the procedures of every version.
#[cfg(feature = "kind")]
pub(crate) fn list_procedures() -> impl Iterator<Item = &'static str> {
    let own = [PROCEDURES, GRANT_AGAIN].map(|sql| list_names(sql, CREATE_PROCEDURE));
    own.into_iter().flatten().chain(FORMER_PROCEDURES)
}

#[cfg(feature = "kind")]
pub(crate) fn list_tables() -> std::collections::BTreeSet<&'static str> {
    let names = [TABLES, NEW_TABLES].map(|sql| list_names(sql, "CREATE TABLE IF NOT EXISTS "));
    names.into_iter().flatten().collect()
}

fn fill_in_names(sql: &str) -> String {
    let names = Vec::from_iter(list_names(PROCEDURES, CREATE_PROCEDURE));
    let list = join_list(names.iter().map(|name| format!("\n            '{name}'")));
    sql.replace("{names}", &list).replace("{count}", &names.len().to_string())
}

/// Returns the script that creates what is missing, for the `mysql` client.
pub(crate) fn format_install(config: &MySqlConfig) -> String {
    let generations = format_generations(&[(config.partitions, START)]);
    // The insert that fills `postrider_key_locks` runs under READ COMMITTED. Under any other
    // isolation level it would lock the rows that already exist.
    let isolation = "\nSET TRANSACTION ISOLATION LEVEL READ COMMITTED;\nINSERT IGNORE";
    let tables = TABLES.replace("\nINSERT IGNORE", isolation);
    fill_in_names(&format!(
        "{BEGIN}\n{NEW_TABLES}\n{tables}\nCOMMIT;\n{FENCES}
DELIMITER $$\n\n{PROCEDURES}\nDELIMITER ;\n
{FIND_WRITER}INSERT IGNORE INTO postrider_state
    (only_row, version, compatible_from, identity, generations, horizon)
VALUES (1, IF(@postrider_has_writer, 3, 1), 1, LOWER(HEX(RANDOM_BYTES(16))), '{generations}',
    UNHEX(REPEAT('00', 16)));
COMMIT;\n\n{END}"
    ))
}

/// Returns each procedure's name and definition.
fn list_definitions() -> impl Iterator<Item = (&'static str, &'static str)> {
    list_names(PROCEDURES, CREATE_PROCEDURE).zip(PROCEDURES.split_inclusive("END$$\n"))
}

fn format_replacement(name: &str, definition: &str, is_atomic: bool) -> String {
    if is_atomic {
        return definition.replace(CREATE_PROCEDURE, "CREATE OR REPLACE PROCEDURE ");
    }
    // After the `DROP`, a caller that finds the procedure missing holds a lock on its name. The
    // `CREATE` gets a long timeout, because giving up would leave the procedure missing.
    let drop = format!(
        "DROP PROCEDURE IF EXISTS {name}$$
SET SESSION lock_wait_timeout = 300$$\n{CREATE_PROCEDURE}"
    );
    definition.replace(CREATE_PROCEDURE, &drop)
}

/// Returns the script that upgrades version 2, for the `mysql` client. It needs no administrator,
/// because nobody is granted the one procedure that differs.
pub(crate) fn format_upgrade_from_2(is_atomic: bool) -> String {
    let changed = list_definitions().filter(|(name, _)| *name == "postrider_insert_drafts");
    let procedures: String =
        changed.map(|(name, definition)| format_replacement(name, definition, is_atomic)).collect();
    format!("{BEGIN}\nDELIMITER $$\n\n{procedures}\nDELIMITER ;\n\n{RECORD_VERSION}{END}")
}

/// Returns the script that upgrades the tables and replaces every procedure, for the `mysql`
/// client.
pub(crate) fn format_upgrade(replacement: Replacement) -> String {
    let mut procedures = String::new();
    for (name, definition) in list_definitions() {
        procedures += &format_replacement(name, definition, replacement.is_atomic);
        if !replacement.is_atomic {
            procedures += &format!(
                "CALL postrider_grant_again(@postrider_grants, '{name}')$$
SET SESSION lock_wait_timeout = 1$$\n"
            );
        }
    }
    let grants =
        if replacement.keeps_grants { SAVE_GRANTS } else { "SET @postrider_grants = NULL;\n" };
    let drop = "DROP PROCEDURE IF EXISTS postrider_grant_again;";
    fill_in_names(&format!(
        "{BEGIN}\n{NEW_TABLES}\n{drop}\nDELIMITER $$\n\n{GRANT_AGAIN}\nDELIMITER ;\n\n{grants}
{FIND_WRITER}{UPGRADE_TABLES}\n{FENCES}\nDELIMITER $$\n\n{procedures}\nDELIMITER ;\n\n{drop}
SET @postrider_grants = NULL;\n{RECORD_VERSION}{END}"
    ))
}

/// Removes the `DELIMITER` lines, so that a driver can send the whole script. Only the `mysql`
/// client understands those lines; the server does not.
pub(crate) fn remove_delimiters(script: &str) -> String {
    script.replace("DELIMITER $$\n\n", "").replace("DELIMITER ;\n\n", "").replace("$$\n", ";\n")
}

/// Returns the script that creates only the inbox, for the `mysql` client.
#[cfg(feature = "kind")]
pub(crate) fn format_inbox_script() -> String {
    let find = |sql: &'static str, start: String, end: &str| {
        let rest = &sql[sql.find(&start).expect("the scripts define this name")..];
        rest.split_inclusive(end).next().unwrap_or_default()
    };
    let tables = [(TABLES, "inbox"), (NEW_TABLES, "inbox_cursor")].map(|(sql, name)| {
        find(sql, format!("CREATE TABLE IF NOT EXISTS postrider_{name} ("), ";\n")
    });
    let names = "refuse require_transaction check_text parse_id first_time prune_inbox \
        read_inbox_cursor save_inbox_cursor";
    let procedures = names
        .split(' ')
        .map(|name| find(PROCEDURES, format!("{CREATE_PROCEDURE}postrider_{name}("), "END$$\n"));
    format!(
        "-- Postrider's inbox on MySQL. A later `postrider init` keeps its rows.
{BEGIN}\n{}\nDELIMITER $$\n\n{}\nDELIMITER ;\n\n{END}",
        tables.join("\n"),
        Vec::from_iter(procedures).join("\n")
    )
}

/// Like [`remove_delimiters`], and marks where a driver that takes one statement at a time must
/// split the script. The marker is Drizzle's `--> statement-breakpoint`, after a `#` that makes it
/// a comment for MySQL.
#[cfg(feature = "kind")]
pub(crate) fn mark_statements(script: &str) -> String {
    let mut delimiter = ";";
    let mut marked = String::new();
    let mut has_ended = false;
    for line in script.lines().filter(|line| !line.is_empty()) {
        if let Some(next) = line.strip_prefix("DELIMITER ") {
            delimiter = next;
            continue;
        }
        if has_ended {
            marked += "#--> statement-breakpoint\n";
        }
        has_ended = line.ends_with(delimiter) && !line.trim_start().starts_with("--");
        marked.extend([&line.replace("$$", ";"), "\n"]);
    }
    marked
}

/// Returns the SQL that creates the outbox, for a driver that sends several statements at once.
pub fn schema_sql(config: &MySqlConfig) -> String {
    remove_delimiters(&format_install(config))
}
