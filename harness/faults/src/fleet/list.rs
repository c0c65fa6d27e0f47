//! The list of members, with the mistakes that an operator makes in it.

use std::collections::{BTreeMap, BTreeSet};

/// A wrong edit of the list. A number names a member.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mistake {
    /// The row of `to` is a copy of the row of `from`, with the same address.
    Copied { from: usize, to: usize },
    /// Two rows have each other's address.
    Swapped(usize, usize),
    /// A row has no address.
    Null(usize),
    /// The list has no row.
    Emptied,
}

impl Mistake {
    /// Returns the members whose own row is wrong.
    pub(super) fn list_stopped(self) -> Vec<usize> {
        match self {
            Self::Copied { to: member, .. } | Self::Null(member) => vec![member],
            Self::Swapped(first, second) => vec![first, second],
            Self::Emptied => Vec::new(),
        }
    }
}

pub(super) struct List {
    pub listed: BTreeSet<usize>,
    pub mistakes: Vec<Mistake>,
}

impl List {
    /// Returns each member that has a row, with the member whose database that row names.
    pub(super) fn list_rows(&self) -> BTreeMap<usize, Option<usize>> {
        let mut rows = BTreeMap::from_iter(self.listed.iter().map(|n| (*n, Some(*n))));
        for mistake in &self.mistakes {
            match *mistake {
                Mistake::Copied { from, to } => rows.extend([(to, Some(from))]),
                Mistake::Swapped(a, b) => rows.extend([(a, Some(b)), (b, Some(a))]),
                Mistake::Null(member) => rows.extend([(member, None)]),
                Mistake::Emptied => return BTreeMap::new(),
            }
        }
        rows
    }
}
