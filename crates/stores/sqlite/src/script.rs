//! Joins the files of `schema/` and `migrations/` into the script that installs or upgrades.
//!
//! A new installation runs the files of `schema/`. An upgrade first adds the missing columns and
//! drops the triggers. It then runs the same files, which keep every table, index and view that
//! exists. So a change to an existing table, index or view also needs a file in `migrations/`.
//!
//! Invariant: a script neither begins nor ends a transaction, and has [`SEPARATOR`] between any two
//! statements, so that a migration tool can split it without a parser.

use std::sync::LazyLock;

/// Separates statements, because most drivers take one at a time. Drizzle splits at this line, and
/// to other tools it is a SQL comment.
const SEPARATOR: &str = "--> statement-breakpoint\n\n";

pub(crate) const INBOX: &str = include_str!("../schema/inbox.sql");
pub(crate) const RECORD_VERSION: &str = include_str!("../schema/version.sql");
const SCHEMA: [&str; 8] = [
    include_str!("../schema/outbox.sql"),
    include_str!("../schema/relay.sql"),
    include_str!("../schema/documents.sql"),
    INBOX,
    include_str!("../schema/append.sql"),
    include_str!("../schema/checked_append.sql"),
    include_str!("../schema/testing.sql"),
    RECORD_VERSION,
];

/// Each migration, with the first schema version that no longer needs it.
const MIGRATIONS: [(i64, &str); 2] = [
    (4, include_str!("../migrations/0004_columns.sql")),
    (5, include_str!("../migrations/0005_columns.sql")),
];

const SEED_TEMPLATE: &str = include_str!("../schema/seed.sql");
/// Inserts the rows of `postrider_state` and `postrider_partition` if they are missing. It takes
/// the write lock.
pub(crate) static SEED: LazyLock<String> =
    LazyLock::new(|| SEED_TEMPLATE.replace("{database}", "main."));

/// The triggers' names without `postrider_`. Only schema version 5 has `check_members`.
const TRIGGERS: &str = "outbox_headers outbox_later_id outbox_header_object append_by_sql \
    complete_event split_events check_event check_members check_spelling delete_events \
    delete_cursors";
const VIEWS: &str = "reset_for_tests appended append_at append_one append_many append";
const INDEXES: &str =
    "outbox_feed later_due dead_letter_key dead_letter_state document_type document_ttl inbox_seen";
const TABLES: &str = "sha256 inbox_cursor inbox document history record rate dead_letter \
    checkpoint relay lease later outbox partition state compatibility migration";

/// Returns the kind and name of each object of any schema version, in an order in which they can be
/// dropped.
pub(crate) fn list_objects() -> impl Iterator<Item = (&'static str, String)> {
    let kinds = [("TRIGGER", TRIGGERS), ("VIEW", VIEWS), ("INDEX", INDEXES), ("TABLE", TABLES)];
    kinds.into_iter().flat_map(|(kind, names)| {
        names.split(' ').map(move |name| (kind, format!("postrider_{name}")))
    })
}

/// Returns all SQL that [`SqliteStore::open`](crate::SqliteStore::open) runs on a new database, for
/// review.
pub fn schema_sql() -> String {
    // A trigger may not name a database; it always uses its own.
    SCHEMA.join(SEPARATOR).replace("{seed}", SEED_TEMPLATE).replace("{database}", "")
}

/// Returns the script for a database whose schema has version `from`, which is 0 if it has none.
pub(crate) fn format_script(from: i64) -> String {
    let mut script = String::new();
    if from > 0 {
        for (_, migration) in MIGRATIONS.into_iter().filter(|(version, _)| *version > from) {
            script.extend([migration, SEPARATOR]);
        }
        for name in TRIGGERS.split(' ') {
            script += &format!("DROP TRIGGER IF EXISTS main.postrider_{name};\n{SEPARATOR}");
        }
    }
    script + &schema_sql()
}
