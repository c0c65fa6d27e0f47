//! What commands can ask of a source that captures the changes of tables.
//!
//! Invariant: only `replace`, `store`, `approve` and `request_snapshot` write to the database.

use async_trait::async_trait;
use postrider_core::{ConsumerName, Notice, Result};
use postrider_settings::Section;

/// The key of `[[source.table]]`, which a reload can change.
pub const TABLE_KEY: &str = "table";

/// The keys of `[source]` that `init` and `reload` store in the database.
pub const STORED_KEYS: [&str; 2] = [TABLE_KEY, "exclude"];

/// The captured tables of an open source.
#[async_trait]
pub trait Tables: Send + Sync {
    /// Stores the `[[source.table]]` entries of `section`, and returns once the running relay
    /// follows them.
    async fn replace(&self, section: &Section) -> Result<()>;

    /// Stores `[[source.table]]` entries that the running relay cannot apply before a restart. That
    /// relay then waits if its own entries are less strict than the stored ones.
    async fn store(&self, section: &Section) -> Result<()>;

    /// Publishes and approves the tables and columns that a relay holds back until a person
    /// approves them. Before that, calls `name` with a sentence about each table.
    #[doc(hidden)]
    async fn approve(&self, _name: &(dyn Fn(String) + Sync)) -> Result<()> {
        Ok(())
    }

    /// Returns whether the relay's `[[source.table]]` entries equal the entries that the last
    /// `init` or `reload` stored.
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
    /// The sink that gets the rows. `None` means every sink that has run.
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
    /// The tables that the `[[source.table]]` entries match.
    pub tables: Vec<PlannedTable>,
    /// A notice, with its remedy, for each table that matches a pattern but cannot be captured.
    pub skipped: Vec<Notice>,
    /// The snapshot that a new sink starts with. `None` if a new sink takes no snapshot.
    pub snapshot: Option<Estimate>,
}

/// One table that matches a `[[source.table]]` entry.
pub struct PlannedTable {
    /// The table's name, with its schema.
    pub name: String,
    /// The columns of the table's key.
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
