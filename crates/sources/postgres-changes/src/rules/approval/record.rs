//! Records which columns of a table each `init` has approved, and what the table then looked like.
//!
//! Invariant: an approval's LSN is read after its columns. So a change that commits at or after
//! that LSN was made to the table as the approval shows it, or to a later form of it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::catalog::ColumnInfo;
use crate::publication::matched::MatchedTable;
use crate::publication::member::is_sent;
use crate::rules::past::Column;

/// The most approvals that are kept for a table. A sink that is further behind may need a snapshot.
const KEPT_APPROVALS: usize = 16;

/// The columns of a table that one `init` has approved for sending, as the setting `strict`
/// requires.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Approval {
    /// The approved columns.
    pub(super) columns: BTreeSet<Column>,
    /// All columns that the table had at the approval, in the order of their numbers, except
    /// generated columns that the log lacks.
    pub(super) shape: Vec<Column>,
    /// The highest column number that the table had used. A stored record may lack it.
    #[serde(default)]
    pub(super) last_number: i16,
}

/// The recent approvals of a table, oldest first, each with the LSN at which the log then ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Approvals {
    pub(crate) all: Vec<(u64, Approval)>,
    /// The columns for whose approval a sink has waited. Relays store them in a separate row of
    /// `change_setup`.
    #[serde(skip)]
    pub(crate) refused: BTreeSet<Column>,
}

/// The approvals that bear on one change.
pub(super) struct RelevantApprovals<'a> {
    /// The last approval before the change, unless the change is older than all that are kept.
    pub(super) before: Option<&'a Approval>,
    /// That approval and all later ones, oldest first. A later approval counts, because a sink
    /// waits at a change until its columns are approved.
    pub(super) since: Vec<&'a Approval>,
}

impl Approval {
    /// Approves the columns that the table's `[[source.table]]` rule sends now.
    pub(crate) fn new(MatchedTable { info, chosen, key, .. }: &MatchedTable) -> Self {
        let rule = &chosen.rule;
        let sent = info.columns.iter().filter(|ColumnInfo { name, number, .. }| {
            key.contains(name)
                || is_sent(info, rule, name)
                    && !chosen.history.past.is_renamed((*number, name), rule)
        });
        let logged = info.columns.iter().filter(|one| one.is_published || one.generated.is_empty());
        let describe = |column: &ColumnInfo| (column.number, column.name.clone());
        Self {
            columns: sent.map(describe).collect(),
            shape: logged.map(describe).collect(),
            last_number: info.last_number,
        }
    }

    /// Returns the names of this approval's columns that the latest of the `old` approvals lacks.
    pub(crate) fn list_new(&self, old: &Approvals) -> Vec<String> {
        let is_new =
            |column: &&Column| old.latest().is_none_or(|old| !old.columns.contains(column));
        self.columns.iter().filter(is_new).map(|(_, name)| name.clone()).collect()
    }

    /// Returns the name under which the column is approved, or `None` if it is not approved.
    pub(super) fn find_approved_name(&self, number: i16) -> Option<&str> {
        let (found, name) = self.columns.range((number, String::new())..).next()?;
        (*found == number).then_some(name)
    }

    /// Returns whether `shape` has the column.
    pub(super) fn has_in_shape(&self, number: i16) -> bool {
        self.shape.binary_search_by_key(&number, |(own, _)| *own).is_ok()
    }

    /// Returns whether the column was added after this approval. Without a stored `last_number`,
    /// that is also assumed of a last column which was dropped before it.
    pub(super) fn is_older_than(&self, number: i16) -> bool {
        number > self.last_number && self.shape.last().is_none_or(|(last, _)| number > *last)
    }
}

impl Approvals {
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn latest(&self) -> Option<&Approval> {
        self.all.last().map(|(_, approval)| approval)
    }

    /// Returns these approvals with `new` added, or `None` if the latest approval equals `new`.
    pub(crate) fn add(&self, at: u64, new: Approval) -> Option<Self> {
        let kept = &self.all[self.all.len().saturating_sub(KEPT_APPROVALS - 1)..];
        let is_new = self.latest() != Some(&new);
        is_new.then(|| Self { all: [kept, &[(at, new)]].concat(), ..Self::default() })
    }

    /// Returns the approvals that bear on a change which commits at the LSN `commit`.
    pub(super) fn select_relevant(&self, commit: u64) -> RelevantApprovals<'_> {
        let before = self.all.iter().rposition(|(at, _)| *at <= commit);
        RelevantApprovals {
            before: before.map(|index| &self.all[index].1),
            since: self.all[before.unwrap_or(0)..].iter().map(|(_, one)| one).collect(),
        }
    }
}

impl RelevantApprovals<'_> {
    /// Returns whether the last approval that saw the column has approved it. So a column that a
    /// person hides later is withheld from earlier changes too.
    pub(super) fn is_approved(&self, number: i16) -> bool {
        for approval in self.since.iter().rev() {
            if approval.find_approved_name(number).is_some() {
                return true;
            }
            if approval.has_in_shape(number) {
                return false;
            }
        }
        false
    }

    /// Returns whether any of the approvals has the column under this name.
    pub(super) fn is_approved_as(&self, number: i16, name: &str) -> bool {
        self.since.iter().any(|approval| approval.find_approved_name(number) == Some(name))
    }
}
