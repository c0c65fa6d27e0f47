//! Puts together the scripts that create, enlarge and upgrade a schema and its outboxes.
//!
//! A new installation runs the files of `schema.rs`. An upgrade runs migrations in place of their
//! tables, and then the same routines. Invariant: both ways give the same catalogue.

use crate::config::PostgresConfig;
use crate::names::Names;
use crate::schema::{FEATURES, LATER, Layer, OUTBOX, SHARED, VALUES};
use crate::size::Size;

/// The oldest schema that the migrations can upgrade. It counted its migrations apart, and so
/// recorded 9 for the shared objects, and 3 for each outbox.
pub(crate) const FIRST_VERSION: i32 = 12;

/// What [`FIRST_VERSION`] recorded for the shared objects.
pub(crate) const OLDEST_VERSION: i32 = 9;

/// The version that an upgrade gives to the schema and to each of its outboxes.
pub(crate) const VERSION: i32 = 24;

/// The version that an interrupted upgrade from version 12 may have stored. Such a schema may
/// already have tables of later versions, so the migrations that add those can run twice.
pub(crate) const HALFWAY_VERSION: i32 = 13;

/// The version of the tables that this program writes and reads, for `status`.
pub(crate) const SCHEMA_VERSION: i64 = VERSION as i64;

/// The names, as SQL literals, of the tables whose owners own the shared objects and an outbox's.
const SHARED_TABLE: &str = "'migration'";
const OUTBOX_TABLE: &str = "{outbox_text}";

/// A SQL condition that is true until the inbox's tables exist. The script of `init --sql --inbox`
/// may create them before any other table.
pub(crate) const IS_INBOX_DUE: &str =
    "to_regclass({schema_ident_text} || '.inbox_cursor_of_a_consumer') IS NULL";

/// The migrations of the tables that all outboxes of a schema share. Each file runs, in this order,
/// when an upgrade passes its version.
const SCHEMA_MIGRATIONS: &[(i32, &str)] = &[
    (13, include_str!("../migrations/0013_table_trust.sql")),
    (13, include_str!("../migrations/0013_emitter.sql")),
    (14, include_str!("../migrations/0014_revoke.sql")),
    (16, include_str!("../migrations/0016_memberships.sql")),
    (17, include_str!("../migrations/0017_history.sql")),
    (18, include_str!("../migrations/0018_compatibility.sql")),
    (19, include_str!("../migrations/0019_changes.sql")),
    (20, include_str!("../migrations/0020_sink_state.sql")),
    (20, include_str!("../migrations/0020_allowance.sql")),
    // Only version 12 needs this file, but the file needs the table `allowance`.
    (13, include_str!("../migrations/0020_from_version_12.sql")),
    (20, include_str!("../migrations/0020_inserter.sql")),
    (20, include_str!("../migrations/0020_key_lock.sql")),
    (20, include_str!("../migrations/0020_row_notes.sql")),
    (20, include_str!("../migrations/0020_log_origin.sql")),
    (20, include_str!("../migrations/0020_change_setup.sql")),
    (20, include_str!("../migrations/0020_compatibility.sql")),
    (21, include_str!("../migrations/0021_id_horizon.sql")),
    (21, include_str!("../migrations/0021_neighbours.sql")),
    (21, include_str!("../migrations/0021_inbox_cursor.sql")),
    (21, include_str!("../migrations/0021_compatibility.sql")),
    (22, include_str!("../migrations/0022_row_totals.sql")),
    (22, include_str!("../migrations/0022_compatibility.sql")),
    (23, include_str!("../migrations/0023_compatibility.sql")),
    (24, include_str!("../migrations/0024_leftovers.sql")),
    (24, include_str!("../migrations/0024_records.sql")),
    (24, include_str!("../migrations/0024_compatibility.sql")),
];

/// The migrations of each outbox.
const OUTBOX_MIGRATIONS: &[(i32, &str)] = &[
    (13, include_str!("../migrations/0013_outbox_locks.sql")),
    (13, include_str!("../migrations/0013_outbox_claims.sql")),
    (14, include_str!("../migrations/0020_outbox_revoke.sql")),
    (20, include_str!("../migrations/0020_outbox_later.sql")),
    (24, include_str!("../migrations/0024_outbox_keys.sql")),
];

/// Begins every upgrade. It waits for a concurrent upgrade of the same schema.
pub(crate) const BEGIN: &str =
    concat!(include_str!("../scripts/begin.sql"), include_str!("../scripts/check_owners.sql"));

/// Fails if one of Postrider's objects has the suffix `$pr`, which it gets when the application has
/// taken its usual name. The upgrade and removal scripts that `--sql` prints run this check. They
/// are made without connecting and use the usual names, so they would change the application's
/// objects.
pub(crate) const CHECK_SUBSTITUTES: &str = include_str!("../scripts/check_substitutes.sql");

