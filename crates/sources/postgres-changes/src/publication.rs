//! The two publications: what they should hold, and making them so.
//!
//! What lives here: the plan, its checks and its SQL. What does not: slots (`slot.rs`).
//! Invariant: no plan makes an update or a delete of the application fail, and none changes a
//! publication that Postrider has not made for this outbox.

use futures_util::future::BoxFuture;
use postrider_core::{Error, Result};
use postrider_store_postgres::PostgresConfig;
use postrider_store_postgres::internal::{
    Connections, Names, Param, ReadCell, Removal, build_names, only_row, quote_identifier,
    quote_literal,
};
use tokio_postgres::types::Type;

use crate::catalog::{self, TableInfo};
use crate::config::{ChangesConfig, PartitionName, TableConfig, TableConfigs};
use crate::shared::SharedState;

/// For each of the publications `$1`: whether it exists, has our comment `$2`, has our options, and
/// its tables. The first one has updates and deletes. `$3` is `publish_via_partition_root`.
const LOOK: &str = "SELECT p.oid IS NOT NULL,
        obj_description(p.oid, 'pg_publication') IS NOT DISTINCT FROM $2,
        coalesce(p.pubinsert AND p.pubtruncate AND p.pubupdate = (g.n = 1)
            AND p.pubdelete = (g.n = 1) AND p.pubviaroot = $3
            AND coalesce(to_jsonb(p) ->> 'pubgencols', 's') = 's', false),
        ARRAY(SELECT r.prrelid::regclass::text FROM pg_publication_rel AS r
            WHERE r.prpubid = p.oid AND $4),
        current_setting('server_version_num')::integer, current_setting('wal_level')
    FROM unnest($1::text[]) WITH ORDINALITY AS g (name, n)
    LEFT JOIN pg_publication AS p ON p.pubname = g.name ORDER BY g.n";

/// Refuses a row filter on a column outside the replica identity. The server accepts such a filter,
/// and then refuses every update and delete of the table.
const CHECK_FILTERS: &str = "DO $do$
DECLARE
    one record;
BEGIN
    FOR one IN SELECT c.oid::regclass AS name, a.attname
        FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
        JOIN pg_class AS c ON c.oid = r.prrelid AND c.relreplident <> 'f'
        CROSS JOIN LATERAL regexp_matches(to_jsonb(r) ->> 'prqual', ':varattno ([0-9]+)', 'g') AS m
        JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = m[1]::integer
        WHERE p.pubname = current_setting('postrider.publication') AND NOT EXISTS (
            SELECT FROM pg_index AS i WHERE i.indrelid = c.oid
                AND a.attnum = ANY ((i.indkey::smallint[])[:i.indnkeyatts - 1])
                AND CASE c.relreplident WHEN 'i' THEN i.indisreplident ELSE i.indisprimary END)
    LOOP
        RAISE 'the filter of % uses column %, which is not in its replica identity, so its updates'
            ' would fail; run ALTER TABLE % REPLICA IDENTITY FULL',
            one.name, one.attname, one.name;
    END LOOP;
END
$do$";

/// Runs before the outbox is removed, while the names of its slots are still stored.
const DROP_PUBLICATIONS: &str = "DO $do$
DECLARE
    found text;
BEGIN
    FOR found IN SELECT pubname FROM pg_publication
        WHERE obj_description(oid, 'pg_publication') = current_setting('postrider.comment')
    LOOP
        EXECUTE format('DROP PUBLICATION %I', found);
    END LOOP;
    IF EXISTS (SELECT FROM pg_class
        WHERE relnamespace = to_regnamespace({schema_ident_text}) AND relname = 'change_state')
    THEN
        PERFORM set_config('postrider.slots', string_agg(state ->> 'slot', ' '), true)
        FROM {schema}.change_state WHERE outbox = {outbox_text} AND relation = 0;
    END IF;
END
$do$;
";

