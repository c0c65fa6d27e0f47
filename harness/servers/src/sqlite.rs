//! The oldest SQLite with which an application can use a file of Postrider's.

use std::path::PathBuf;

use crate::programs;

/// Its release in conda-forge.
pub const OLDEST: &str = "3.37.0";

/// Returns the folder that has its `bin/sqlite3`.
pub fn locate_oldest() -> PathBuf {
    programs::cache_folder(&format!("sqlite-{OLDEST}"))
}
