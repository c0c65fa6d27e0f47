//! What a store or source reports about its database.

use crate::Notice;

/// The source's own findings, one sentence each, with the remedy.
#[derive(Debug, Default)]
pub struct Advice {
    /// Current problems.
    pub attention: Vec<Notice>,
    /// Weaknesses in the database's setup.
    pub weaker: Vec<Notice>,
}