/// Comes last, because a rollback does not bring a slot back. The server's process can hold a slot
/// for a moment after its relay has ended, so this waits up to ten seconds.
const DROP_SLOTS: &str = "DO $do$
DECLARE
    slots text[] := string_to_array(current_setting('postrider.slots', true), ' ');
BEGIN
    FOR attempt IN 1..200 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM pg_replication_slots
            WHERE slot_name = ANY (slots) AND active AND database = current_database());
        PERFORM pg_sleep(0.05);
    END LOOP;
    PERFORM pg_drop_replication_slot(slot_name) FROM pg_replication_slots
    WHERE slot_name = ANY (slots) AND plugin = 'pgoutput' AND database = current_database();
END
$do$;
";

/// What `init` does for the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The SQL for the publications, to be run in one transaction. Running it again changes
    /// nothing. It fails if a filter would break the table's updates.
    pub statements: Vec<String>,
    /// The tables that the settings match, by name.
    pub tables: Vec<PlannedTable>,
}

/// One table of a [`Plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedTable {
    /// The schema and the table, without quotes.
    pub name: String,
    /// The columns of its key; none if it has no key.
    pub key: Vec<String>,
    /// The server's estimate of its rows.
    pub rows: u64,
    /// Its size on disk without indexes, in bytes.
    pub bytes: u64,
    /// What it can't do, a sentence each, with the statement that helps.
    pub notes: Vec<String>,
}

/// One table that the settings match, and how it is published.
pub(crate) struct MatchedTable {
    pub(crate) facts: TableInfo,
    /// 0 for all operations, 1 for inserts and truncates.
    pub(crate) publication: usize,
    /// As `ALTER PUBLICATION` takes it.
    member: String,
    pub(crate) notes: Vec<String>,
}

struct PublicationInfo {
    exists: bool,
    is_ours: bool,
    has_options: bool,
    tables: Vec<String>,
    version: i32,
    wal_level: String,
}

/// The settings of one outbox, and a way to its database.
pub(crate) struct PublicationSetup<'a> {
    pub(crate) connections: &'a Connections,
    pub(crate) names: &'a Names,
    pub(crate) config: &'a ChangesConfig,
}

fn format_comment(names: &Names) -> String {
    format!(
        "Made by postrider init for {}.{}",
        quote_identifier(names.schema()),
        quote_identifier(names.outbox())
    )
}

/// Returns what `init` would do. It changes nothing, and needs none of Postrider's tables.
///
/// # Errors
/// `Permanent` with the remedy for settings that don't fit the tables; `Transient` when the
/// database can't be reached.
pub fn plan_tables<'a>(
    database: &'a PostgresConfig,
    config: &'a ChangesConfig,
) -> BoxFuture<'a, Result<Plan>> {
    Box::pin(async move {
        let connections = Connections::new(database)?;
        let names = build_names(database);
        let config = config.clone().complete(names.outbox())?;
        PublicationSetup { connections: &connections, names: &names, config: &config }
            .plan(&config.tables)
            .await
    })
}

/// Prepares the removal of an outbox with its slots and publications. Not public API.
///
/// # Errors
/// `Permanent` for impossible settings.
#[doc(hidden)]
pub fn prepare_removal(database: &PostgresConfig, config: &ChangesConfig) -> Result<Removal> {
    let names = build_names(database);
    config.check(names.outbox())?;
    let comment = quote_literal(&format_comment(&names));
    let before =
        format!("SET LOCAL postrider.comment = {comment};\n{}", names.fill(DROP_PUBLICATIONS));
    Ok(Removal::new(database, &before, DROP_SLOTS))
}

/// Refuses publications that are missing or would leave changes out.
pub(crate) async fn check(shared: &SharedState) -> Result<()> {
    let found = PublicationSetup::new(shared).read_publications(false).await?;
    for (name, found) in shared.config.list_publications().iter().zip(&found) {
        if found.wal_level != "logical" {
            return Err(Error::permanent(format!(
                "the server's wal_level is {}; run ALTER SYSTEM SET wal_level = logical and \
                 restart the server",
                found.wal_level
            )));
        }
        if !found.has_options {
            return Err(Error::permanent(format!(
                "publication {} is missing or has different options; run postrider init as the \
                 tables' owner",
                quote_identifier(name)
            )));
        }
    }
    Ok(())
}

