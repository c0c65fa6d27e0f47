//! What `init --sql` asks of a source: a script for the application's own migration tool.

use postrider_core::{Error, Result};

/// The migration script that `init --sql` asks for.
#[derive(Debug, Clone, Copy)]
pub struct Migration<'a> {
    /// The schema version that the database has, or 0 if it has no tables.
    pub from: u16,
    /// Further statements that the script runs in the same transaction, such as those that set up
    /// the capture of tables (`TablePlan`).
    pub statements: &'a [String],
}

impl Migration<'_> {
    /// Returns the first line of a script that leads to version `to`.
    ///
    /// # Errors
    /// `Permanent` if the database's version is newer.
    pub fn format_heading(&self, database: &str, to: i64) -> Result<String> {
        let from = self.from;
        if i64::from(from) > to {
            return Err(Error::permanent(format!(
                "--from-version is {from}, but this program knows versions of {database} only up \
                 to {to}"
            ))
            .with_remedy("correct the number, or install the newer program"));
        }
        Ok(format!(
            "-- Postrider on {database}, schema version {to}. Print the next upgrade with \
             --from-version {to}.\n"
        ))
    }
}
