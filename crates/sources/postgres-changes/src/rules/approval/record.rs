//! Records which columns of a table each `init` has approved, and what the table then looked like.
//!
//! Invariant: an approval's LSN is read after its columns. So a change that commits at or after
//! that LSN was made to the table as the approval shows it, or to a later form of it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::catalog::{ColumnInfo, TableInfo};
use crate::config::TableConfig;
use crate::publication::member::is_sent;
use crate::rules::is_like;
use crate::rules::past::{Column, Past};
use crate::rules::stored_rules::hash_filter;

/// The most approvals that are kept for a table. A sink that is further behind may need a snapshot.
const KEPT_APPROVALS: usize = 16;

/// The columns of a table that one `init` has approved for sending.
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
    /// The names in the rule's `columns`, `hash` and `key`. A stored record may lack them.
    #[serde(default)]
    pub(super) named: Option<BTreeSet<String>>,
    /// The columns that are approved only as hashes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) hashed: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) filter: Option<ApprovedFilter>,
}

/// The filter of the `[[source.table]]` rule under which a table was approved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ApprovedFilter {
    /// The rule's `name`.
    pub(super) entry: String,
    /// The filter's hash, because its text may be private.
    pub(super) hash: String,
}

/// The recent approvals of a table, oldest first, each with the LSN at which the log then ended.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Approvals {
    pub(crate) all: Vec<(u64, Approval)>,
    /// The unapproved columns that a sink has left out. Relays store them in a separate row of
    /// `change_setup`.
    #[serde(skip)]
    pub(crate) refused: BTreeSet<Column>,
    /// Whether the approval was made in the database of which this one is a restored dump.
    #[serde(skip)]
    pub(crate) is_restored: bool,
}

/// The approvals that bear on one change.
pub(super) struct RelevantApprovals<'a> {
    /// The last approval before the change, unless the change is older than all that are kept.
    pub(super) before: Option<&'a Approval>,
    /// That approval and all later ones, oldest first. A later approval counts, because a sink
    /// may be behind.
    pub(super) since: Vec<&'a Approval>,
}

impl Approval {
    /// Approves the columns that the table's `[[source.table]]` rule sends now.
    pub(crate) fn new(info: &TableInfo, rule: &TableConfig, past: &Past) -> Self {
        let is_renamed = |it: &ColumnInfo| past.is_renamed((it.number, &it.name), rule);
        let is_wanted = |it: &ColumnInfo| {
            info.is_key(&it.name) || is_sent(info, rule, &it.name) && !is_renamed(it)
        };
        let hashed =
            info.columns.iter().filter(|it| rule.hash.contains(&it.name) || is_renamed(it));
        let filter = rule.filter.as_deref().map(hash_filter);
        Self {
            named: Some(rule.columns.iter().chain(&rule.hash).chain(&rule.key).cloned().collect()),
            hashed: hashed.map(|it| it.name.clone()).collect(),
            filter: filter.map(|hash| ApprovedFilter { entry: rule.name.clone(), hash }),
            ..Self::select(info, is_wanted)
        }
    }

    /// Approves the columns of a partition that are approved in its partitioned table, `root`. The
    /// two have the same names, but other numbers.
    pub(crate) fn inherit(partition: &TableInfo, root: &TableInfo, approvals: &Approvals) -> Self {
        let is_in = |numbers: &BTreeSet<i16>, column: &ColumnInfo| {
            root.find_column(&column.name).is_some_and(|own| numbers.contains(&own.number))
        };
        let (numbers, hashed) = (approvals.list_numbers(), approvals.list_hashed());
        let hashed = partition.columns.iter().filter(|column| is_in(&hashed, column));
        let hashed = hashed.map(|column| column.name.clone()).collect();
        Self { hashed, ..Self::select(partition, |column| is_in(&numbers, column)) }
    }

    fn select(info: &TableInfo, is_approved: impl Fn(&ColumnInfo) -> bool) -> Self {
        let logged = info.columns.iter().filter(|one| one.is_published || one.generated.is_empty());
        let describe = |column: &ColumnInfo| (column.number, column.name.clone());
        Self {
            columns: info.columns.iter().filter(|it| is_approved(it)).map(describe).collect(),
            shape: logged.map(describe).collect(),
            last_number: info.last_number,
            ..Self::default()
        }
    }