impl<'a> PublicationSetup<'a> {
    pub(crate) fn new(shared: &'a SharedState) -> Self {
        let store = &shared.store;
        Self { connections: store.connections(), names: store.names(), config: &shared.config }
    }

    async fn read_publications(&self, lists_tables: bool) -> Result<Vec<PublicationInfo>> {
        let names = self.config.list_publications();
        let comment = format_comment(self.names);
        let params: [Param<'_>; 4] = [
            (&&names[..], Type::TEXT_ARRAY),
            (&comment, Type::TEXT),
            (&(self.config.partition_name == PartitionName::Root), Type::BOOL),
            (&lists_tables, Type::BOOL),
        ];
        let rows = self.connections.query("check the publications", LOOK, &params).await?;
        only_row(&rows)?;
        let mut all = Vec::new();
        for (row, name) in rows.iter().zip(&names) {
            let found = PublicationInfo {
                exists: row.cell(0)?,
                is_ours: row.cell(1)?,
                has_options: row.cell(2)?,
                tables: row.cell(3)?,
                version: row.cell(4)?,
                wal_level: row.cell(5)?,
            };
            if found.exists && !found.is_ours {
                return Err(Error::permanent(format!(
                    "publication {} was not created for this source; set publication to another \
                     name",
                    quote_identifier(name)
                )));
            }
            all.push(found);
        }
        Ok(all)
    }

    /// Returns the tables that the entries match.
    ///
    /// # Errors
    /// `Permanent` with the remedy if an entry does not fit its table.
    pub(crate) async fn match_tables(&self, rules: &TableConfigs) -> Result<Vec<MatchedTable>> {
        let version = self.read_publications(false).await?.first().map_or(0, |found| found.version);
        let candidates = catalog::list_candidates(self.connections, self.names.schema()).await?;
        let is_used = |rule: &&TableConfig| candidates.iter().any(|(_, name)| rule.is_match(name));
        if let Some(rule) = rules.0.iter().find(|rule| !rule.is_pattern() && !is_used(rule)) {
            return Err(Error::permanent(format!(
                "there is no table {:?}; correct its [[source.table]]; for a partition, name the \
                 partitioned table instead",
                rule.name
            )));
        }
        let matching = candidates.iter().filter(|(_, name)| rules.find(&[name]).is_some());
        let ids: Vec<u32> = matching.map(|(id, _)| *id).collect();
        let mut all = Vec::new();
        for facts in
            catalog::describe(self.connections, &ids, &self.config.list_publications()).await?
        {
            let name = facts.name();
            let Some(rule) = rules.find(&[&name]) else { continue };
            if !facts.is_logged && rule.is_pattern() && facts.publication.is_none() {
                continue;
            }
            if let Some(problem) = find_problem(&facts, rule, version) {
                return Err(Error::permanent(format!(
                    "table {name:?} can't be published: {problem}"
                )));
            }
            all.push(self.choose_member(facts, rule, version));
        }
        Ok(all)
    }

