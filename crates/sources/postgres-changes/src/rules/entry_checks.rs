//! Checks whether the `[[source.table]]` rules that protect data can apply to the database's
//! tables.
//!
//! Invariant: a table or column name that an earlier `init` or `reload` has checked and stored is
//! not refused if that table or column has gone since.

mod columns;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use postrider_core::{Error, Notice, Result};
use postrider_postgres_session::{ReadCell, only_row};
use postrider_settings::nearest;
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::catalog::{history, parse_row};
use crate::codes;
use crate::config::{PartitionName, TableConfig};
use crate::edition::Edition;
use crate::rules::matching::{find_entry, is_excluded};
use crate::rules::privacy::fold;
use crate::rules::stored_rules::{self, ProtectedColumns, StoredRules};
use crate::rules::{is_any_like, is_like};
use crate::shared::RuleContext;
use columns::{check_columns, check_lists};

/// Lists all tables outside the system's schemas and Postrider's own (`$1`). It locks no table.
const TABLES: &str = "SELECT json_build_object('id', c.oid::bigint,
        'name', n.nspname || '.' || c.relname,
        'root', (SELECT s.nspname || '.' || k.relname FROM pg_class AS k
            JOIN pg_namespace AS s ON s.oid = k.relnamespace
            WHERE c.relispartition AND k.oid = pg_partition_root(c.oid)),
        'columns', coalesce(a.names, '{}'), 'numbers', coalesce(a.numbers, '{}'),
        'key', ARRAY(SELECT k.attname FROM pg_index AS i
            JOIN pg_attribute AS k ON k.attrelid = c.oid AND k.attnum = ANY (i.indkey)
            WHERE i.indrelid = c.oid AND i.indisunique AND (i.indisprimary OR i.indisreplident
                OR NOT EXISTS (SELECT FROM pg_index
                    WHERE indrelid = c.oid AND indisprimary))))::text
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    CROSS JOIN LATERAL (SELECT array_agg(attname ORDER BY attnum) AS names,
            array_agg(attnum ORDER BY attnum) AS numbers
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) AS a
    WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
        AND n.nspname NOT IN ('pg_catalog', 'information_schema', $1)
    ORDER BY n.nspname, c.relname";

/// The shortest name that is checked for typos. Any two shorter names are only a typo apart.
const MIN_MISSPELT_BYTES: usize = 5;

const SYSTEM: &str = "SELECT system_identifier FROM pg_control_system()";

#[derive(Deserialize)]
pub(crate) struct TableColumns {
    pub(crate) id: u32,
    pub(crate) name: String,
    /// For a partition, the name of the partitioned table at the top.
    root: Option<String>,
    pub(crate) columns: Vec<String>,
    pub(crate) numbers: Vec<i16>,
    /// The columns that can be part of the table's key.
    key: Vec<String>,
}

pub(crate) async fn list_tables(context: &RuleContext<'_>) -> Result<Vec<TableColumns>> {
    let RuleContext { connections, names, .. } = *context;
    let params = [(&names.schema() as _, Type::TEXT)];
    connections.query("list the columns", TABLES, &params).await?.iter().map(parse_row).collect()
}

/// Returns the system identifier of the cluster, in which the tables' `oid`s are valid.
pub(crate) async fn read_system(context: &RuleContext<'_>) -> Result<u64> {
    let rows = context.connections.query("identify the server", SYSTEM, &[]).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.cast_unsigned())
}

/// A table whose rows would be sent, and the `[[source.table]]` rule that applies to it.
struct SentTable<'a> {
    table: &'a TableColumns,
    entry: Cow<'a, TableConfig>,
}

/// What the checks have found if they accept all `[[source.table]]` rules.
#[derive(Default)]
pub(crate) struct CheckedEntries {
    /// A sentence for each `[[source.table]]` rule or name that has no effect and exposes nothing.
    pub(crate) warnings: Vec<Notice>,
    pub(crate) protected: ProtectedColumns,
}