    /// Keeps only the columns that the `old` approvals have, under any name, and those that the
    /// rule did not name then and names now.
    pub(crate) fn keep_known(mut self, old: &Approvals) -> Self {
        let (numbers, before) = (old.list_numbers(), old.latest().and_then(|it| it.named.as_ref()));
        let lists = self.named.as_ref().zip(before);
        self.columns.retain(|(number, name)| {
            numbers.contains(number)
                || lists.is_some_and(|(now, before)| now.contains(name) && !before.contains(name))
        });
        self
    }

    /// Keeps only the columns and names that `old` has too, and shows none that it only hashes.
    pub(super) fn keep_only(mut self, old: &Self) -> Self {
        self.columns.retain(|(number, name)| {
            let mut same = old.columns.iter().filter(|it| it.0 == *number);
            same.any(|it| !old.hashed.contains(&it.1) || self.hashed.contains(name))
        });
        self.named = self.named.zip(old.named.as_ref()).map(|(now, before)| &now & before);
        self
    }

    /// Returns the names of this approval's columns that are not among the approved `numbers`.
    pub(crate) fn list_new(&self, numbers: &BTreeSet<i16>) -> Vec<String> {
        let new = self.columns.iter().filter(|(number, _)| !numbers.contains(number));
        new.map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn list_numbers(&self) -> BTreeSet<i16> {
        self.columns.iter().map(|(number, _)| *number).collect()
    }

    fn has(&self, number: i16) -> bool {
        self.columns.range((number, String::new())..).next().is_some_and(|it| it.0 == number)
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

    /// Returns the columns that are approved now.
    pub(crate) fn list_numbers(&self) -> BTreeSet<i16> {
        self.latest().map(Approval::list_numbers).unwrap_or_default()
    }

    /// Returns the columns that are approved now, but only as hashes.
    pub(crate) fn list_hashed(&self) -> BTreeSet<i16> {
        let Some(latest) = self.latest() else { return BTreeSet::new() };
        let hashed = latest.columns.iter().filter(|(_, name)| latest.hashed.contains(name));
        hashed.map(|(number, _)| *number).collect()
    }

    /// Returns the approved filter, if a rename has since taken the table out of that rule.
    pub(crate) fn find_former_filter(&self, table: &str) -> Option<&ApprovedFilter> {
        self.latest()?.filter.as_ref().filter(|it| !is_like(&it.entry, table))
    }

    /// Transfers the latest approval to the table after a dump and restore, which can renumber the
    /// columns. A dump has only their names, so nothing is approved if any of those has changed,
    /// and no name is approved under which a sink has left out another column.
    /// `generated` has the numbers of the generated columns, which `shape` may lack.
    pub(crate) fn carry(&self, restored: &[Column], generated: &[i16]) -> Self {
        let unapproved = Self { is_restored: true, ..Self::default() };
        let Some(old) = self.latest() else { return unapproved };
        let mut shape = restored.to_vec();
        shape.retain(|(at, name)| {
            !generated.contains(at) || old.shape.iter().any(|it| it.1 == *name)
        });
        if old.shape.iter().map(|it| &it.1).ne(shape.iter().map(|it| &it.1)) {
            return unapproved;
        }
        let is_approved = |(_, name): &&Column| {
            old.columns.iter().any(|it| it.1 == *name)
                && self.refused.iter().all(|it| it.1 != *name || old.has(it.0))
        };
        let columns = restored.iter().filter(is_approved).cloned().collect();
        let new = Approval { columns, shape, last_number: 0, ..old.clone() };
        Self { all: vec![(0, new)], is_restored: true, ..Self::default() }
    }

    /// Returns these approvals with `new` added, or `None` if the latest approval equals `new`.
    pub(crate) fn add(&self, at: u64, new: Approval) -> Option<Self> {
        let kept = &self.all[self.all.len().saturating_sub(KEPT_APPROVALS - 1)..];
        let is_new = self.is_restored || self.latest() != Some(&new);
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
            if approval.has(number) {
                return true;
            }
            if approval.has_in_shape(number) {
                return false;
            }
        }
        false
    }
}