    fn choose_member(&self, facts: TableInfo, rule: &TableConfig, version: i32) -> MatchedTable {
        let has_all = facts.has_identity && needs_identity(rule);
        let mut member = format!("ONLY {}", facts.quote_name());
        let mut notes = list_notes(&facts, rule, version);
        // The server refuses updates of a table with a column list and a full identity.
        let can_list = version >= 150_000
            && !facts.is_full
            && !(facts.is_partitioned && self.config.partition_name == PartitionName::Leaf);
        let is_sent = |name: &String| {
            let is_listed = rule.columns.is_empty() || rule.columns.contains(name);
            facts.is_key(name) || is_listed && !rule.hide.contains(name)
        };
        if can_list && !facts.columns.iter().all(|column| is_sent(&column.name)) {
            let columns = facts
                .columns
                .iter()
                .filter(|column| is_sent(&column.name) && can_publish(&column.generated, version));
            let columns: Vec<_> = columns.map(|column| quote_identifier(&column.name)).collect();
            member += &format!(" ({})", columns.join(", "));
            notes.push(
                "the publication lists this table's columns; after you add a column, run \
                 `postrider init`. Before you change the replica identity, remove the table's \
                 [[source.table]] entry"
                    .to_owned(),
            );
        }
        if let Some(filter) = &rule.filter {
            member += &format!(" WHERE ({filter})");
        }
        MatchedTable { facts, publication: usize::from(!has_all), member, notes }
    }

    pub(crate) async fn plan(&self, rules: &TableConfigs) -> Result<Plan> {
        let found = self.read_publications(true).await?;
        let matched = self.match_tables(rules).await?;
        let mut statements = Vec::new();
        let mut additions = Vec::new();
        for (index, (name, found)) in self.config.list_publications().iter().zip(found).enumerate()
        {
            let name = quote_identifier(name);
            let options = format!(
                "publish = '{}', publish_via_partition_root = {}{}",
                ["insert, update, delete, truncate", "insert, truncate"][index],
                self.config.partition_name == PartitionName::Root,
                if found.version >= 180_000 { ", publish_generated_columns = stored" } else { "" }
            );
            if !found.exists {
                let comment = quote_literal(&format_comment(self.names));
                statements.push(format!("CREATE PUBLICATION {name} WITH ({options})"));
                statements.push(format!("COMMENT ON PUBLICATION {name} IS {comment}"));
            } else if !found.has_options {
                statements.push(format!("ALTER PUBLICATION {name} SET ({options})"));
            }
            let members = matched.iter().filter(|one| one.publication == index);
            let members: Vec<_> = members.map(|one| one.member.as_str()).collect();
            // The server keeps each table whose columns and filter stay the same.
            if !members.is_empty() {
                additions
                    .push(format!("ALTER PUBLICATION {name} SET TABLE {}", members.join(", ")));
            } else if !found.tables.is_empty() {
                let tables = found.tables.join(", ONLY ");
                additions.push(format!("ALTER PUBLICATION {name} DROP TABLE ONLY {tables}"));
            }
        }
        statements.extend(additions);
        if rules.0.iter().any(|rule| rule.filter.is_some()) {
            let name = quote_literal(&self.config.publication);
            statements.push(format!("SET LOCAL postrider.publication = {name}"));
            statements.push(CHECK_FILTERS.to_owned());
        }
        let ids: Vec<u32> = matched.iter().map(|one| one.facts.id).collect();
        let sizes = catalog::measure(self.connections, &ids).await?;
        let tables = matched.into_iter().map(|MatchedTable { facts, notes, .. }| PlannedTable {
            name: facts.name(),
            bytes: sizes.iter().find(|(id, _)| *id == facts.id).map_or(0, |(_, bytes)| *bytes),
            rows: facts.rows,
            key: facts.key,
            notes,
        });
        Ok(Plan { statements, tables: tables.collect() })
    }

    /// Runs the plan in one transaction.
    pub(crate) async fn apply(&self, rules: &TableConfigs) -> Result<()> {
        let statements = self.plan(rules).await?.statements;
        let refuse = |error: tokio_postgres::Error| match error.as_db_error() {
            Some(cause)
                if ["42", "0A", "22"].iter().any(|c| cause.code().code().starts_with(c)) =>
            {
                Error::permanent(format!(
                    "change the publications: {}; check each filter, and run postrider init as \
                     the tables' owner, with CREATE on the database",
                    cause.message()
                ))
            }
            _ => postrider_postgres_connect::error::own_error("change the publications", error),
        };
        let applied = self.connections.transaction("change the publications", move |tx| {
            Box::pin(async move {
                for sql in &statements {
                    tx.query_typed(sql, &[]).await.map_err(refuse)?;
                }
                Ok(())
            })
        });
        applied.await
    }
}