impl RuleContext<'_> {
    /// Checks the `[[source.table]]` rules, and returns the statements that store them; none if
    /// they are stored already. `is_scripted` says whether they are for the script of `init --sql`.
    pub(crate) async fn plan_store(&self, is_scripted: bool) -> Result<Vec<String>> {
        let stored = stored_rules::find(self).await?;
        let mut protected = self.check_rules(stored.as_deref(), &BTreeSet::new()).await?.protected;
        protected.ever = stored.as_ref().map(|old| old.protected.ever.clone()).unwrap_or_default();
        for entry in &self.rules.0 {
            for column in entry.hide.iter().chain(&entry.hash) {
                protected.ever.entry(entry.name.clone()).or_default().insert(column.clone());
            }
        }
        let rules = stored_rules::describe_rules(self.rules, &self.exclude, self.config.strict);
        if stored.is_some_and(|stored| stored.rules == rules && stored.protected == protected) {
            return Ok(Vec::new());
        }
        Ok(stored_rules::format_store(self, &rules, &protected, is_scripted).into())
    }

    /// Checks the `[[source.table]]` rules. `followed` has the names of protected columns that a
    /// sink has seen. They are accepted even if no table has them any more.
    ///
    /// # Errors
    /// `Permanent` with the remedy if a rule can't protect what it names.
    pub(crate) async fn check_rules(
        &self,
        stored: Option<&StoredRules>,
        followed: &BTreeSet<String>,
    ) -> Result<CheckedEntries> {
        let mut checked =
            CheckedEntries { warnings: self.rules.list_unreachable(), ..Default::default() };
        if !self.rules.protects(&self.exclude) {
            return Ok(checked);
        }
        let tables = list_tables(self).await?;
        let system = read_system(self).await?;
        checked.protected.system = system;
        self.check_exclude(stored, &tables)?;
        checked.protected.names = self.list_protected_names(stored, system, &tables);
        let sent = self.match_tables(&tables).await?;
        checked.protected.tables = self.list_protected_columns(stored, system, &sent);
        for (entry, own) in self.rules.0.iter().zip(self.group_by_entry(&sent)) {
            if entry.is_protective() {
                let warnings = self.check_entry(entry, (&own, &tables), stored, followed)?;
                checked.warnings.extend(warnings);
            }
        }
        Ok(checked)
    }

    /// Returns, for each table, the number and name of each column that has a protected name now,
    /// or had it when the rules were last stored.
    fn list_protected_columns(
        &self,
        stored: Option<&StoredRules>,
        system: u64,
        sent: &[SentTable<'_>],
    ) -> BTreeMap<u32, BTreeSet<(i16, String)>> {
        let mut all = BTreeMap::new();
        for SentTable { table, entry } in sent {
            let former = stored.map(|stored| stored.list_protected(system, table.id));
            let mut columns = former.unwrap_or_default();
            columns.extend(table.numbers.iter().copied().zip(table.columns.iter().cloned()));
            columns.retain(|(_, name)| entry.is_protected(name));
            if !columns.is_empty() && self.is_sent_by_own_name(table) {
                all.insert(table.id, columns);
            }
        }
        all
    }

    /// Returns, for each rule in order, the tables for which it is the first rule that matches.
    fn group_by_entry<'t>(&self, sent: &[SentTable<'t>]) -> Vec<Vec<&'t TableColumns>> {
        let mut groups = vec![Vec::new(); self.rules.0.len()];
        for SentTable { table, .. } in sent {
            let names = self.list_names(table);
            let is_own = |entry: &TableConfig| names.iter().any(|name| entry.is_match(name));
            if let Some(index) = self.rules.0.iter().position(is_own) {
                groups[index].push(*table);
            }
        }
        groups
    }

    /// Returns the tables whose rows would be sent, each with the rule that applies to it. Fails if
    /// that rule would send what another rule for the table protects.
    async fn match_tables<'t>(&'t self, tables: &'t [TableColumns]) -> Result<Vec<SentTable<'t>>> {
        let ids: Vec<u32> = tables.iter().map(|table| table.id).collect();
        let mut histories = history::read(self.connections, None, &ids).await?;
        let edition = Edition::read(self).await?;
        let mut sent = Vec::new();
        for table in tables {
            let history = histories.remove(&table.id).unwrap_or_default();
            // A partition is published with its root, or not at all.
            let lacks_root =
                table.root.as_ref().is_some_and(|root| self.rules.find(&[root]).is_none());
            if lacks_root || is_excluded(&self.exclude, &[&table.name], &history) {
                continue;
            }
            let names = self.list_names(table);
            let entry = find_entry(self.rules, &names, &history.parents, edition.is_first());
            let Some(entry) = entry else { continue };
            let levels = [&table.name].into_iter().chain(&history.levels).map(String::as_str);
            let levels = Vec::from_iter(levels);
            self.rules.check_overruled(&entry, &levels, &table.columns, &table.key)?;
            sent.push(SentTable { table, entry });
        }
        Ok(sent)
    }

    /// Checks the names in a rule that protects data, and returns the warnings. `own` has the
    /// tables for which it is the first rule that matches.
    fn check_entry(
        &self,
        entry: &TableConfig,
        (own, all): (&[&TableColumns], &[TableColumns]),
        stored: Option<&StoredRules>,
        followed: &BTreeSet<String>,
    ) -> Result<Vec<Notice>> {
        // A stored name is not checked again, because a migration may have removed it since.
        let former = stored.and_then(|all| all.tables.0.iter().find(|one| one.name == entry.name));
        if !former.is_some_and(TableConfig::is_protective) {
            self.check_name(entry, all)?;
        }
        let is_known = |name: &String| {
            followed.contains(name)
                || former.is_some_and(|former| former.list_named().any(|(_, own)| own == name))
        };
        check_lists(entry, own)?;
        let mut warnings = check_columns(entry, own, &is_known)?;
        if entry.is_pattern() && !all.iter().any(|table| entry.is_match(&table.name)) {
            warnings.push(describe_idle(entry, "it matches no table"));
        }
        Ok(warnings)
    }

    /// Returns false for a partition whose rows are sent under its root's name.
    fn is_sent_by_own_name(&self, table: &TableColumns) -> bool {
        self.list_names(table)[0] == table.name
    }

    /// Returns the name under which a `[[source.table]]` rule protects each table. A renamed table
    /// keeps its former name here while a rule protects only that name.
    fn list_protected_names(
        &self,
        stored: Option<&StoredRules>,
        system: u64,
        tables: &[TableColumns],
    ) -> BTreeMap<u32, String> {
        let is_protected = |name: &&str| self.rules.is_protective(name);
        let find = |table: &TableColumns| {
            let former = stored.map_or("", |stored| stored.find_protected_name(system, table.id));
            let present = table.root.as_deref().unwrap_or(&table.name);
            let mut names = [present, former];
            // If both names are protected, the earlier rule applies.
            names.sort_by_key(|name| self.rules.0.iter().position(|entry| entry.is_match(name)));
            Some((table.id, names.into_iter().find(is_protected)?.to_owned()))
        };
        tables.iter().filter(|table| self.is_sent_by_own_name(table)).filter_map(find).collect()
    }

    /// Refuses a new name in `exclude` that matches no table, but looks like a misspelling of a
    /// captured table's name.
    fn check_exclude(&self, stored: Option<&StoredRules>, tables: &[TableColumns]) -> Result<()> {
        let is_excluded = |name: &str| is_any_like(&self.exclude, name);
        let sent = tables.iter().map(|table| table.name.as_str());
        let sent = sent.filter(|name| self.rules.find(&[name]).is_some() && !is_excluded(name));
        let is_new = |name: &&String| stored.is_none_or(|stored| !stored.exclude.contains(name));
        for name in self.exclude.iter().filter(is_new) {
            if tables.iter().any(|table| is_like(name, &table.name)) {
                continue;
            }
            let is_near = |other: &&str| {
                let has_typo = !name.contains('*') && is_misspelt(name, other);
                has_typo || is_like(&fold(name), &fold(other))
            };
            if let Some(near) = sent.clone().find(is_near) {
                return Err(Error::permanent(format!(
                    "there is no table {name:?}"
                ))
                .with_remedy(format!(
                    "in `exclude`, write {near:?} if you mean that table. For a table that will \
                     be created later, end the name with *"
                ))
                .with_code(codes::TABLES_ENTRY));
            }
        }
        Ok(())
    }

    /// Returns the name under which the table's rows are sent, and a second name that can match
    /// their `[[source.table]]` rule.
    fn list_names<'t>(&self, table: &'t TableColumns) -> [&'t str; 2] {
        let root = table.root.as_ref().unwrap_or(&table.name).as_str();
        match self.config.partition_name {
            PartitionName::Root => [root, ""],
            PartitionName::Leaf => [&table.name, root],
        }
    }

    /// Refuses a `[[source.table]]` rule whose `name` probably fails to match the intended table,
    /// for example because it has the wrong case or names a partition.
    fn check_name(&self, entry: &TableConfig, tables: &[TableColumns]) -> Result<()> {
        let name = &entry.name;
        let matched = tables.iter().find(|table| entry.is_match(&table.name));
        let folded = TableConfig::new(fold(name));
        let near = || tables.iter().find(|table| folded.is_match(&fold(&table.name)));
        let remedy = match matched.map(|table| &table.root) {
            Some(Some(root)) if !entry.is_pattern() => {
                format!("it is a partition, so name the partitioned table {root:?} instead")
            }
            Some(_) => return Ok(()),
            None => match near() {
                Some(table) => format!("write it as in {:?}, without quotes", table.name),
                // If the name is misspelt, another rule's wildcard could match the table, and send
                // it without this rule's protection.
                None if !entry.is_pattern() && self.rules.0.iter().any(TableConfig::is_pattern) => {
                    "for a table that will be created later, end the name with *".to_owned()
                }
                None => return Ok(()),
            },
        };
        Err(Error::permanent(format!("there is no table {name:?}"))
            .with_remedy(format!("correct its [[source.table]]; {remedy}"))
            .with_code(codes::TABLES_ENTRY))
    }
}

fn describe_idle(entry: &TableConfig, reason: &str) -> Notice {
    codes::TABLES_IDLE
        .notice(format!("[[source.table]] {:?} has no effect so far: {reason}", entry.name))
        .with_remedy("check the spelling")
}

/// Returns whether two table names differ by a typo. Schema and table are compared separately,
/// because a long schema name would allow more typos.
fn is_misspelt(name: &str, other: &str) -> bool {
    let is_near = |one: &str, two: &str| {
        one == two || one.len() >= MIN_MISSPELT_BYTES && nearest(one, [two]).is_some()
    };
    let parts = name.split_once('.').zip(other.split_once('.'));
    parts.is_some_and(|(one, two)| is_near(one.0, two.0) && is_near(one.1, two.1))
}
