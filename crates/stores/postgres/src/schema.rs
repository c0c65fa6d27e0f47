//! The files of the current schema, in the order in which they run. `schema/README.md` says what
//! each folder holds.
//!
//! Invariant: a new installation runs these files whole, with their names filled in, and no
//! migration. A change to any of them raises `scripts::VERSION`.

/// Joins files of the folder `schema`.
macro_rules! files {
    ($($path:literal),+ $(,)?) => {
        concat!($(include_str!(concat!("../schema/", $path, ".sql")), "\n"),+)
    };
}

/// Files that are installed together.
pub(crate) struct Layer {
    /// Runs once. Afterwards only migrations change these tables.
    pub(crate) tables: &'static str,
    /// Runs after the tables, and again in every upgrade.
    pub(crate) routines: &'static str,
}

/// The functions that the tables' checks and defaults call. They run first.
pub(crate) const VALUES: &str = files!["outbox/shared/values"];

/// What every installation has once.
pub(crate) const SHARED: Layer = Layer {
    tables: files!["outbox/shared/domains", "outbox/shared/tables", "outbox/shared/relay_tables"],
    routines: files![
        "outbox/shared/hooks",
        "outbox/shared/server",
        "outbox/shared/transaction_ids",
        "outbox/shared/locks",
        "outbox/shared/key_locks",
        "outbox/shared/roles",
        "outbox/shared/default_privileges",
        "outbox/shared/timeouts",
        "outbox/shared/numbers",
        "outbox/shared/copies",
        "outbox/shared/moved_keys",
        "outbox/shared/setup",
        "outbox/shared/repair",
        "outbox/shared/sleep",
        "outbox/shared/reset",
    ],
};

/// What every installation has for each outbox.
pub(crate) const OUTBOX: Layer = Layer {
    tables: files!["outbox/tables", "outbox/tick_table", "outbox/lock_tables"],
    routines: files![
        "outbox/append",
        "outbox/append_forms",
        "outbox/appended",
        "outbox/ticks",
        "outbox/read",
        "outbox/partitions",
        "outbox/status",
        "outbox/horizon",
        "outbox/retention",
    ],
};

/// What a full installation adds once.
pub(crate) const FEATURES: Layer = Layer {
    tables: files![
        "inbox/take_over",
        "inbox/tables",
        "documents/tables",
        "adopted/tables",
        "sql_feeds/tables",
        "log/tables",
        "changes/tables",
        "allowances/tables",
    ],
    routines: files![
        "inbox/functions",
        "documents/expiry",
        "later/shared",
        "adopted/table_checks",
        "adopted/mapping",
        "adopted/columns",
        "adopted/number_columns",
        "adopted/view",
        "adopted/triggers",
        "adopted/deleted_rows",
        "adopted/templates",
        "adopted/numbers",
        "adopted/event_ids",
        "adopted/version_12",
        "adopted/warnings",
        "adopted/adopt",
        "sql_feeds/read",
        "sql_feeds/serialised_writers",
        "sql_feeds/any_table",
        "log/emit",
        "log/publications",
        "allowances/allow",
        "compatibility/version_23",
        "grants",
        "hooks",
    ],
};

/// What a full installation adds for each outbox.
pub(crate) const LATER: Layer =
    Layer { tables: files!["later/tables"], routines: files!["later/append", "later/due"] };

/// The inbox alone.
#[cfg(feature = "kind")]
pub(crate) const INBOX: &str = files!["inbox/prepare", "inbox/tables", "inbox/functions"];

/// Returns the files that the placeholder `name` stands for. `adopt_table` fills in their names in
/// the database. Most are an ordinary outbox's own files, so that both feeds behave alike.
pub(crate) fn find_template(name: &str) -> Option<&'static str> {
    Some(match name {
        "tick_table_template_text" => files!["outbox/tick_table"],
        "lock_tables_template_text" => files!["outbox/lock_tables"],
        "kept_table_template_text" => files!["adopted/each/kept_table"],
        "ticks_template_text" => files!["outbox/ticks"],
        "sequence_ticks_template_text" => files!["adopted/each/sequence_ticks"],
        "functions_template_text" => files![
            "outbox/read",
            "outbox/partitions",
            "outbox/horizon",
            "adopted/each/status",
            "adopted/each/retention",
            "adopted/each/notes",
            "adopted/each/keep",
        ],
        _ => return None,
    })
}
