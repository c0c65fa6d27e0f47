//! Reads and writes the `[[source.table]]` rules that the last `init` or `reload` stored in the
//! database.
//!
//! Invariant: stored text is compared, never run. It holds no secret, and of a filter only the
//! hash.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use postrider_core::{Error, Result};
use postrider_postgres_session::{Connections, Frequency, ReadCell, quote_literal};
use postrider_store_postgres::tables::Names;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio_postgres::types::Type;

use crate::catalog::history;
use crate::codes;
use crate::config::{TableConfig, TableConfigs};
use crate::rules::matching::{find_entry, find_former_exclusion, keep_protection};
use crate::rules::{OPERATIONS, is_any_like, is_like};
use crate::shared::RuleContext;

/// Reads the version of the stored `[[source.table]]` rules, and their text unless the version is
/// `$1`. It locks no row.
const LOAD: &str = "SELECT s.xmin::text, CASE WHEN s.xmin::text <> $1 THEN s.state::text END
    FROM {schema}.change_setup AS s
    WHERE s.outbox = {outbox_text} AND s.kind = 'entries' AND s.relation = 0";

/// Runs `{statements}` and makes them durable. It does nothing without Postrider's tables, because
/// no relay can run then.
const IF_INSTALLED: &str = "DO $do$
BEGIN
    IF EXISTS (SELECT FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_setup')
    THEN
        {statements};
        IF current_setting('synchronous_commit') = 'off' THEN
            SET LOCAL synchronous_commit = local;
        END IF;
    END IF;
END
$do$";

/// Stores the `[[source.table]]` rules, and locks only their row.
const STORE: &str = "INSERT INTO {schema}.change_setup AS s (outbox, kind, relation, state)
        VALUES ({outbox_text}, 'entries', 0, current_setting('postrider.entries')::json)
        ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state
        WHERE s.state::text <> excluded.state::text";

/// Lets rules that protect nothing end the approvals. Later protection then starts with what is
/// being sent.
const END_APPROVALS: &str = ";
        DELETE FROM {schema}.change_setup WHERE outbox = {outbox_text} AND kind = 'approving'";

/// The number and name of each column that was in `hide` or `hash` when the `[[source.table]]`
/// rules were stored. A sink that first sees a table after a column's rename learns from this which
/// column to hide.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProtectedColumns {
    /// The system identifier of the cluster in which the tables' `oid`s are valid.
    pub(crate) system: u64,
    pub(crate) tables: BTreeMap<u32, BTreeSet<(i16, String)>>,
    /// For each table, the name under which a `[[source.table]]` rule protects it. That name still
    /// finds the rule after the table is renamed, and for changes from before a rename.
    #[serde(default)]
    pub(crate) names: BTreeMap<u32, String>,
    /// For each `[[source.table]]` rule's name, all columns that the rule has ever had in `hide` or
    /// `hash`.
    #[serde(default)]
    pub(crate) ever: BTreeMap<String, BTreeSet<String>>,
}

pub(crate) struct StoredRules {
    /// The stored row's `xmin`, which changes with each write.
    pub(crate) revision: String,
    /// The result of [`describe_rules`].
    pub(crate) rules: Value,
    pub(crate) protected: ProtectedColumns,
    /// The stored `[[source.table]]` rules, with only those settings that decide what is sent.
    pub(crate) tables: TableConfigs,
    pub(crate) exclude: Vec<String>,
    /// Whether the script of `init --sql` has stored them. It withdraws no approval.
    pub(crate) is_scripted: bool,
}

/// All names by which a table gets its `[[source.table]]` rule, or is excluded.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct TableNames {
    /// The table's current name, the name of its partitioned table, the name under which it was
    /// first captured, and the name under which the last `init` or `reload` found it protected. All
    /// but the first may be empty.
    pub(crate) own: [String; 4],
    pub(crate) parents: Vec<String>,
    /// The names of the partitioned tables above the table.
    pub(crate) levels: Vec<String>,
    /// The names under which the table, or a table above it, was protected.
    pub(crate) former: Vec<String>,
    pub(crate) is_first_edition: bool,
}

impl TableNames {
    pub(crate) fn find<'a>(&self, rules: &'a TableConfigs) -> Option<Cow<'a, TableConfig>> {
        let own = self.own.each_ref().map(String::as_str);
        let entry = find_entry(rules, &own, &self.parents, self.is_first_edition)?;
        Some(keep_protection(entry, rules, &own[..2], &self.former))
    }

    /// Returns the table's `[[source.table]]` rule, unless the table is excluded under a current or
    /// a former name.
    pub(crate) fn find_unless_excluded<'a>(
        &self,
        rules: &'a TableConfigs,
        exclude: &[String],
    ) -> Option<Cow<'a, TableConfig>> {
        let own = self.own.each_ref().map(String::as_str);
        let mut all = self.own[..2].iter().chain(&self.parents).chain(&self.levels);
        let is_excluded = all.any(|name| is_any_like(exclude, name))
            || find_former_exclusion((rules, exclude), &own, &self.former).is_some();
        if is_excluded { None } else { self.find(rules) }
    }
}

