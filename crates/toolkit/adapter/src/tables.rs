//! A source that reads the changes of tables, as commands see it.
//!
//! What lives here: what can be asked of such a source, and the answers. What does not: its slots
//! (`log.rs`), and any database.
//! Invariant: only `replace`, `store`, `approve` and `request_snapshot` write to the database.

use async_trait::async_trait;
use postrider_core::{ConsumerName, Notice, Result};
use postrider_settings::Section;

/// The key of `[[source.table]]`, which a reload can change.
pub const TABLE_KEY: &str = "table";

/// The keys of `[source]` that `init` and `reload` store in the database.
pub const STORED_KEYS: [&str; 2] = [TABLE_KEY, "exclude"];

/// The tables of an open source.
#[async_trait]
pub trait Tables: Send + Sync {
    /// Stores the entries of this `[source]`, and returns when the running relay follows them.
    async fn replace(&self, section: &Section) -> Result<()>;

    /// Stores entries that the running relay can't take, so that it waits if its own are laxer.
    async fn store(&self, section: &Section) -> Result<()>;

    /// Publishes and approves what a relay holds back for a person. It first gives `name` a
    /// sentence about each table.
    #[doc(hidden)]
    async fn approve(&self, _name: &(dyn Fn(String) + Sync)) -> Result<()> {
        Ok(())
    }

    /// Returns whether the relay's entries are those of the last `init` or `reload`.
    async fn has_stored_entries(&self) -> Result<bool>;

    /// Checks a snapshot and estimates its cost.
    async fn estimate_snapshot(&self, scope: SnapshotScope<'_>) -> Result<Estimate>;

    /// Asks the relays for a snapshot. The request is durable.
    async fn request_snapshot(&self, scope: SnapshotScope<'_>) -> Result<()>;

    /// Returns whether the log holds changes beyond this sink's checkpoint. No relay may run.
    async fn has_unread_changes(&self, sink: &str) -> Result<bool>;
}

/// Which rows a snapshot reads, and for whom.
#[derive(Clone, Copy)]
pub struct SnapshotScope<'a> {
    /// The schema and the table.
    pub table: &'a str,
    /// An SQL condition.
    pub filter: Option<&'a str>,
    /// `None` means every sink that has run.
    pub sink: Option<&'a ConsumerName>,
}

/// The size of a snapshot.
pub struct Estimate {
    /// The sinks that get it.
    pub sinks: Vec<ConsumerName>,
    /// The server's estimate of its rows.
    pub rows: u64,
    /// The size of its tables on disk.
    pub bytes: u64,
    /// What it costs the server, a sentence each.
    pub costs: Vec<String>,
}

/// What `init` would do for the tables.
pub struct TablePlan {
    /// The SQL to run.
    pub statements: Vec<String>,
    /// The tables that the entries match.
    pub tables: Vec<PlannedTable>,
    /// What matches a pattern and can't be captured, with the remedy.
    pub skipped: Vec<Notice>,
    /// What a new sink reads first; `None` if it takes no snapshot.
    pub snapshot: Option<Estimate>,
}

/// One table that matches an entry.
pub struct PlannedTable {
    /// The schema and the table.
    pub name: String,
    /// Its key's columns.
    pub key: Vec<String>,
    /// The server's estimate.
    pub rows: u64,
    /// Its size on disk.
    pub bytes: u64,
    /// What it can't do, with the remedy.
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
