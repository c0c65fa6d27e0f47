//! Protects columns that older changes in the log still have, but the table no longer has.
//!
//! After a column was dropped or renamed, the operator corrects the `[[source.table]]` rule. Older
//! changes still have the column, and the log gives no column numbers by which it could be
//! recognised.
//!
//! Invariant: a column that is gone is hidden if a rule ever protected its name, if it may be a
//! protected column under another name, or if it needed an approval and never had one.

use std::collections::BTreeSet;

use postrider_postgres_replication::pgoutput::Relation;

use super::renames::has_column;
use crate::catalog::TableInfo;
use crate::config::TableConfig;
use crate::rules::past::Column;
use crate::session::state::TableSchema;

/// What is known of a table's earlier columns and key.
pub(crate) struct TablePast {
    /// The schema that was last sent. It has no columns if only `init` has seen the table.
    pub(crate) schema: Option<TableSchema>,
    /// The column names that the table's `[[source.table]]` rules have ever had in `hide` or
    /// `hash`.
    pub(crate) protected: BTreeSet<String>,
    /// The table's key at the last catalog poll, or else the key of a table of the same name.
    pub(crate) key: Vec<String>,
    /// The table's columns at the last catalog poll.
    pub(crate) columns: Vec<Column>,
    /// The approved names, if the rows are from before the file ceased to protect anything.
    pub(crate) approved: Option<BTreeSet<String>>,
}

impl TablePast {
    pub(crate) fn find_sent(&self) -> Option<&TableSchema> {
        self.schema.as_ref().filter(|schema| !schema.columns.is_empty())
    }

    /// Hides, in `new`, each column of `relation` that the table no longer has and that may have
    /// been protected. The key of `new` must be chosen already.
    pub(crate) fn hide_gone_columns(
        &self,
        new: &mut TableSchema,
        relation: &Relation,
        current: Option<&TableInfo>,
        rule: &TableConfig,
    ) {
        let sent = self.find_sent();
        let lacks_protected = self.lacks_protected_column(relation, rule);
        for name in relation.columns.iter().map(|column| &column.name) {
            let is_gone = current.is_none_or(|current| current.find_column(name).is_none());
            let is_decided = rule.is_protected(name)
                || rule.columns.contains(name)
                || new.maybe_renamed.contains(name);
            if !is_gone || is_decided {
                continue;
            }
            let was_protected = self.protected.contains(name)
                || sent.is_some_and(|sent| sent.protected.contains(name));
            // A column that was never sent may be the protected column that `relation` lacks.
            let was_sent =
                sent.is_some_and(|sent| sent.columns.iter().any(|(old, ..)| old == name));
            let is_unapproved = self.approved.as_ref().is_some_and(|all| !all.contains(name));
            let is_unknown = !was_sent && !new.key.contains(name);
            if was_protected || is_unknown && (lacks_protected || is_unapproved) {
                new.maybe_renamed.push(name.clone());
            }
        }
    }

    /// Returns whether `relation` lacks a name under which the table has had a protected column.
    fn lacks_protected_column(&self, relation: &Relation, rule: &TableConfig) -> bool {
        let is_missing = |name: &String| !has_column(relation, name);
        match self.find_sent() {
            Some(sent) => sent.protected.iter().any(is_missing),
            // A `[[source.table]]` rule with a pattern also names columns of other tables, so
            // only the names count that this table is known to have had.
            None if rule.is_pattern() => {
                self.schema.iter().flat_map(|own| &own.numbers).any(|(_, name)| is_missing(name))
            }
            None => self.protected.iter().chain(&rule.hide).chain(&rule.hash).any(is_missing),
        }
    }
}
