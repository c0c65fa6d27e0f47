//! Records the filter under which a table is approved, and the columns that its names stand for.
//!
//! Invariant: while the filter's text stays, only `--approve` gives a name to another column.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Approval, Approvals};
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

    /// Returns the LSN since which the filter of `rule` is the approved one, if it is.
    pub(crate) fn find_filter_start(&self, rule: &TableConfig) -> Option<u64> {
        let hash = &self.find_filter(rule)?.hash;
        let has_it = |one: &Approval| one.filter.as_ref().is_some_and(|it| it.hash == *hash);
        self.all.iter().rev().take_while(|(_, one)| has_it(one)).last().map(|(at, _)| *at)
    }

    /// Returns whether the filter of `new` has another column in place of one that was dropped, or
    /// has lost its name. Older changes may be from before that column's backfill, and the former
    /// filter can't be relied on either, so nothing tells which of their rows are private.
    pub(super) fn is_filter_replaced(&self, new: &Approval) -> bool {
        let filters = self.latest().and_then(|it| it.filter.as_ref()).zip(new.filter.as_ref());
        let Some((old, filter)) = filters else { return false };
        if filter.hash == old.hash {
            return old.columns.iter().any(|(name, at)| filter.columns.get(name) != Some(at));
        }
        let is_dropped = |at: &i16| !new.has_in_shape(*at) && filter.find_name(*at).is_none();
        old.columns.values().any(is_dropped)
            && filter.columns.values().any(|at| old.find_name(*at).is_none())
    }
}

impl ApprovedFilter {
    /// Returns the rule's filter, if it has one. A name that no column has now goes on following
    /// its renamed column.
    pub(super) fn new(info: &TableInfo, rule: &TableConfig, old: &Approvals) -> Option<Self> {
        let condition = rule.filter.as_deref()?;
        let mut columns = old.find_filter(rule).map(|old| old.columns.clone()).unwrap_or_default();
        let named = info.columns.iter().filter(|it| may_name(condition, &it.name));
        columns.extend(named.map(|column| (column.name.clone(), column.number)));
        Some(Self { entry: rule.name.clone(), hash: hash_filter(condition), columns })
    }

    /// Returns whether another column has taken one of the filter's names. Either of the two may be
    /// the one that the application now keeps up to date.
    pub(crate) fn is_displaced(&self, info: &TableInfo) -> bool {
        let mut all = self.columns.iter();
        all.any(|(name, number)| info.find_column(name).is_some_and(|it| it.number != *number))
    }

    /// Takes the columns of `old` if that is the same filter.
    pub(super) fn keep_columns(&mut self, old: Option<&Self>) {
        let same = old.filter(|old| old.hash == self.hash);
        self.columns.extend(same.into_iter().flat_map(|old| old.columns.clone()));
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
