//! The answer of a control database to the query for a fleet's members.
//!
//! Invariant: an answer is whole or an error, because a missing row would remove a member.

use postrider_core::{Error, Result};

/// The most rows of an answer: ten times the largest simulated fleet.
pub const MAX_MEMBER_ROWS: usize = 100_000;
const MAX_BYTES: usize = 32 << 20;

/// Rows of texts. It has no `Debug`, because they may hold passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct MemberRows {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// One value for each column; `None` is NULL.
    pub rows: Vec<Vec<Option<String>>>,
    bytes: usize,
}

impl MemberRows {
    /// Starts an answer with these columns.
    ///
    /// # Errors
    /// `Permanent` without columns: the statement is no query.
    pub fn new(columns: Vec<String>) -> Result<Self> {
        if columns.is_empty() {
            return Err(Error::permanent("the query returns no columns; write one SELECT"));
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
            return Err(Error::permanent(format!(
                "the query returns more than {MAX_MEMBER_ROWS} rows or {} MiB; select less, or \
                 split the fleet",
                MAX_BYTES >> 20
            )));
        }
        self.rows.push(row);
        Ok(())
    }
}
