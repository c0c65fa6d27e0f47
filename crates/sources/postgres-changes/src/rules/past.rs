//! Records under which names a table and its columns were excluded or protected.
//!
//! Invariant: a table's list of names only grows while the table exists, and is written before
//! `init` or `reload` stores new `[[source.table]]` rules. A name that no rule lists any more is
//! not protected, even if it is in the list.

use std::collections::{BTreeSet, HashMap};

use postrider_core::Result;
use serde::{Deserialize, Serialize};

use crate::catalog::history::{self, TableHistory};
use crate::config::TableConfig;
use crate::rules::entry_checks::{TableColumns, list_tables, read_system};
use crate::rules::{is_any_like, stored_rules};
use crate::shared::RuleContext;

/// A column's number and name. The number survives a rename, but not a dump and restore.
pub(crate) type Column = (i16, String);

/// The names under which one table and its columns were excluded or protected.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Past {
    /// The names under which the table, or a table above it, was excluded or protected, and the
    /// names that those tables got later.
    pub(crate) names: BTreeSet<String>,
    /// Each column that has had a name in `hide` or `hash`, with that name.
    pub(crate) protected: BTreeSet<Column>,
    /// The name under which the stored rules have last protected the table. They know the table by
    /// its `oid`, so only this copy survives a restore.
    pub(crate) protected_as: String,
    /// The table's name at the last check, which reveals a rename. `columns` has its columns at
    /// that check, to recognise them after a restore.
    seen_as: String,
    columns: Vec<Column>,
}

impl Past {
    /// Transfers these names to the table after a dump and restore, which can renumber columns.
    /// `restored` has the table's new columns. If a protected column is missing, each unknown
    /// column is protected, because it may be the missing column under a new name.
    pub(crate) fn carry(self, restored: &[Column]) -> Self {
        let mut protected = BTreeSet::new();
        for (old_number, protected_name) in &self.protected {
            for number in self.list_successors(*old_number, restored) {
                protected.insert((number, protected_name.clone()));
            }
        }
        // The empty `seen_as` makes the next call of `record` store this value again, for the
        // restored database.
        Self { protected, seen_as: String::new(), columns: restored.to_vec(), ..self }
    }

    /// Returns the numbers that a column may have after a restore.
    fn list_successors(&self, old_number: i16, restored: &[Column]) -> Vec<i16> {
        let last_seen = self.columns.iter().find(|(number, _)| *number == old_number);
        let Some((_, last_name)) = last_seen else { return Vec::new() };
        if let Some((number, _)) = restored.iter().find(|(_, name)| name == last_name) {
            return vec![*number];
        }
        let is_unknown = |name: &String| self.columns.iter().all(|(_, known)| known != name);
        restored.iter().filter(|(_, name)| is_unknown(name)).map(|(number, _)| *number).collect()
    }

    /// Returns whether the column has had a name that the `[[source.table]]` rule protects, and has
    /// another now.
    pub(crate) fn is_renamed(&self, (number, name): (i16, &String), rule: &TableConfig) -> bool {
        let was_protected = |(own, former): &Column| *own == number && rule.is_protected(former);
        !rule.is_protected(name)
            && !rule.columns.contains(name)
            && self.protected.iter().any(was_protected)
    }
}

/// A protected column that has another name now.
struct ColumnRename<'a> {
    table: &'a str,
    from: &'a str,
    to: &'a str,
}

fn list_column_renames<'a>(table: &'a TableColumns, past: &'a Past) -> Vec<ColumnRename<'a>> {
    let renames = past.protected.iter().filter_map(|(number, from)| {
        let to = &table.columns[table.numbers.iter().position(|own| own == number)?];
        (from != to).then_some(ColumnRename { table: &table.name, from, to })
    });
    renames.collect()
}

