//! How to open the store.
//!
//! Invariant: every default is safe; impossible values are refused before any file is touched.

use std::path::PathBuf;
use std::time::Duration;

use postrider_core::{Result, SchemaOnOpen};
use postrider_settings::units::{DECADE, PARTITIONS};
use postrider_settings::{Settings, choices};

use crate::ClockOffset;

/// When a commit counts as durable: SQLite's `PRAGMA synchronous`, in WAL mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Synchronous {
    /// On the disk: survives a power cut. The default, and what the guarantees ask for.
    #[default]
    Full,
    /// With the operating system: survives `kill -9`; a power cut may undo the last commits.
    Normal,
}

choices!(Synchronous { Full = "full", Normal = "normal" });

/// An outbox in a SQLite database, beside the application's own tables.
///
/// The settings of a [`SqliteStore`](crate::SqliteStore).
#[derive(Debug, Clone, Settings)]
#[non_exhaustive]
pub struct SqliteConfig {
    /// The path of the database file. In `postrider.toml` it may start with `sqlite:`.
    ///
    /// A missing file is created. A path that starts with `file:` is read as SQLite's URI.
    #[setting(required, key = "url", shape = Secret)]
    pub path: PathBuf,
    /// The number of partitions for a new outbox. It does not change an existing outbox.
    ///
    /// See [`raise_partitions`](crate::SqliteStore::raise_partitions).
    #[setting(default = "8", range = PARTITIONS)]
    pub partitions: u32,
    /// How long to wait for another connection's write lock.
    #[setting(default = "5s", range = 0..=DECADE)]
    pub busy_timeout: Duration,
    /// How durable the store's commits are: `full` survives a power cut, `normal` survives only a
    /// process crash.
    pub synchronous: Synchronous,
    /// The number of connections for reading.
    #[setting(default = "4", range = 1..=1_000)]
    pub readers: usize,
    /// The maximum size of the database file, in bytes. A write beyond it fails as if the disk were
    /// full.
    #[setting(skip)]
    pub max_file_size: Option<u64>,
    /// What to do on opening if the tables are missing or have an older version.
    #[setting(skip)]
    pub on_open: SchemaOnOpen,
    /// For tests only: shifts the store's time.
    #[setting(skip)]
    pub clock_offset: ClockOffset,
}

impl SqliteConfig {
    /// Checks the settings without touching any file.
    ///
    /// # Errors
    /// `Permanent`, starting with the setting's name.
    pub fn check(&self) -> Result<()> {
        self.check_ranges()
    }
}
