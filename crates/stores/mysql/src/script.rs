//! Joins the files of `schema/` into the script that installs the outbox, and adds those of
//! `migrations/` for an upgrade. Each procedure has its own file, because an upgrade replaces them
//! one at a time.
//!
//! Invariant: every script can be run again, because MySQL commits each definition separately and a
//! script may stop halfway. A script does not depend on its session's settings, and restores the
//! settings that it changes.

use crate::config::MySqlConfig;
use crate::row::join_list;
use crate::state::{START, format_generations};

const BEGIN: &str = include_str!("../schema/begin.sql");
const END: &str = include_str!("../schema/end.sql");
const INSERT_STATE: &str = include_str!("../schema/state.sql");
const INBOX_TABLES: &str = include_str!("../schema/tables/inbox.sql");
const RECORDS_TABLE: &str = include_str!("../schema/tables/records.sql");
const TABLES: [&str; 6] = [
    include_str!("../schema/tables/outbox.sql"),
    include_str!("../schema/tables/key_locks.sql"),
    include_str!("../schema/tables/relay.sql"),
    RECORDS_TABLE,
    include_str!("../schema/tables/documents.sql"),
    INBOX_TABLES,
];
const SAVE_GRANTS: &str = include_str!("../migrations/save_grants.sql");
const GRANT_AGAIN: &str = include_str!("../migrations/grant_again.sql");
const ADD_COLUMNS: &str = include_str!("../migrations/0002_columns.sql");
const RECORD_3: &str = include_str!("../migrations/0003_version.sql");
/// Records version 4 if the procedures are current. It replaces none.
pub(crate) const RECORD_4: &str = include_str!("../migrations/0004_version.sql");
const GRANT_RECORDS: &str = include_str!("../migrations/0005_grants.sql");
const RECORD_5: &str = include_str!("../migrations/0005_version.sql");

/// Pairs each name with the text of the file `schema/FOLDER/NAME.sql`.
macro_rules! procedures {
    ($($folder:literal: $($name:ident)+;)+) => {
        &[$($((
            stringify!($name),
            include_str!(concat!("../schema/", $folder, "/", stringify!($name), ".sql")),
        ),)+)+]
    };
}

/// Each procedure's name without `postrider_`, and its definition. The procedures that applications
/// call come after those that they need, and `check` must be the last.
const PROCEDURES: &[(&str, &str)] = procedures! {
    "checks": refuse require_transaction check_conversion check_text check_headers parse_id
        parse_time;
    "append": lock_key lock_keys begin_call delete_left_draft insert_draft refuse_duplicate
        delete_drafts claim append_event append append_json;
    "batches": abandon_drafts insert_drafts settle_duplicates lock_hashes append_usual append_many;
    "append": cancel;
    "inbox": first_time prune_inbox read_inbox_cursor save_inbox_cursor;
    "testing": appended reset_for_tests;
    "rights": grant check;
};
const CREATE: &str = "CREATE PROCEDURE IF NOT EXISTS";

/// How a script marks the end of a procedure, whose body has semicolons of its own.
#[derive(Clone, Copy)]
pub(crate) struct Delimiter {
    set: &'static str,
    end: &'static str,
    reset: &'static str,
}

impl Delimiter {
    /// A driver sends the whole script, and the server finds the end of each statement.
    pub(crate) const FOR_DRIVER: Self = Self { set: "", end: ";\n", reset: "" };
    /// The `mysql` client splits the script itself, and needs its command `DELIMITER` for that.
    #[cfg(feature = "kind")]
    pub(crate) const FOR_CLIENT: Self =
        Self { set: "DELIMITER $$\n\n", end: "$$\n", reset: "\nDELIMITER ;\n" };

    fn join(self, statements: impl IntoIterator<Item = String>) -> String {
        let ended = statements.into_iter().map(|statement| statement + self.end);
        [self.set, &Vec::from_iter(ended).join("\n"), self.reset].concat()
    }
}

/// How a script replaces the procedures.
#[derive(Clone, Copy)]
pub(crate) struct Replacement {
    /// Whether the script restores the procedures' grants. Only an administrator can do that.
    pub(crate) keeps_grants: bool,
    /// Whether each procedure is replaced in one step, as only MariaDB can.
    pub(crate) is_atomic: bool,
}

/// Procedures that a database may hold although no script of this version leaves them there.
const OBSOLETE: [&str; 7] = [
    "grant_again",
    "insert",
    "undo",
    "delete_inserted",
    "append_single",
    "insert_usual_drafts",
    "try_definer",
];

/// Returns the procedures of every schema version, so that a removal leaves none.
#[cfg(feature = "kind")]
pub(crate) fn list_procedures() -> impl Iterator<Item = String> {
    let names = PROCEDURES.iter().map(|(name, _)| *name).chain(OBSOLETE);
    names.map(|name| format!("postrider_{name}"))
}

