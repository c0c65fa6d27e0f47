//! Writes what `init`, `status` and `doctor` say about a table's key and replica identity.
//!
//! Invariant: the statements of a remedy can be run as they are, in their order, and none makes the
//! table's updates fail.

use std::collections::HashMap;

use postrider_core::{Notice, Result};
use postrider_postgres_session::{Connections, ReadCell, quote_identifier};
use serde::Deserialize;
use tokio_postgres::types::Type;

use crate::catalog::{TableInfo, UniqueIndex, parse_row};
use crate::codes;
use crate::config::{ChangesConfig, TableConfig};
use crate::edition::Edition;
use crate::publication::member::can_publish;
use crate::publication::remedy::find_full_prerequisite;
use crate::table::row_key::{KeyChoice, has_old_rows, is_deferrable, is_sent, list_declared};
use crate::table::to_relation;

/// Lists the partitions of the tables `$1`, on every level. It takes no lock.
const PARTITIONS: &str = "SELECT json_build_object('schema', n.nspname, 'table', c.relname,
        'identity', c.relreplident::text,
        'indexes', (SELECT coalesce(json_object_agg(r.relname,
                json_build_array(x.relname, i.indisreplident)), '{}')
            FROM pg_index AS i JOIN pg_class AS x ON x.oid = i.indexrelid
            JOIN pg_class AS r ON r.oid = pg_partition_root(i.indexrelid)
            WHERE i.indrelid = c.oid AND i.indisunique))::text,
        pg_partition_root(c.oid)::oid
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE c.relispartition AND c.relkind = 'r' AND pg_partition_root(c.oid)::oid = ANY ($1)
    ORDER BY n.nspname, c.relname";

#[derive(Debug, Deserialize)]
struct Partition {
    schema: String,
    table: String,
    /// The letter in `pg_class.relreplident`.
    identity: String,
    /// Maps each index of the partitioned table to the partition's index, and to whether that index
    /// is the partition's replica identity.
    indexes: HashMap<String, (String, bool)>,
}

/// The partitions of several tables, by the `oid` of the partitioned table.
pub(crate) struct Partitions(HashMap<u32, Vec<Partition>>);

impl Partitions {
    pub(crate) async fn read(connections: &Connections, tables: &[TableInfo]) -> Result<Self> {
        let ids = Vec::from_iter(tables.iter().filter(|one| one.is_partitioned).map(|one| one.id));
        let mut all = HashMap::<u32, Vec<Partition>>::new();
        if !ids.is_empty() {
            let params = [(&ids as _, Type::OID_ARRAY)];
            for row in connections.query("list the partitions", PARTITIONS, &params).await? {
                all.entry(row.cell(1)?).or_default().push(parse_row(&row)?);
            }
        }
        Ok(Self(all))
    }
}

#[derive(Clone, Copy)]
enum Identity<'a> {
    Default,
    Full,
    Index(&'a UniqueIndex),
}

/// Advises on the key and replica identity of one table under its `[[source.table]]` rule.
pub(crate) struct KeyAdvice<'a> {
    info: &'a TableInfo,
    rule: &'a TableConfig,
    partitions: &'a [Partition],
    version: i32,
    /// The key columns that a new sink's events would have.
    pub(crate) key: Vec<String>,
}

impl<'a> KeyAdvice<'a> {
    pub(crate) fn new(
        info: &'a TableInfo,
        rule: &'a TableConfig,
        (config, edition, version): (&ChangesConfig, &Edition, i32),
        partitions: &'a Partitions,
    ) -> Self {
        // Choose the key for the table as it will be once `init` has published it.
        let mut published = info.clone();
        for column in &mut published.columns {
            column.is_published |= can_publish(&column.generated, version);
        }
        let choice = KeyChoice {
            relation: &to_relation(&published),
            current: Some(&published),
            rule,
            previous: &[],
            maybe_renamed: &[],
            config,
            edition,
        };
        let key = list_declared(Some(info), rule, &choice.choose().unwrap_or_default());
        let partitions = partitions.0.get(&info.id).map_or(&[][..], Vec::as_slice);
        Self { info, rule, partitions, version, key }
    }

    /// Returns why the `[[source.table]]` rule's `key` does not fit the table.
    pub(crate) fn find_problem(&self) -> Option<Notice> {
        let Self { info, rule, .. } = self;
        rule.key.iter().find_map(|name| {
            let is_logged = info.is_full || !info.has_identity || info.is_key(name);
            match info.find_column(name) {
                None => Some(
                    Notice::new(
                        None,
                        format!("`key` names column {name:?}, which the table lacks"),
                    )
                    .with_remedy("correct its [[source.table]]"),
                ),
                Some(column) if !can_publish(&column.generated, self.version) => Some(
                    Notice::new(
                        None,
                        format!(
                            "`key` names the generated column {name:?}, which this server does not \
                             publish"
                        ),
                    )
                    .with_remedy("choose another key"),
                ),
                Some(_) if has_old_rows(rule) && !is_logged => Some(
                    Notice::new(
                        None,
                        format!(
                            "`key` names column {name:?}, which is not in the replica identity, so \
                             updates and deletes would lack it"
                        ),
                    )
                    .with_remedy(self.format_choice()),
                ),
                Some(_) => None,
            }
        })
    }

