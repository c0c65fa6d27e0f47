//! The SQL that creates and upgrades a schema and its outboxes, in the order in which it runs.
//!
//! A file in `migrations/` changes tables and runs once. A file in `routines/` holds the current
//! definition of its functions and runs again in every upgrade. `migrate.rs` executes both.
//! Invariant: a change to any of these files raises [`VERSION`].

use crate::config::PostgresConfig;
use crate::excerpts::{SHARED_TABLES, find_inbox_table, find_outbox_tables};
use crate::names::Names;

/// The version that an upgrade gives to the schema and to each of its outboxes.
pub(crate) const VERSION: i32 = 22;

/// An upgrade from version 12 or older commits this version before it continues. The next version
/// revokes privileges that the old functions need, so calls of those functions must finish in
/// between.
pub(crate) const BEFORE_REVOKE: i32 = 13;

/// The version of the tables that this program writes and reads, for `status`.
pub const SCHEMA_VERSION: i64 = VERSION as i64;

const CURSOR_TABLE: &str = include_str!("../migrations/0021_inbox_cursor.sql");
const INBOX_ROUTINES: &str = include_str!("../routines/inbox.sql");

/// A SQL condition that is true until the inbox's tables exist. The script of `init --sql --inbox`
/// may create them before any other table.
pub(crate) const IS_INBOX_DUE: &str =
    "to_regclass({schema_ident_text} || '.inbox_cursor_of_a_consumer') IS NULL";

/// The migrations of the tables that all outboxes of a schema share. Each file runs when an upgrade
/// passes its version.
const SCHEMA_MIGRATIONS: &[(i32, &str)] = &[
    (1, SHARED_TABLES),
    (2, include_str!("../migrations/0002_feed_row.sql")),
    (3, include_str!("../migrations/0003_serialised.sql")),
    (4, include_str!("../migrations/0004_adopted.sql")),
    (5, include_str!("../migrations/0005_table_feed.sql")),
    (7, include_str!("../migrations/0007_grants.sql")),
    (8, include_str!("../migrations/0008_wal.sql")),
    (9, include_str!("../migrations/0009_wal_seal.sql")),
    (13, include_str!("../migrations/0013_table_trust.sql")),
    (13, include_str!("../migrations/0013_emitter.sql")),
    (13, include_str!("../migrations/0020_allowance.sql")),
    (13, include_str!("../migrations/0020_key_lock.sql")),
    (13, include_str!("../migrations/0020_row_notes.sql")),
    (13, include_str!("../migrations/0021_id_horizon.sql")),
    (13, include_str!("../migrations/0022_row_totals.sql")),
    (13, include_str!("../migrations/0020_from_version_12.sql")),
    (14, include_str!("../migrations/0014_revoke.sql")),
    (16, include_str!("../migrations/0016_memberships.sql")),
    (17, include_str!("../migrations/0017_history.sql")),
    (18, include_str!("../migrations/0018_compatibility.sql")),
    (19, include_str!("../migrations/0019_changes.sql")),
    (20, include_str!("../migrations/0020_sink_state.sql")),
    (20, include_str!("../migrations/0020_allowance.sql")),
    (20, include_str!("../migrations/0020_inserter.sql")),
    (20, include_str!("../migrations/0020_key_lock.sql")),
    (20, include_str!("../migrations/0020_row_notes.sql")),
    (20, include_str!("../migrations/0020_log_origin.sql")),
    (20, include_str!("../migrations/0020_change_setup.sql")),
    (20, include_str!("../migrations/0020_compatibility.sql")),
    (21, include_str!("../migrations/0021_id_horizon.sql")),
    (21, include_str!("../migrations/0021_neighbours.sql")),
    (21, include_str!("../migrations/0021_keep_inbox.sql")),
    (21, CURSOR_TABLE),
    (21, include_str!("../migrations/0021_compatibility.sql")),
    (22, include_str!("../migrations/0022_row_totals.sql")),
    (22, include_str!("../migrations/0022_compatibility.sql")),
];

