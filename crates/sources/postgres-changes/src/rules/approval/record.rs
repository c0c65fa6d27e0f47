//! Records which columns of a table each `init` has approved, and what the table then looked like.
//!
//! Invariant: an approval's LSN is read after its columns. So a change that commits at or after
//! that LSN was made to the table as the approval shows it, or to a later form of it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::filter::ApprovedFilter;
use crate::catalog::history::{FoundColumns, TableHistory};
use crate::catalog::{ColumnInfo, TableInfo};
use crate::config::TableConfig;
use crate::publication::member::is_sent;
use crate::rules::is_like;
use crate::rules::past::Column;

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
    /// The names that a rule has ever had in `columns`, `hash` and `key`. A stored record may lack
    /// them.
    #[serde(default)]
    pub(super) named: Option<BTreeSet<String>>,
    /// The columns that are approved only as hashes.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) hashed: BTreeSet<String>,
    /// [`ColumnInfo::attributes`] of the columns that have any. A stored record may lack them.
    #[serde(default)]
    pub(super) attributes: Option<BTreeMap<i16, String>>,
    /// The LSN from which a column is approved, unless it has been since the first approval.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) starts: BTreeMap<i16, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) filter: Option<ApprovedFilter>,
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
    commit: u64,
    /// The last approval before the change, unless the change is older than all that are kept.
    pub(super) before: Option<&'a Approval>,
    /// That approval and all later ones, oldest first. A later approval counts, because it may
    /// have withdrawn a column.
    pub(super) since: Vec<&'a Approval>,
}

impl Approval {
    /// Approves the columns that the table's `[[source.table]]` rule sends now.
    pub(crate) fn new(info: &TableInfo, rule: &TableConfig, history: &TableHistory) -> Self {
        let is_renamed = |it: &ColumnInfo| history.past.is_renamed((it.number, &it.name), rule);
        let is_wanted = |it: &ColumnInfo| {
            info.is_key(&it.name) || is_sent(info, rule, &it.name) && !is_renamed(it)
        };
        let hashed =
            info.columns.iter().filter(|it| rule.hash.contains(&it.name) || is_renamed(it));
        Self {
            named: Some(rule.columns.iter().chain(&rule.hash).chain(&rule.key).cloned().collect()),
            hashed: hashed.map(|it| it.name.clone()).collect(),
            filter: ApprovedFilter::new(info, rule, &history.approvals),
            ..Self::select(info, is_wanted)
        }
    }

    /// Approves the columns of a partition that are approved in its partitioned table, `root`. The
    /// two have the same names, but other numbers.
    pub(crate) fn inherit(partition: &TableInfo, root: &TableInfo, approvals: &Approvals) -> Self {
        let own = Self::select(partition, |_| false);
        let Some(old) = approvals.latest() else { return own };
        let find = |number: i16| {
            let column = root.columns.iter().find(|it| it.number == number)?;
            partition.find_column(&column.name).map(|it| (it.number, it.name.clone()))
        };
        Self { shape: own.shape, last_number: own.last_number, ..old.renumber(find) }
    }

    /// Returns this approval, without its shape, for a table in which `find` gives each column.
    fn renumber(&self, find: impl Fn(i16) -> Option<Column>) -> Self {
        let hashed = self.list_hashed().into_iter().filter_map(&find);
        let attributes = self.attributes.as_ref().map(|all| {
            all.iter().filter_map(|(at, hash)| Some((find(*at)?.0, hash.clone()))).collect()
        });
        Self {
            columns: self.columns.iter().filter_map(|it| find(it.0)).collect(),
            named: self.named.clone(),
            hashed: hashed.map(|(_, name)| name).collect(),
            attributes,
            starts: self.starts.iter().filter_map(|(at, lsn)| Some((find(*at)?.0, *lsn))).collect(),
            filter: self.filter.as_ref().map(|it| it.renumber(|at| Some(find(at)?.0))),
            ..Self::default()
        }
    }

    fn select(info: &TableInfo, is_approved: impl Fn(&ColumnInfo) -> bool) -> Self {
        let logged = info.columns.iter().filter(|one| one.is_published || one.generated.is_empty());
        let describe = |column: &ColumnInfo| (column.number, column.name.clone());
        let composite = info.columns.iter().filter(|it| !it.attributes.is_empty());
        Self {
            attributes: Some(composite.map(|it| (it.number, it.attributes.clone())).collect()),
            columns: info.columns.iter().filter(|it| is_approved(it)).map(describe).collect(),
            shape: logged.map(describe).collect(),
            last_number: info.last_number,
            ..Self::default()
        }
    }