#[cfg(feature = "kind")]
pub(crate) fn list_tables() -> impl Iterator<Item = String> {
    let names = "checkpoints dead_letters documents feed history ids inbox inbox_cursor key_locks \
        keys later leases outbox rates records relays state";
    names.split(' ').map(|name| format!("postrider_{name}"))
}

/// Joins the parts of a script, and fills in the names and the number of the procedures.
fn format_script(parts: &[&str]) -> String {
    let names = PROCEDURES.iter().map(|(name, _)| format!("\n            'postrider_{name}'"));
    let script = [BEGIN, &parts.join("\n"), END].join("\n");
    script.replace("{names}", &join_list(names)).replace("{count}", &PROCEDURES.len().to_string())
}

fn format_procedure(create: &str, definition: &str) -> String {
    definition.trim_end().replace("{create_procedure}", create)
}

/// Returns the statements that replace a procedure.
fn format_replacement(name: &str, definition: &str, is_atomic: bool) -> Vec<String> {
    if is_atomic {
        return vec![format_procedure("CREATE OR REPLACE PROCEDURE", definition)];
    }
    // After the `DROP`, a caller that finds the procedure missing holds a lock on its name. The
    // `CREATE` gets a long timeout, because giving up would leave the procedure missing.
    let drop = format!("DROP PROCEDURE IF EXISTS postrider_{name}");
    vec![drop, "SET SESSION lock_wait_timeout = 300".into(), format_procedure(CREATE, definition)]
}

/// Returns the script that creates what is missing.
pub(crate) fn format_install(config: &MySqlConfig, delimiter: Delimiter) -> String {
    let procedures = PROCEDURES.iter().map(|(_, sql)| format_procedure(CREATE, sql));
    format_script(&[
        &TABLES.join("\n"),
        &delimiter.join(procedures),
        INSERT_STATE,
        RECORD_4,
        RECORD_5,
    ])
    .replace("{generations}", &format_generations(&[(config.partitions, START)]))
}

/// Returns the script that upgrades any earlier version, and replaces every procedure. Calls fail
/// meanwhile, unless the replacement is atomic.
pub(crate) fn format_upgrade(replacement: Replacement, delimiter: Delimiter) -> String {
    let mut statements = Vec::new();
    for (name, definition) in PROCEDURES {
        statements.extend(format_replacement(name, definition, replacement.is_atomic));
        if !replacement.is_atomic {
            let call = format!("CALL postrider_grant_again(@postrider_grants, 'postrider_{name}')");
            statements.extend([call, "SET SESSION lock_wait_timeout = 1".to_owned()]);
        }
    }
    let forget_grants = "SET @postrider_grants = NULL;\n";
    let grants = if replacement.keeps_grants { SAVE_GRANTS } else { forget_grants };
    let drop = "DROP PROCEDURE IF EXISTS postrider_grant_again;\n";
    let create = delimiter.join([format_procedure(CREATE, GRANT_AGAIN)]);
    let before = [&TABLES.join("\n"), drop, &create, grants, ADD_COLUMNS].join("\n");
    let obsolete = OBSOLETE.map(|name| format!("DROP PROCEDURE IF EXISTS postrider_{name};\n"));
    let after =
        [&obsolete.concat(), forget_grants, RECORD_3, RECORD_4, GRANT_RECORDS, RECORD_5].join("\n");
    format_script(&[&before, &delimiter.join(statements), &after])
}

/// Returns the script that upgrades version 4. It changes nothing that an application uses.
pub(crate) fn format_records_upgrade(delimiter: Delimiter) -> String {
    let grant = PROCEDURES.iter().filter(|(name, _)| *name == "grant");
    let grant = delimiter.join(grant.flat_map(|(name, sql)| format_replacement(name, sql, false)));
    format_script(&[RECORDS_TABLE, &grant, GRANT_RECORDS, RECORD_5])
}

/// Returns the script that creates only the inbox, for the `mysql` client.
#[cfg(feature = "kind")]
pub(crate) fn format_inbox_script() -> String {
    let procedures = procedures! {
        "checks": refuse require_transaction check_text parse_id;
        "inbox": first_time prune_inbox read_inbox_cursor save_inbox_cursor;
    };
    let procedures = procedures.map(|(_, sql)| format_procedure(CREATE, sql));
    let script = format_script(&[INBOX_TABLES, &Delimiter::FOR_CLIENT.join(procedures)]);
    format!("-- Postrider's inbox on MySQL. A later `postrider init` keeps its rows.\n{script}")
}

/// Converts a script for the `mysql` client into the form that `init --sql --plain` prints. It
/// obeys `DELIMITER` as that client does, and marks where a driver that takes one statement at a
/// time must split the script. The marker is Drizzle's `--> statement-breakpoint`, after a `#` that
/// makes it a comment for MySQL.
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
    format_install(config, Delimiter::FOR_DRIVER)
}