fn needs_identity(rule: &TableConfig) -> bool {
    rule.has_operation("update") || rule.has_operation("delete")
}

/// Stored generated columns are published from version 18 on, virtual ones never.
fn can_publish(generated: &str, version: i32) -> bool {
    generated.is_empty() || generated == "s" && version >= 180_000
}

fn find_problem(facts: &TableInfo, rule: &TableConfig, version: i32) -> Option<String> {
    let table = facts.quote_name();
    let mut named = rule.columns.iter().chain(&rule.hide).chain(&rule.hash);
    let unknown = named.find(|name| !facts.columns.iter().any(|column| column.name == **name));
    let unpublished = facts.columns.iter().find(|column| {
        let is_identity = facts.is_key(&column.name) || facts.is_full && version >= 180_000;
        is_identity && !can_publish(&column.generated, version)
    });
    Some(if !facts.is_logged {
        format!("it is UNLOGGED, or a partition is; run ALTER TABLE {table} SET LOGGED")
    } else if let Some(name) = unknown.filter(|_| !rule.is_pattern()) {
        format!("the table has no column {name:?}; correct its [[source.table]]")
    } else if let Some(name) = rule.hide.iter().find(|name| facts.is_key(name)) {
        format!(
            "column {name:?} is part of the table's key; move it from the `hide` list to the \
             `hash` list"
        )
    } else if let Some(column) = unpublished {
        format!(
            "the generated column {:?} is part of the table's key or replica identity, and this \
             server does not publish it; choose another replica identity",
            column.name
        )
    } else if rule.filter.is_some() && version < 150_000 {
        "filter needs PostgreSQL 15".to_owned()
    } else if !rule.operations.is_empty() && needs_identity(rule) && !facts.has_identity {
        format!(
            "updates and deletes need a replica identity; add a primary key, or run ALTER TABLE \
             {table} REPLICA IDENTITY FULL"
        )
    } else if let Some(leaf) = facts.other_identity.as_ref().filter(|_| needs_identity(rule)) {
        let identity = match &*facts.identity {
            "f" => "FULL",
            "i" => "USING INDEX …, naming the partition's own index",
            _ => "DEFAULT",
        };
        format!(
            "a partition has another replica identity; run ALTER TABLE {leaf} REPLICA IDENTITY \
             {identity}"
        )
    } else {
        return None;
    })
}

fn list_notes(facts: &TableInfo, rule: &TableConfig, version: i32) -> Vec<String> {
    let table = facts.quote_name();
    let mut notes = Vec::new();
    if needs_identity(rule) && !facts.has_identity {
        notes.push(format!(
            "the table has no replica identity, so its updates and deletes are not sent; add a \
             primary key, or run ALTER TABLE {table} REPLICA IDENTITY FULL; then run postrider \
             init"
        ));
    }
    if facts.key.is_empty() {
        notes.push(format!(
            "the table has no key, so it can't have a snapshot, and its events are delivered one \
             after another; run ALTER TABLE {table} ADD PRIMARY KEY (…)"
        ));
    }
    if facts.is_partitioned && facts.has_identity && facts.identity != "d" {
        notes.push(
            "a new partition does not inherit the table's replica identity; set it before you \
             insert the first row, or updates of the partition can fail"
                .to_owned(),
        );
    }
    if rule.changed_only && !facts.is_full {
        notes.push(format!(
            "changed_only has no effect without the old row; run ALTER TABLE {table} REPLICA \
             IDENTITY FULL"
        ));
    }
    if let Some(column) = facts.columns.iter().find(|one| !can_publish(&one.generated, version)) {
        notes.push(format!("this server does not publish the generated column {:?}", column.name));
    }
    notes
}