    /// Returns advice to leave out updates and deletes, or else to let the log identify their rows.
    pub(crate) fn format_choice(&self) -> String {
        format!("set operations = [\"insert\", \"truncate\"], or {}", self.format_remedy())
    }

    /// Returns advice such as "run ALTER TABLE …" that gives the table a replica identity with all
    /// its key columns.
    pub(crate) fn format_remedy(&self) -> String {
        let info = self.info;
        let can_identify = |index: &&UniqueIndex| {
            let names = index.list_names();
            let is_published = |name: &String| {
                info.find_column(name).is_some_and(|one| can_publish(&one.generated, self.version))
            };
            // An existing replica identity is not replaced by an index, which could lack the
            // columns of a row filter.
            !info.has_identity
                && index.is_not_null
                && !index.is_deferrable
                && self.rule.key.iter().all(|name| names.contains(name))
                && names.iter().all(|name| is_sent(self.rule, name) && is_published(name))
        };
        let fitting = info.indexes.iter().filter(can_identify);
        let index = fitting.min_by_key(|index| (!index.is_within(&self.key), !index.is_primary));
        let identity = match index {
            Some(index) if index.is_primary => Identity::Default,
            Some(index) => Identity::Index(index),
            None => Identity::Full,
        };
        let has_primary = info.indexes.iter().any(|index| index.is_primary);
        let other = match identity {
            Identity::Full if !has_primary && self.rule.key.is_empty() => "add a primary key, or ",
            _ => "",
        };
        format!("{other}{}", self.format_statements(identity))
    }

    /// Returns advice such as "run ALTER TABLE …" that gives each partition the table's replica
    /// identity.
    pub(crate) fn format_partition_remedy(&self) -> String {
        let index = self.info.indexes.iter().find(|index| index.is_identity);
        self.format_statements(match index {
            _ if self.info.is_full => Identity::Full,
            Some(index) if self.info.identity == "i" => Identity::Index(index),
            _ => Identity::Default,
        })
    }

    /// Returns the statements that set the replica identity. The partitions come first, because the
    /// table's own identity decides whether updates are published.
    fn format_statements(&self, identity: Identity<'_>) -> String {
        let info = self.info;
        if matches!(identity, Identity::Full)
            && let Some(first) = find_full_prerequisite(info)
        {
            return first;
        }
        let index = match identity {
            Identity::Index(index) => Some(index),
            Identity::Default | Identity::Full => None,
        };
        let mut statements = Vec::new();
        for partition in self.partitions {
            let own_index = index.and_then(|index| partition.indexes.get(&index.name));
            let own_index = own_index.map(|(name, is_identity)| (name.as_str(), *is_identity));
            let names = [&*partition.schema, &*partition.table];
            statements.extend(format_alter(names, &partition.identity, identity, own_index));
        }
        let own_index = index.map(|index| (index.name.as_str(), index.is_identity));
        let names = [&*info.schema, &*info.table];
        statements.extend(format_alter(names, &info.identity, identity, own_index));
        format!("run {}", statements.join("; "))
    }

    /// Returns one notice for each limit that the table has because of its key.
    pub(crate) fn list_notes(&self) -> Vec<Notice> {
        let Self { info, rule, key, .. } = self;
        let mut notes = Vec::new();
        if has_old_rows(rule) && !info.has_identity {
            notes.push(
                codes::TABLES_UNPUBLISHED
                    .notice(
                        "the table has no replica identity, so its updates and deletes are not \
                         sent",
                    )
                    .with_remedy(format!("{}; then run postrider init", self.format_choice())),
            );
        }
        let columns = key.join(", ");
        if key.is_empty() {
            notes.push(
                codes::TABLES_LIMITS
                    .notice("the table has no key, so its events are delivered one after another")
                    .with_remedy("add a primary key, or set `key` in its [[source.table]]"),
            );
        } else if !info.indexes.iter().any(|index| index.is_strict() && index.is_within(key)) {
            notes.push(
                codes::TABLES_LIMITS
                    .notice(format!(
                        "rows can share the key ({columns}), and a copy by key then loses some"
                    ))
                    .with_remedy(
                        "add a unique index and NOT NULL to these columns, or set `key` to others",
                    ),
            );
        } else if is_deferrable(info, key) && info.has_identity && has_old_rows(rule) {
            notes.push(codes::TABLES_LIMITS.notice(format!(
                "the key ({columns}) is deferrable, so after a transaction that reuses a key, a \
                 copy can lack rows until the relay has read them again"
            )));
        }
        notes
    }
}

/// Returns the statement that gives one table or partition the `wanted` replica identity, or `None`
/// if it has that identity or lacks the index. `present` is its letter in `pg_class.relreplident`.
/// `own_index` is its own part of the wanted index, and whether that is its identity.
fn format_alter(
    names: [&str; 2],
    present: &str,
    wanted: Identity<'_>,
    own_index: Option<(&str, bool)>,
) -> Option<String> {
    let (clause, has_it) = match wanted {
        Identity::Default => ("DEFAULT".to_owned(), present == "d"),
        Identity::Full => ("FULL".to_owned(), present == "f"),
        Identity::Index(_) => {
            let (name, is_identity) = own_index?;
            (format!("USING INDEX {}", quote_identifier(name)), present == "i" && is_identity)
        }
    };
    let [schema, table] = names.map(quote_identifier);
    (!has_it).then(|| format!("ALTER TABLE {schema}.{table} REPLICA IDENTITY {clause}"))
}