const SCHEMA_ROUTINES: &[&str] = &[
    include_str!("../routines/server.sql"),
    include_str!("../routines/substitutes.sql"),
    include_str!("../routines/locks.sql"),
    include_str!("../routines/key_locks.sql"),
    include_str!("../routines/documents.sql"),
    include_str!("../routines/read_by_sql.sql"),
    include_str!("../routines/serialised_writers.sql"),
    include_str!("../routines/table_checks.sql"),
    include_str!("../routines/audit.sql"),
    include_str!("../routines/adopted_templates.sql"),
    include_str!("../routines/adopted_columns.sql"),
    include_str!("../routines/adopted_view.sql"),
    include_str!("../routines/adopted_table.sql"),
    include_str!("../routines/any_table.sql"),
    include_str!("../routines/roles.sql"),
    include_str!("../routines/default_privileges.sql"),
    include_str!("../routines/emit.sql"),
    include_str!("../routines/wal.sql"),
    include_str!("../routines/upgrade.sql"),
    include_str!("../routines/copies.sql"),
    include_str!("../routines/event_ids.sql"),
    include_str!("../routines/moved_keys.sql"),
    include_str!("../routines/setup.sql"),
    include_str!("../routines/repair.sql"),
    INBOX_ROUTINES,
    include_str!("../routines/sleep.sql"),
    include_str!("../routines/reset.sql"),
];

/// The migrations of each outbox. For a new outbox, [`find_outbox_tables`] runs before them. The
/// released `0014_outbox_revoke.sql` is left out, because it revokes `INSERT` from writers.
/// `0020_outbox_revoke.sql` runs in its place.
const OUTBOX_MIGRATIONS: &[(i32, &str)] = &[
    (1, include_str!("../migrations/0020_first_tick.sql")),
    (13, include_str!("../migrations/0013_outbox_locks.sql")),
    (13, include_str!("../migrations/0013_outbox_claims.sql")),
    (13, include_str!("../migrations/0020_outbox_later.sql")),
    (14, include_str!("../migrations/0020_outbox_revoke.sql")),
    (20, include_str!("../migrations/0020_outbox_later.sql")),
];

const OUTBOX_ROUTINES: &[&str] = &[
    include_str!("../routines/feed.sql"),
    include_str!("../routines/append.sql"),
    include_str!("../routines/later.sql"),
    include_str!("../routines/due.sql"),
    include_str!("../routines/append_forms.sql"),
    include_str!("../routines/appended.sql"),
    include_str!("../routines/retention.sql"),
];

/// Begins every upgrade. It waits for a concurrent upgrade of the same schema.
pub(crate) const BEGIN: &str = concat!(
    include_str!("../migrations/begin.sql"),
    include_str!("../migrations/check_owners.sql")
);

/// Fails if one of Postrider's objects has the suffix `$pr`, which it gets when the application has
/// taken its usual name. The upgrade and removal scripts that `--sql` prints run this check. They
/// are made without connecting and use the usual names, so they would change the application's
/// objects.
pub(crate) const CHECK_SUBSTITUTES: &str = include_str!("../migrations/check_substitutes.sql");

/// Refuses a first installation if the schema or its table `migration` belongs to an untrusted
/// role, whose code could then run with the installer's privileges. It runs before the versions are
/// read, and [`BEGIN`] repeats it for objects that were created meanwhile.
pub(crate) const CHECK_OWNERS: &str = include_str!("../migrations/check_owners.sql");

/// Refuses an upgrade that adds a function with the name of one of the application's, if the
/// application's calls could then reach the new function. It runs before [`FINISH`].
pub(crate) const CHECK_OVERLOADS: &str = include_str!("../migrations/check_overloads.sql");

/// Ends every upgrade.
pub(crate) const FINISH: &str = concat!(
    include_str!("../migrations/finish.sql"),
    "DO $do$ BEGIN PERFORM {schema}.save_setup(); END $do$;\n"
);

/// Returns all SQL that opening runs on a database without the tables. You can review it and run it
/// by hand.
pub fn schema_sql(options: &PostgresConfig) -> String {
    let names = Names::new(&options.schema, &options.outbox, options.payload);
    format!(
        "BEGIN;\n{}\n{}\n{}\n{}COMMIT;\n",
        names.fill(BEGIN),
        upgrade_schema(&names, 0, VERSION),
        create_outbox(&names, options.partitions),
        names.fill(FINISH)
    )
}