    /// Keeps only the columns that the `old` approval has, under any name, and those that the rule
    /// names for the first time.
    pub(crate) fn keep_known(mut self, old: &Self) -> Self {
        let is_new = |name: &String| {
            let lists = self.named.as_ref().zip(old.named.as_ref());
            lists.is_some_and(|(now, before)| now.contains(name) && !before.contains(name))
        };
        let kept = self.columns.iter().filter(|it| self.continues(old, it) || is_new(&it.1));
        self.columns = kept.cloned().collect();
        self.filter.iter_mut().for_each(|filter| filter.keep_columns(old.filter.as_ref()));
        self
    }

    /// Keeps only the columns that `old` has too. A name that is new stays so for a later `init`.
    pub(super) fn keep_only(self, old: &Self) -> Self {
        Self { named: old.named.clone(), ..self }.keep_known(old)
    }

    /// Returns whether `old` has approved all that this approval sends of one of its columns.
    fn continues(&self, old: &Self, (number, name): &Column) -> bool {
        let attributes = self.find_attributes(*number);
        old.find_name(*number)
            .is_some_and(|it| !old.hashed.contains(it) || self.hashed.contains(name))
            && old.fits(*number, attributes)
    }

    fn find_attributes(&self, number: i16) -> &str {
        self.attributes.as_ref().and_then(|all| all.get(&number)).map_or("", String::as_str)
    }

    /// Returns whether the column was approved with these attributes of composite types.
    pub(super) fn fits(&self, number: i16, attributes: &str) -> bool {
        self.attributes.is_none() || self.find_attributes(number) == attributes
    }

    fn list_hashed(&self) -> BTreeSet<i16> {
        let hashed = self.columns.iter().filter(|(_, name)| self.hashed.contains(name));
        hashed.map(|(number, _)| *number).collect()
    }

    /// Returns the names of this approval's columns that are not among the approved `numbers`.
    pub(crate) fn list_new(&self, numbers: &BTreeSet<i16>) -> Vec<String> {
        let new = self.columns.iter().filter(|(number, _)| !numbers.contains(number));
        new.map(|(_, name)| name.clone()).collect()
    }

    pub(crate) fn list_numbers(&self) -> BTreeSet<i16> {
        self.columns.iter().map(|(number, _)| *number).collect()
    }

    /// Returns the approved columns that the table can send as it is now.
    pub(crate) fn list_valid(&self, info: &TableInfo) -> BTreeSet<i16> {
        let is_displaced = self.filter.as_ref().is_some_and(|filter| filter.is_displaced(info));
        let fitting = info.columns.iter().filter(|it| self.fits(it.number, &it.attributes));
        fitting.map(|it| it.number).filter(|number| !is_displaced && self.has(*number)).collect()
    }

    fn has(&self, number: i16) -> bool {
        self.find_name(number).is_some()
    }