/// Refuses a first installation if the schema or its table `migration` belongs to an untrusted
/// role, whose code could then run with the installer's privileges. It runs before the versions are
/// read, and [`BEGIN`] repeats it for objects that were created meanwhile.
pub(crate) const CHECK_OWNERS: &str = include_str!("../scripts/check_owners.sql");

/// Refuses an upgrade that adds a function with the name of one of the application's, if the
/// application's calls could then reach the new function. It runs before [`FINISH`].
pub(crate) const CHECK_OVERLOADS: &str = include_str!("../scripts/check_overloads.sql");

/// Gives each adopted table the current functions.
pub(crate) const UPGRADE_ADOPTED: &str = include_str!("../scripts/upgrade_adopted.sql");

/// Ends every upgrade.
pub(crate) const FINISH: &str = include_str!("../scripts/finish.sql");

/// Returns all SQL that opening runs on a database without the tables. You can review it and run it
/// by hand.
pub fn schema_sql(options: &PostgresConfig) -> String {
    format_installation(options, Size::Full)
}

/// Returns a first installation as one transaction.
pub(crate) fn format_installation(options: &PostgresConfig, size: Size) -> String {
    let names = Names::new(&options.schema, &options.outbox, options.payload);
    let mut steps =
        vec![names.fill(BEGIN), create_schema(&names), create_outbox(&names, options.partitions)];
    if size == Size::Full {
        steps.extend([create_features(&names), create_later(&names)]);
    }
    format!("BEGIN;\n{}\n{}COMMIT;\n", steps.join("\n"), names.fill(FINISH))
}

/// Returns the SQL that creates what all outboxes share.
pub(crate) fn create_schema(names: &Names) -> String {
    let steps = run_as_owner(SHARED_TABLE, &[VALUES, SHARED.tables, SHARED.routines]);
    names.fill(&(steps + &record_version("''")))
}

/// Returns the SQL that registers and creates an outbox.
pub(crate) fn create_outbox(names: &Names, partitions: u32) -> String {
    let steps = create(SHARED_TABLE, &OUTBOX).replace("{partitions}", &partitions.to_string());
    names.fill(&(steps + &record_version(OUTBOX_TABLE)))
}

/// Returns the SQL that adds the other features to a schema. Each of its outboxes then needs
/// [`create_later`], in the same transaction.
pub(crate) fn create_features(names: &Names) -> String {
    names.fill(&create(SHARED_TABLE, &FEATURES))
}

/// Returns the SQL that adds events for later to an outbox.
pub(crate) fn create_later(names: &Names) -> String {
    names.fill(&create(OUTBOX_TABLE, &LATER))
}

/// The SQL of an upgrade.
pub(crate) struct Upgrade {
    pub(crate) always: String,
    /// Follows if the schema has all features.
    pub(crate) features: String,
}

impl Upgrade {
    pub(crate) fn into_sql(self, size: Size) -> String {
        if size == Size::Full { self.always + &self.features } else { self.always }
    }
}

/// Returns the upgrade of the shared objects and the adopted tables from version `from`.
pub(crate) fn upgrade_schema(names: &Names, from: i32) -> Upgrade {
    let migrations = join_after(SCHEMA_MIGRATIONS, from);
    let steps = run_as_owner(SHARED_TABLE, &[VALUES, &migrations, SHARED.routines]);
    let features = run_as_owner(SHARED_TABLE, &[FEATURES.routines]);
    Upgrade {
        always: names.fill(&(steps + &record_version("''"))),
        features: names.fill(&(features + UPGRADE_ADOPTED)),
    }
}

/// Returns the upgrade of an outbox from version `from`.
pub(crate) fn upgrade_outbox(names: &Names, from: i32) -> Upgrade {
    let migrations = join_after(OUTBOX_MIGRATIONS, from);
    let steps = run_as_owner(OUTBOX_TABLE, &[&migrations, OUTBOX.routines]);
    Upgrade {
        always: names.fill(&(steps + &record_version(OUTBOX_TABLE))),
        features: names.fill(&run_as_owner(OUTBOX_TABLE, &[LATER.routines])),
    }
}

fn create(owned_table: &str, layer: &Layer) -> String {
    run_as_owner(owned_table, &[layer.tables, layer.routines])
}

fn record_version(part: &str) -> String {
    format!("INSERT INTO {{schema}}.migration (part, version) VALUES ({part}, {VERSION});\n")
}

fn join_after(migrations: &[(i32, &str)], from: i32) -> String {
    let due = migrations.iter().filter(|(version, _)| *version > from);
    Vec::from_iter(due.map(|(_, sql)| *sql)).join("\n")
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