/// Returns the SQL that upgrades the shared objects and the adopted tables between two versions.
pub(crate) fn upgrade_schema(names: &Names, from: i32, to: i32) -> String {
    let mut steps = vec![include_str!("../routines/values.sql")];
    steps.extend(select_between(SCHEMA_MIGRATIONS, from, to));
    steps.extend(SCHEMA_ROUTINES);
    let mut shared = run_as_owner("'migration'", &steps);
    // CREATE INDEX IF NOT EXISTS would lock an inbox that is in use.
    for table in [find_inbox_table(), CURSOR_TABLE] {
        let guarded = format!("DO $do$ BEGIN IF {IS_INBOX_DUE} THEN\n{table}END IF; END $do$;\n");
        shared = shared.replace(table, &guarded);
    }
    names.fill(&format!(
        "{shared}INSERT INTO {{schema}}.migration (part, version) VALUES ('', {to});
DO $do$ BEGIN PERFORM {{schema}}.renew_adopted(); END $do$;\n"
    ))
}

/// Returns the statements that create the inbox alone. They replace nothing.
#[cfg(feature = "kind")]
pub(crate) fn create_inbox() -> String {
    let routines = INBOX_ROUTINES.replace("CREATE OR REPLACE ", "CREATE ");
    let table = find_inbox_table();
    format!("CREATE SCHEMA IF NOT EXISTS {{schema}};\n{table}{CURSOR_TABLE}\n{routines}")
}

/// Returns the SQL that registers and creates an outbox.
pub(crate) fn create_outbox(names: &Names, partitions: u32) -> String {
    let register = names.fill(&format!(
        "INSERT INTO {{schema}}.feed (outbox, payload) VALUES ({{outbox_text}}, \
         {{payload_type_text}});\nINSERT INTO {{schema}}.generation (outbox, number, \
         partitions, after_stamp) VALUES ({{outbox_text}}, 0, {partitions}, 0);\n"
    ));
    let default = "DO $do$ BEGIN PERFORM {schema}.set_default_segment({outbox_text});
    PERFORM {schema}.watch_keys({outbox_text}); END $do$;\n";
    register + &upgrade_outbox(names, 0, VERSION) + &names.fill(default)
}

/// Returns the SQL that upgrades an outbox between two versions.
pub(crate) fn upgrade_outbox(names: &Names, from: i32, to: i32) -> String {
    let mut steps = Vec::from_iter((from < 1).then(find_outbox_tables));
    steps.extend(select_between(OUTBOX_MIGRATIONS, from, to));
    steps.extend(OUTBOX_ROUTINES);
    let own = run_as_owner(if from == 0 { "'migration'" } else { "{outbox_text}" }, &steps);
    names.fill(&format!(
        "{own}INSERT INTO {{schema}}.migration (part, version) \
         VALUES ({{outbox_text}}, {to});\n"
    ))
}

fn select_between(migrations: &[(i32, &'static str)], from: i32, to: i32) -> Vec<&'static str> {
    migrations
        .iter()
        .filter(|(version, _)| (from + 1..=to).contains(version))
        .map(|(_, sql)| *sql)
        .collect()
}

/// Wraps steps so that they run as the owner of `table`, a literal. Otherwise an upgrade by a
/// superuser would create objects that the owner's functions cannot use.
fn run_as_owner(table: &str, steps: &[&str]) -> String {
    let steps = steps.join("\n");
    format!(
        "DO $do$ BEGIN
    PERFORM set_config('role', pg_get_userbyid(c.relowner), true) FROM pg_class AS c
    WHERE c.relnamespace = to_regnamespace({{schema_ident_text}}) AND c.relname = {table};
END $do$;
{steps}
DO $do$ BEGIN PERFORM set_config('role', current_setting('postrider.role'), true); END $do$;\n"
    )
}

#[cfg(test)]
mod tests {
    /// `run_template` replaces these comments with statements, such as the check of row security.
    /// Rewording one of them would drop its statement without an error.
    #[test]
    fn the_templates_have_every_comment_that_adopted_tables_replace() {
        let templates = concat!(
            include_str!("../routines/feed.sql"),
            include_str!("../routines/ripe_ticks.sql")
        );
        let replacements = include_str!("../routines/adopted_templates.sql")
            .split("replace(template, '--")
            .skip(1);
        let counts = replacements.map(|rest| {
            let (comment, _) = rest.split_once('\'').unwrap();
            templates.matches(&format!("--{comment}\n")).count()
        });
        assert_eq!(Vec::from_iter(counts), [3, 2, 4, 3, 2, 2]);
    }
}
