//! The result of the query that lists a fleet's members, which runs on the fleet's control
//! database.
//!
//! Invariant: an answer is whole or an error, because a missing row would remove a member.

use postrider_core::{Error, Result};

/// The maximum number of rows in an answer: ten times the largest simulated fleet.
pub const MAX_MEMBER_ROWS: usize = 100_000;
const MAX_BYTES: usize = 32 << 20;

/// The rows that the query for members has returned, as texts. The type has no `Debug`, because the
/// rows may hold passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct MemberRows {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// The rows, each with one value for each column. `None` is NULL.
    pub rows: Vec<Vec<Option<String>>>,
    bytes: usize,
}

impl MemberRows {
    /// Starts an answer with these columns.
    ///
    /// # Errors
    /// `Permanent` if there are no columns, which means that the statement is not a query.
    pub fn new(columns: Vec<String>) -> Result<Self> {
        if columns.is_empty() {
            let error = Error::permanent("the query returns no columns");
            return Err(error.with_remedy("write one SELECT"));
        }
        Ok(Self { columns, ..Self::default() })
    }

    /// Adds a row.
    ///
    /// # Errors
    /// `Permanent` beyond 100,000 rows or 32 MiB.
    pub fn push(&mut self, row: Vec<Option<String>>) -> Result<()> {
        self.bytes += size_of_val(&row[..]) + row.iter().flatten().map(String::len).sum::<usize>();
        if self.rows.len() >= MAX_MEMBER_ROWS || self.bytes > MAX_BYTES {
            let mib = MAX_BYTES >> 20;
            let text = format!("the query returns more than {MAX_MEMBER_ROWS} rows or {mib} MiB");
            return Err(Error::permanent(text).with_remedy("select less, or split the fleet"));
        }
        self.rows.push(row);
        Ok(())
    }
}
