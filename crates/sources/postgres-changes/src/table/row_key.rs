//! Chooses the columns that are the key of a table's events.
//!
//! The `[[source.table]]` rule's `key` comes first, then the replica identity's index, the primary
//! key, and a unique index, which `edition = 1` does not use. The log names only the replica
//! identity; the other indexes are as the catalog has them now.
//!
//! Invariant: an added unique index does not change a key, and a key that the relay picks from a
//! unique index never shows a column that the rule leaves out.

use postrider_core::{Error, Notice, Result};
use postrider_postgres_replication::pgoutput::{Column, Relation};

use crate::catalog::{TableInfo, UniqueIndex};
use crate::config::{ChangesConfig, Envelope, TableConfig};
use crate::edition::Edition;

/// Everything that decides a table's key.
pub(crate) struct KeyChoice<'a> {
    pub(crate) relation: &'a Relation,
    /// The table as the catalog has it; `None` if the table is gone.
    pub(crate) current: Option<&'a TableInfo>,
    pub(crate) rule: &'a TableConfig,
    /// The key columns of the consumer's last event of this table.
    pub(crate) previous: &'a [String],
    /// The columns that are hidden because they may be a protected column under a new name.
    pub(crate) maybe_renamed: &'a [String],
    pub(crate) config: &'a ChangesConfig,
    pub(crate) edition: &'a Edition,
}

impl KeyChoice<'_> {
    /// Returns the key's columns in the table's order; none if it has no key.
    ///
    /// # Errors
    /// `Permanent` if the `[[source.table]]` rule's `key` names a column that the table's changes
    /// no longer have.
    pub(crate) fn choose(&self) -> Result<Vec<String>> {
        let named = &self.rule.key;
        if let Some(key) = self.fit(named) {
            return Ok(key);
        }
        if let Some(info) = self.current
            && let Some(name) = named
                .iter()
                .find(|name| !info.find_column(name).is_some_and(|column| column.is_published))
        {
            return Err(Error::permanent(format!(
                "`key` names column {name:?}, which the changes of table {:?} lack",
                info.name()
            ))
            .with_remedy(
                "correct its [[source.table]], then run postrider init and postrider reload",
            ));
        }
        // A change from before the named columns existed keeps the key that it had.
        let previous = if named.is_empty() { None } else { self.fit(self.previous) };
        Ok(previous.or_else(|| self.find_own()).unwrap_or_default())
    }

    /// Returns the key that the table's own definition gives it.
    fn find_own(&self) -> Option<Vec<String>> {
        // With a full replica identity, the log flags every column, which names no key.
        let identity = self.select(|column| column.key && self.relation.replica_identity != b'f');
        match (identity.is_empty(), self.edition.is_first()) {
            (false, true) => Some(identity),
            (false, false) => self.find_primary_over(&identity).or(Some(identity)),
            (true, true) => self.find_in_first_edition(),
            (true, false) => self.find_primary_or_unique(),
        }
    }

    /// Returns the primary key if it takes precedence over the replica identity's index.
    ///
    /// Debezium prefers the primary key even if a delete lacks it. Here it is taken only if the old
    /// rows have it, or if neither updates nor deletes are sent. A consumer that has had `identity`
    /// as the key keeps it.
    fn find_primary_over(&self, identity: &[String]) -> Option<Vec<String>> {
        if self.config.envelope == Envelope::Native || self.previous == identity {
            return None;
        }
        let primary = self.list_indexes().find(|index| index.is_primary)?;
        let is_usable = !has_old_rows(self.rule) || primary.is_within(identity);
        if is_usable { self.fit_sent(primary) } else { None }
    }

    /// Returns the catalog's key. If the change is older than that key, or the table is gone, the
    /// previous key stays.
    fn find_in_first_edition(&self) -> Option<Vec<String>> {
        match self.current {
            Some(info) if info.key.is_empty() => None,
            Some(info) => self.fit(&info.key).or_else(|| self.fit(self.previous)),
            None => self.fit(self.previous),
        }
    }

    /// Returns the primary key, or else a unique index. A deferrable primary key is like a unique
    /// index in that it is taken only if the rule sends its columns.
    fn find_primary_or_unique(&self) -> Option<Vec<String>> {
        match self.list_indexes().find(|index| index.is_primary) {
            Some(index) if index.is_deferrable => {
                self.fit_sent(index).or_else(|| self.find_unique())
            }
            Some(index) => self.fit(&index.list_names()).or_else(|| self.fit(self.previous)),
            None => self.find_unique(),
        }
    }

    /// Chooses a unique index as the key. Debezium takes the clustered index or the first by name,
    /// even if rows with a NULL then share a key. The native envelope takes only an index that
    /// allows no duplicates through NULLs. It prefers one that is not deferrable, then one without
    /// nullable columns, then the oldest.
    fn find_unique(&self) -> Option<Vec<String>> {
        let is_debezium = self.config.envelope != Envelope::Native;
        let mut indexes: Vec<_> =
            self.list_indexes().filter(|index| is_debezium || index.is_strict()).collect();
        if is_debezium {
            indexes.sort_by(|a, b| (!a.is_clustered, &a.name).cmp(&(!b.is_clustered, &b.name)));
        } else {
            indexes.sort_by_key(|index| (index.is_deferrable, !index.is_not_null));
        }
        let keys: Vec<_> = indexes.into_iter().filter_map(|index| self.fit_sent(index)).collect();
        // The catalog says nothing about a column that was dropped or renamed after this change, so
        // a previous key with such a column is kept.
        let is_gone =
            |name: &String| self.current.is_none_or(|info| info.find_column(name).is_none());
        let previous = self.fit(self.previous);
        let kept = previous.filter(|key| keys.contains(key) || key.iter().any(is_gone));
        kept.or_else(|| keys.into_iter().next())
    }

    fn list_indexes(&self) -> impl Iterator<Item = &UniqueIndex> {
        self.current.into_iter().flat_map(|info| &info.indexes)
    }

    fn select(&self, is_chosen: impl Fn(&Column) -> bool) -> Vec<String> {
        let chosen = self.relation.columns.iter().filter(|column| is_chosen(column));
        chosen.map(|column| column.name.clone()).collect()
    }

    /// Returns the names in the table's column order. Returns `None` if there are no names, or the
    /// log's description lacks one of them.
    fn fit(&self, names: &[String]) -> Option<Vec<String>> {
        let found = self.select(|column| names.contains(&column.name));
        (!names.is_empty() && names.iter().all(|name| found.contains(name))).then_some(found)
    }

    /// Like [`Self::fit`] for an index's columns, but only if the rule sends them all.
    fn fit_sent(&self, index: &UniqueIndex) -> Option<Vec<String>> {
        let is_sent =
            |name: &String| is_sent(self.rule, name) && !self.maybe_renamed.contains(name);
        self.fit(&index.list_names()).filter(|names| names.iter().all(is_sent))
    }
}