#[derive(Deserialize)]
struct StoredForm {
    rules: Value,
    protected: ProtectedColumns,
    #[serde(default)]
    is_scripted: bool,
}

pub(crate) fn hash_filter(filter: &str) -> String {
    let hash = Sha256::digest(filter.trim().as_bytes());
    format!("{:032x}", hash[..16].iter().fold(0u128, |all, byte| all << 8 | u128::from(*byte)))
}

/// Returns every setting of a `[[source.table]]` rule. A setting that limits what is sent must also
/// be read in [`parse_entry`].
fn describe_entry(entry: &TableConfig) -> Value {
    json!({
        "name": entry.name,
        "operations": entry.operations,
        "filter": entry.filter.as_deref().map(hash_filter),
        "key": entry.key,
        "columns": entry.columns,
        "hide": entry.hide,
        "hash": entry.hash,
        "topic": entry.topic,
        "type": entry.event_type,
        "changed_only": entry.changed_only,
        "find_deletes": entry.find_deletes,
    })
}

fn parse_entry(stored: &Value) -> serde_json::Result<TableConfig> {
    let list =
        |key| Option::<Vec<String>>::deserialize(&stored[key]).map(Option::unwrap_or_default);
    let mut entry = TableConfig::new(String::deserialize(&stored["name"])?)
        .operations(list("operations")?)
        .key(list("key")?)
        .columns(list("columns")?)
        .hide(list("hide")?)
        .hash(list("hash")?);
    entry.filter = Option::deserialize(&stored["filter"])?;
    Ok(entry)
}

/// Returns the `[[source.table]]` rules as they are stored and compared. Defaults are left out, so
/// that a later release with more settings gives the same JSON.
pub(crate) fn describe_rules(tables: &TableConfigs, exclude: &[String], is_strict: bool) -> Value {
    let defaults = describe_entry(&TableConfig::new(""));
    let describe = |entry| {
        let mut keys = describe_entry(entry);
        if let Some(keys) = keys.as_object_mut() {
            keys.retain(|key, value| defaults[key] != *value);
        }
        keys
    };
    let tables = Vec::from_iter(tables.0.iter().map(describe));
    let mut rules = json!({ "tables": tables, "exclude": exclude });
    if is_strict {
        rules["strict"] = true.into();
    }
    rules
}

/// Returns the statements that store the `[[source.table]]` rules. They must run in one
/// transaction.
pub(crate) fn format_store(
    context: &RuleContext<'_>,
    rules: &Value,
    protected: &ProtectedColumns,
    is_scripted: bool,
) -> [String; 2] {
    let stored = json!({ "rules": rules, "protected": protected, "is_scripted": is_scripted });
    let text = quote_literal(&stored.to_string());
    let store = [STORE, if context.protects() { "" } else { END_APPROVALS }].concat();
    [format!("SET LOCAL postrider.entries = {text}"), format_if_installed(context, &store)]
}

/// Returns one statement that runs `statements` if Postrider's tables exist.
pub(crate) fn format_if_installed(context: &RuleContext<'_>, statements: &str) -> String {
    context.names.fill(&IF_INSTALLED.replace("{statements}", statements))
}

/// Reads the stored `[[source.table]]` rules. Returns `known` itself while its revision is current.
pub(crate) async fn load(
    connections: &Connections,
    names: &Names,
    known: Option<Arc<StoredRules>>,
) -> Result<Option<Arc<StoredRules>>> {
    let sql = names.fill(LOAD);
    let revision = known.as_ref().map_or("", |stored| &stored.revision);
    let params = [(&revision as _, Type::TEXT)];
    let action = "read the stored entries";
    let rows = connections.query_with(action, None, &sql, &params, Frequency::Often).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let Some(text) = row.cell::<Option<&str>>(1)? else { return Ok(known) };
    let stored = StoredRules::parse(row.cell(0)?, text).map_err(|error| {
        Error::permanent("the stored [[source.table]] entries can't be read")
            .with_remedy("run postrider init")
            .with_code(codes::TABLES_STORED)
            .with_source(error)
    })?;
    Ok(Some(Arc::new(stored)))
}

/// Returns the stored `[[source.table]]` rules, if there are any that can be read.
pub(crate) async fn find(context: &RuleContext<'_>) -> Result<Option<Arc<StoredRules>>> {
    let RuleContext { connections, names, .. } = *context;
    if !history::has_records(connections, names).await? {
        return Ok(None);
    }
    match load(connections, names, None).await {
        // An unreadable row counts as missing, so that the caller replaces it.
        Err(error) if !error.is_retryable() => Ok(None),
        loaded => loaded,
    }
}

