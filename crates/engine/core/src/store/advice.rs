//! What a store or source reports about its database.

use crate::Notice;

/// Which parts of an [`Advice`] the caller reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdviceScope {
    /// Only `attention`. A source may skip the queries that find weaknesses.
    Problems,
    /// Problems and weaknesses.
    All,
}

/// What a source has found about its database. Each notice is one sentence that includes the
/// remedy.
#[derive(Debug, Default)]
pub struct Advice {
    /// The problems that need an operator's attention now.
    pub attention: Vec<Notice>,
    /// The weaknesses in the database's setup, which are reported as warnings.
    pub weaker: Vec<Notice>,
}
