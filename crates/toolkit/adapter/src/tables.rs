//! What commands can ask of a source that captures the changes of tables.
//!
//! Invariant: only `replace`, `store`, `approve` and `request_snapshot` write to the database.

use async_trait::async_trait;
use postrider_core::{ConsumerName, Notice, Result};
use postrider_settings::Section;

/// The name of the setting in `[source]` that holds the `[[source.table]]` rules. A reload can
/// change these rules.
pub const TABLE_KEY: &str = "table";

/// The settings of `[source]` that `init` and `reload` store in the database.
pub const STORED_KEYS: [&str; 2] = [TABLE_KEY, "exclude"];

/// The captured tables of an open source.
#[async_trait]
pub trait Tables: Send + Sync {
    /// Stores the `[[source.table]]` rules of `section` in the database, and returns once the
    /// running relay follows them.
    async fn replace(&self, section: &Section) -> Result<()>;

    /// Stores `[[source.table]]` rules that the running relay cannot apply before a restart. If
    /// that relay's own rules are less strict than the stored ones, it waits instead of delivering
    /// rows under its own rules.
    async fn store(&self, section: &Section) -> Result<()>;

    /// Approves the tables and columns that the file newly names, and those that match the
    /// patterns in `tables`, and adds them to the publication. Before that, it calls `report` with
    /// each table and its columns.
    async fn approve(&self, _tables: &[String], _report: &(dyn Fn(String) + Sync)) -> Result<()> {
        Ok(())
    }

    /// Returns whether the relay's `[[source.table]]` rules equal the rules that the last `init` or
    /// `reload` stored in the database.
    async fn has_stored_entries(&self) -> Result<bool>;

    /// Checks that a snapshot is possible, and estimates its cost.
    async fn estimate_snapshot(&self, scope: SnapshotScope<'_>) -> Result<Estimate>;

    /// Asks the relays for a snapshot. The request is durable.
    async fn request_snapshot(&self, scope: SnapshotScope<'_>) -> Result<()>;

    /// Returns whether the log holds changes beyond this sink's checkpoint. Call it only while no
    /// relay runs.
    async fn has_unread_changes(&self, sink: &str) -> Result<bool>;
}

/// The rows that a snapshot reads, and the sinks that get them.
#[derive(Clone, Copy)]
pub struct SnapshotScope<'a> {
    /// The table's name, with its schema.
    pub table: &'a str,
    /// An SQL condition that selects the rows. `None` means all rows.
    pub filter: Option<&'a str>,
    /// The sink that gets the rows. `None` means every sink that has run at least once.
    pub sink: Option<&'a ConsumerName>,
}

/// The estimated size and cost of a snapshot.
pub struct Estimate {
    /// The sinks that get the snapshot.
    pub sinks: Vec<ConsumerName>,
    /// The server's estimate of the number of rows.
    pub rows: u64,
    /// The size of the snapshot's tables on disk.
    pub bytes: u64,
    /// One sentence for each cost that the snapshot causes on the server.
    pub costs: Vec<String>,
}

/// What `init` would do to capture the configured tables.
pub struct TablePlan {
    /// The SQL to run.
    pub statements: Vec<String>,
    /// The tables that the `[[source.table]]` rules match.
    pub tables: Vec<PlannedTable>,
    /// A notice, with its remedy, for each table that matches a pattern but cannot be captured.
    pub skipped: Vec<Notice>,
    /// The snapshot that a new sink starts with. `None` if a new sink takes no snapshot.
    pub snapshot: Option<Estimate>,
}

/// One table that matches a `[[source.table]]` rule.
pub struct PlannedTable {
    /// The table's name, with its schema.
    pub name: String,
    /// The columns from which the key of the table's events is built. Empty if the table has no
    /// key.
    pub key: Vec<String>,
    /// The server's estimate of the number of rows.
    pub rows: u64,
    /// The table's size on disk.
    pub bytes: u64,
    /// A notice, with its remedy, for each limitation of capturing this table.
    pub notes: Vec<Notice>,
}

impl TablePlan {
    /// Returns the notes of all tables.
    pub fn list_notes(&self) -> Vec<Notice> {
        let list = |table: &PlannedTable| {
            let prefix = format!("table {:?}: ", table.name);
            Vec::from_iter(table.notes.iter().map(|note| note.clone().prefixed(&prefix)))
        };
        self.tables.iter().flat_map(list).chain(self.skipped.iter().cloned()).collect()
    }

    /// Returns the statements as one transaction.
    pub fn format_sql(&self) -> String {
        let statements = self.statements.iter().map(|sql| format!("{sql};\n"));
        format!("BEGIN;\n{}COMMIT;\n", statements.collect::<String>())
    }
}