/// Returns the table's stored `Past`, extended by the names under which it and its columns are
/// protected now. `renames` maps the former name of each renamed table to its present name.
fn extend(
    table: &TableColumns,
    history: &TableHistory,
    (renames, column_renames): (&HashMap<&str, &str>, &[ColumnRename<'_>]),
    RuleContext { rules, exclude, .. }: &RuleContext<'_>,
) -> Past {
    let mut past = history.past.clone();
    // A detached partition keeps the `[[source.table]]` rule of its former table when that table is
    // renamed.
    let followed = history.past.names.iter().filter_map(|name| renames.get(name.as_str()));
    past.names.extend(followed.map(|name| (*name).to_owned()));
    // The table's present name and those of the tables above it count if they are guarded now.
    let is_guarded = |name: &&String| is_any_like(exclude, name) || rules.is_protective(name);
    let present = [&table.name].into_iter().chain(&history.levels).chain(&history.parents);
    past.names.extend(present.filter(is_guarded).cloned());
    // Nothing is stored for a table that was never excluded or protected.
    if past.names.is_empty() {
        return past;
    }
    past.seen_as.clone_from(&table.name);
    past.columns = table.numbers.iter().copied().zip(table.columns.iter().cloned()).collect();
    // A detached partition's column stays protected when that column is renamed in the former
    // table, and the `[[source.table]]` rule is corrected.
    for rename in column_renames.iter().filter(|rename| past.names.contains(rename.table)) {
        if past.columns.iter().all(|(_, name)| name != rename.to) {
            let own = history.past.protected.iter().filter(|(_, name)| name == rename.from);
            past.protected.extend(own.map(|(number, _)| (*number, rename.to.to_owned())));
        }
    }
    // The rule for any of the table's names protects its present columns.
    for entry in past.names.iter().filter_map(|name| rules.find(&[name])) {
        past.protected
            .extend(past.columns.iter().filter(|(_, name)| entry.is_protected(name)).cloned());
    }
    past
}

/// Stores, for each table, the names under which it and its columns are excluded or protected now.
/// The protection then survives a rename.
pub(crate) async fn record(context: &RuleContext<'_>) -> Result<()> {
    let RuleContext { connections, names, rules, .. } = *context;
    if !rules.protects(&context.exclude) {
        return Ok(());
    }
    let tables = list_tables(context).await?;
    let ids = Vec::from_iter(tables.iter().map(|table| table.id));
    let histories = history::read(connections, Some(names), &ids).await?;
    let known = tables.iter().filter_map(|table| Some((table, histories.get(&table.id)?)));
    let known = Vec::from_iter(known);
    // The renames of all tables are collected first, because one table's rename can concern its
    // detached partitions.
    let mut renames = HashMap::new();
    let mut column_renames = Vec::new();
    for (table, TableHistory { past, .. }) in &known {
        if past.seen_as != table.name {
            renames.insert(past.seen_as.as_str(), table.name.as_str());
        }
        column_renames.extend(list_column_renames(table, past));
    }
    let (stored, system) = (stored_rules::find(context).await?, read_system(context).await?);
    let mut changed = Vec::new();
    for (table, history) in &known {
        let mut past = extend(table, history, (&renames, &column_renames), context);
        let name = stored.as_ref().map_or("", |it| it.find_protected_name(system, table.id));
        let found = [name, &past.protected_as].into_iter().find(|name| rules.is_protective(name));
        past.protected_as = found.unwrap_or_default().to_owned();
        if past != history.past {
            changed.push((table.id, past));
        }
    }
    history::store(connections, names, "past", &changed).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(first: i16, names: &[&str]) -> Vec<Column> {
        (first..).zip(names.iter().map(|name| (*name).to_owned())).collect()
    }

    #[test]
    fn a_protected_column_is_found_after_a_restore_also_if_its_rename_was_not_seen() {
        let find = |seen: &[&str], restored: &[&str]| {
            let protected = BTreeSet::from([(4, "password".to_owned())]);
            let past = Past { protected, columns: number(3, seen), ..Past::default() };
            Vec::from_iter(past.carry(&number(1, restored)).protected.into_iter().map(|one| one.0))
        };
        assert_eq!(find(&["id", "hash"], &["id", "hash", "new"]), [2]);
        assert_eq!(find(&["id", "password"], &["id", "hash", "new"]), [2, 3]);
        assert_eq!(find(&["id"], &["id", "new"]), [0; 0]);
    }
}