    /// Returns the name under which a column was approved.
    fn find_name(&self, number: i16) -> Option<&String> {
        let next = self.columns.range((number, String::new())..).next();
        next.filter(|it| it.0 == number).map(|(_, name)| name)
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

    pub(crate) fn latest(&self) -> Option<&Approval> {
        self.all.last().map(|(_, approval)| approval)
    }

    /// Returns the columns that are approved now.
    pub(crate) fn list_numbers(&self) -> BTreeSet<i16> {
        self.latest().map(Approval::list_numbers).unwrap_or_default()
    }

    /// Returns the names under which the columns were last approved.
    pub(crate) fn list_names(&self) -> BTreeSet<String> {
        self.latest().iter().flat_map(|it| &it.columns).map(|(_, name)| name.clone()).collect()
    }

    /// Returns the columns that are approved now, but only as hashes.
    pub(crate) fn list_hashed(&self) -> BTreeSet<i16> {
        self.latest().map(Approval::list_hashed).unwrap_or_default()
    }

    /// Returns the LSNs from which single columns are approved.
    pub(crate) fn list_starts(&self) -> impl Iterator<Item = u64> {
        self.latest().into_iter().flat_map(|latest| latest.starts.values().copied())
    }

    /// Returns the approved filter, if a rename has since taken the table out of that rule.
    pub(crate) fn find_former_filter(&self, table: &str) -> Option<&ApprovedFilter> {
        self.latest()?.filter.as_ref().filter(|it| !is_like(&it.entry, table))
    }

    /// Gives the latest approval to the `found` columns of the same names.
    pub(crate) fn transfer(&self, found: &FoundColumns) -> Self {
        let Some(old) = self.latest() else { return Self::default() };
        let is_in_shape = |name: &String| old.shape.iter().any(|it| it.1 == *name);
        let find = |number: i16| {
            let name = match old.shape.iter().chain(&old.columns).find(|it| it.0 == number) {
                Some((_, name)) => name,
                // The shape lacks the dropped columns, and the generated ones that the log lacks.
                None => old.filter.as_ref()?.find_name(number).filter(|it| !is_in_shape(it))?,
            };
            found.all.iter().find(|it| it.1 == *name).cloned()
        };
        let mut shape = found.all.clone();
        shape.retain(|(at, name)| !found.generated.contains(at) || is_in_shape(name));
        let new = Approval { shape, starts: BTreeMap::new(), ..old.renumber(find) };
        Self { all: vec![(0, new)], refused: self.refused.clone(), is_restored: false }
    }

    /// Transfers the latest approval to the table after a dump and restore, which can renumber the
    /// columns. A dump has only their names, so nothing is approved if any of those has changed,
    /// and no name is approved under which a sink has left out another column.
    pub(crate) fn carry(&self, restored: &FoundColumns) -> Self {
        let unapproved = Self { is_restored: true, ..Self::default() };
        let Some((old, (_, mut new))) = self.latest().zip(self.transfer(restored).all.pop()) else {
            return unapproved;
        };
        let is_filtered_on = |(number, name): &Column| {
            old.filter.as_ref().and_then(|it| it.columns.get(name)).is_some_and(|own| own != number)
        };
        if old.shape.iter().map(|it| &it.1).ne(new.shape.iter().map(|it| &it.1))
            || self.refused.iter().any(|it| is_filtered_on(it) && !old.has_in_shape(it.0))
        {
            return unapproved;
        }
        new.columns
            .retain(|(_, name)| self.refused.iter().all(|it| it.1 != *name || old.has(it.0)));
        Self { all: vec![(0, new)], ..unapproved }
    }

    /// Returns these approvals with `new` added as of the LSN `at`, or `None` if that changes
    /// nothing.
    pub(crate) fn add(&self, at: u64, mut new: Approval) -> Option<Self> {
        if let Some(old) = self.latest() {
            // A name is new only once, so a file that is rolled back and forward approves nothing.
            new.named.iter_mut().for_each(|all| all.extend(old.named.iter().flatten().cloned()));
            let has_other_rows = self.is_filter_replaced(&new);
            for column in &new.columns {
                let is_kept = new.continues(old, column) && !has_other_rows;
                if let Some(start) = if is_kept { old.starts.get(&column.0) } else { Some(&at) } {
                    // A partition has the starts of its table.
                    new.starts.entry(column.0).or_insert(*start);
                }
            }
        }
        let kept = &self.all[self.all.len().saturating_sub(KEPT_APPROVALS - 1)..];
        let is_new = self.is_restored || self.latest() != Some(&new);
        is_new.then(|| Self { all: [kept, &[(at, new)]].concat(), ..Self::default() })
    }

    /// Returns the approvals that bear on a change which commits at the LSN `commit`.
    pub(super) fn select_relevant(&self, commit: u64) -> RelevantApprovals<'_> {
        let before = self.all.iter().rposition(|(at, _)| *at <= commit);
        RelevantApprovals {
            commit,
            before: before.map(|index| &self.all[index].1),
            since: self.all[before.unwrap_or(0)..].iter().map(|(_, one)| one).collect(),
        }
    }
}

impl RelevantApprovals<'_> {
    /// Returns the last approval that saw the column, if it has approved it. So a column that a
    /// person hides later is withheld from earlier changes too.
    pub(super) fn find(&self, number: i16) -> Option<&Approval> {
        let last = self.since.iter().rev().find(|it| it.has(number) || it.has_in_shape(number));
        last.copied().filter(|approval| approval.has(number))
    }

    /// Returns whether the column's approval is older than the change, and covers a value with
    /// these attributes.
    pub(super) fn allows(&self, number: i16, attributes: &str) -> bool {
        self.find(number).is_some_and(|approval| {
            approval.starts.get(&number).is_none_or(|start| *start <= self.commit)
                && approval.fits(number, attributes)
        })
    }
}