impl StoredRules {
    fn parse(revision: String, text: &str) -> serde_json::Result<Self> {
        let StoredForm { rules, protected, is_scripted } = serde_json::from_str(text)?;
        let entries = Vec::<Value>::deserialize(&rules["tables"])?;
        let tables = entries.iter().map(parse_entry).collect::<serde_json::Result<_>>()?;
        let exclude = Vec::deserialize(&rules["exclude"])?;
        Ok(Self { revision, rules, protected, tables: TableConfigs(tables), exclude, is_scripted })
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.rules["strict"] == true
    }

    /// Returns whether these rules send only what a person has approved.
    pub(crate) fn protects(&self) -> bool {
        self.is_strict() || self.tables.protects(&self.exclude)
    }

    /// Describes a column, rows or an operation that the relay's `[[source.table]]` rules (`own`)
    /// would send of a table, and the rules of the last `init` or `reload` would not.
    pub(crate) fn find_excess(
        &self,
        own: &TableConfigs,
        names: &TableNames,
        key: &[String],
    ) -> Option<String> {
        // Stored filters are hashes. A child's filter is combined with its parents' filters, so
        // each of the relay's own filters is hashed before they are combined.
        let all = || names.own.iter().chain(&names.parents).chain(&names.former);
        let matching = own.0.iter().filter(|entry| all().any(|name| entry.is_match(name)));
        let mut own = TableConfigs(matching.cloned().collect());
        for entry in &mut own.0 {
            entry.filter = entry.filter.as_deref().map(hash_filter);
        }
        let own = names.find(&own)?;
        let Some(stored) = names.find_unless_excluded(&self.tables, &self.exclude) else {
            return Some("its rows".to_owned());
        };
        let is_extra = |word: &&&str| own.has_operation(word) && !stored.has_operation(word);
        let operation = OPERATIONS.iter().find(is_extra).map(|word| format!("each {word}"));
        own.find_excess(&stored, key).or(operation)
    }

    /// Returns the names that any `[[source.table]]` rule for a table has ever had in `hide` or
    /// `hash`.
    pub(crate) fn list_ever_protected(&self, names: &TableNames) -> BTreeSet<String> {
        let is_own =
            |entry: &str| names.own.iter().chain(&names.parents).any(|name| is_like(entry, name));
        let own = self.protected.ever.iter().filter(|(entry, _)| is_own(entry));
        own.flat_map(|(_, columns)| columns).cloned().collect()
    }

    /// Returns the name under which a `[[source.table]]` rule protects the table, from
    /// [`ProtectedColumns::names`], or an empty text.
    pub(crate) fn find_protected_name(&self, system: u64, id: u32) -> &str {
        let found =
            if self.protected.system == system { self.protected.names.get(&id) } else { None };
        found.map_or("", String::as_str)
    }

    /// Returns the protected columns of a table, if the `[[source.table]]` rules were stored in
    /// this cluster.
    pub(crate) fn list_protected(&self, system: u64, id: u32) -> BTreeSet<(i16, String)> {
        let found =
            if self.protected.system == system { self.protected.tables.get(&id) } else { None };
        found.cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use postrider_settings::Settings;

    use super::*;

    #[test]
    fn every_key_of_an_entry_is_stored() {
        let described = describe_entry(&TableConfig::new("a.b"));
        let stored = BTreeSet::from_iter(described.as_object().unwrap().keys().map(String::as_str));
        assert_eq!(stored, BTreeSet::from_iter(TableConfig::keys().iter().map(|key| key.name)));
    }

    #[test]
    fn stored_entries_allow_themselves_and_hold_no_filter() {
        let texts = |word: &str| vec![word.to_owned()];
        let entry = TableConfig::new("a.*").filter("token = 'xyz'").operations(texts("insert"));
        let entry = entry.columns(texts("c")).hide(texts("d")).hash(texts("c"));
        let tables = TableConfigs(vec![entry.clone()]);
        let rules = describe_rules(&tables, &texts("a.tmp*"), false);
        let text =
            json!({ "rules": rules, "protected": { "system": 1, "tables": {} } }).to_string();
        assert!(!text.contains("xyz") && !text.contains("topic"), "{text}");
        let stored = StoredRules::parse(String::new(), &text).unwrap();
        let excess = |own: &TableConfig, name: &str| {
            let names =
                TableNames { own: [name, "", "", ""].map(str::to_owned), ..Default::default() };
            stored.find_excess(&TableConfigs(vec![own.clone()]), &names, &[])
        };
        assert_eq!(excess(&entry, "a.b"), None);
        assert_eq!(excess(&TableConfig::new("b.*"), "b.b").unwrap(), "its rows");
        assert_eq!(excess(&entry, "a.tmp1").unwrap(), "its rows");
        assert_eq!(excess(&entry.clone().operations(Vec::new()), "a.b").unwrap(), "each update");
        assert_eq!(excess(&entry.clone().hash(Vec::new()), "a.b").unwrap(), "column \"c\"");
    }
}
