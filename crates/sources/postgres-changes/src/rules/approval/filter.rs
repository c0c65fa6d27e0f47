//! Records the filter under which a table is approved, and the columns that its names stand for.
//!
//! Invariant: while the filter's text stays, only `--approve` gives a name to another column, and
//! only if the name's own column has been dropped.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Approvals;
use crate::catalog::TableInfo;
use crate::config::TableConfig;
use crate::filter::may_name;
use crate::rules::stored_rules::hash_filter;

/// The filter of the `[[source.table]]` rule under which a table was approved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ApprovedFilter {
    /// The rule's `name`.
    pub(super) entry: String,
    /// The filter's hash, because its text may be private.
    pub(super) hash: String,
    /// The number of the column for each name in the filter. No column has the number 0.
    #[serde(default)]
    pub(crate) columns: BTreeMap<String, i16>,
}

impl Approvals {
    /// Returns the approved filter if it is that of `rule`.
    pub(crate) fn find_filter(&self, rule: &TableConfig) -> Option<&ApprovedFilter> {
        let hash = hash_filter(rule.filter.as_ref()?);
        self.latest()?.filter.as_ref().filter(|filter| filter.hash == hash)
    }

    /// Returns whether `rule` lacks the approved filter, and is not the entry that had it.
    pub(crate) fn has_lost_filter(&self, rule: &TableConfig) -> bool {
        let approved = self.latest().and_then(|latest| latest.filter.as_ref());
        approved.is_some_and(|it| it.entry != rule.name) && self.find_filter(rule).is_none()
    }

    /// Returns whether `new` replaces a column of the approved filter by another. Older changes may
    /// be from before that column's backfill, so it does not tell which of their rows are private.
    pub(super) fn is_filter_replaced(&self, new: &ApprovedFilter) -> bool {
        let Some(old) = self.latest().and_then(|it| it.filter.as_ref()) else { return false };
        if new.hash == old.hash {
            old.columns.iter().any(|(name, number)| new.columns.get(name) != Some(number))
        } else {
            old.has_column_beyond(new) && new.has_column_beyond(old)
        }
    }
}

impl ApprovedFilter {
    /// Returns the rule's filter, if it has one. A name goes on following its renamed column.
    pub(super) fn new(info: &TableInfo, rule: &TableConfig, old: &Approvals) -> Option<Self> {
        let condition = rule.filter.as_deref()?;
        let mut columns = old.find_filter(rule).map(|old| old.columns.clone()).unwrap_or_default();
        for column in info.columns.iter().filter(|it| may_name(condition, &it.name)) {
            if !columns.get(&column.name).is_some_and(|number| has_number(info, *number)) {
                columns.insert(column.name.clone(), column.number);
            }
        }
        Some(Self { entry: rule.name.clone(), hash: hash_filter(condition), columns })
    }

    /// Returns whether one of the filter's columns has been dropped, and another has its name.
    pub(crate) fn is_displaced(&self, info: &TableInfo) -> bool {
        let mut gone = self.columns.iter().filter(|(_, number)| !has_number(info, **number));
        gone.any(|(name, _)| info.find_column(name).is_some())
    }

    /// Takes the columns of `old` if that is the same filter.
    pub(super) fn keep_columns(&mut self, old: Option<&Self>) {
        let same = old.filter(|old| old.hash == self.hash);
        self.columns.extend(same.into_iter().flat_map(|old| old.columns.clone()));
    }

    fn has_column_beyond(&self, other: &Self) -> bool {
        self.columns.values().any(|number| other.find_name(*number).is_none())
    }

    pub(super) fn find_name(&self, number: i16) -> Option<&String> {
        self.columns.iter().find(|(_, own)| **own == number).map(|(name, _)| name)
    }

    /// Returns this filter for a table in which `find` gives each column's number.
    pub(super) fn renumber(&self, find: impl Fn(i16) -> Option<i16>) -> Self {
        let mut new = self.clone();
        new.columns.values_mut().for_each(|number| *number = find(*number).unwrap_or(0));
        new
    }
}

fn has_number(info: &TableInfo, number: i16) -> bool {
    info.columns.iter().any(|column| column.number == number)
}