/// The properties of a table's key that need special handling, such as NULLs or deferred
/// uniqueness.
pub(crate) struct KeyTraits {
    /// Whether the table's replica identity is FULL. A partition may have another identity.
    pub(crate) is_full: bool,
    pub(crate) is_deferrable: bool,
    /// The key's columns that can be NULL.
    pub(crate) nullable: Vec<String>,
}

impl KeyTraits {
    pub(crate) fn new(
        relation: &Relation,
        current: Option<&TableInfo>,
        rule: &TableConfig,
        key: &[String],
    ) -> Self {
        let is_nullable = |name: &&String| {
            let column = current.and_then(|info| info.find_column(name));
            column.map_or(!rule.key.is_empty(), |column| !column.is_not_null)
        };
        Self {
            is_full: relation.replica_identity == b'f',
            is_deferrable: current.is_some_and(|info| is_deferrable(info, key)),
            nullable: key.iter().filter(is_nullable).cloned().collect(),
        }
    }
}

pub(crate) fn has_old_rows(rule: &TableConfig) -> bool {
    rule.has_operation("update") || rule.has_operation("delete")
}

/// Returns what is wrong with a `[[source.table]]` rule's `key`, whatever its table.
pub(crate) fn find_problem(rule: &TableConfig) -> Option<Notice> {
    rule.key.iter().enumerate().find_map(|(index, name)| {
        if rule.key[..index].contains(name) {
            return Some(
                Notice::new(None, format!("column {name:?} is named twice"))
                    .with_remedy("remove one"),
            );
        }
        rule.hide.contains(name).then(|| {
            Notice::new(None, format!("column {name:?} is hidden, but a key is always sent"))
                .with_remedy(
                    "move it from the `hide` list to the `hash` list, or choose another key",
                )
        })
    })
}

/// Returns whether the lists of a `[[source.table]]` rule let a column be sent, plain or hashed. It
/// ignores that the table's own key columns are always sent.
pub(crate) fn is_sent(rule: &TableConfig, name: &String) -> bool {
    let is_listed = rule.columns.is_empty() || rule.columns.contains(name);
    (is_listed || rule.key.contains(name)) && !rule.hide.contains(name)
}

/// Returns whether two rows can have this key within a transaction, but not after it.
pub(crate) fn is_deferrable(info: &TableInfo, key: &[String]) -> bool {
    let within = Vec::from_iter(info.indexes.iter().filter(|index| index.is_within(key)));
    !within.is_empty() && within.iter().all(|index| index.is_deferrable)
}

/// Returns the key's columns in the order in which the `[[source.table]]` rule or an index names
/// them.
pub(crate) fn list_declared(
    current: Option<&TableInfo>,
    rule: &TableConfig,
    key: &[String],
) -> Vec<String> {
    let mut indexes: Vec<_> = current.iter().flat_map(|info| &info.indexes).collect();
    indexes.sort_by(|a, b| (!a.is_primary, &a.name).cmp(&(!b.is_primary, &b.name)));
    let mut orders =
        std::iter::once(rule.key.clone()).chain(indexes.into_iter().map(UniqueIndex::list_names));
    let is_key = |names: &Vec<String>| {
        names.len() == key.len() && key.iter().all(|name| names.contains(name))
    };
    orders.find(is_key).unwrap_or_default()
}
