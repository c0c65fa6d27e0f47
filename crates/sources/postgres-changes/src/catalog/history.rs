//! Reads and stores what is known of a published table beyond its name: its parents, how `init`
//! published it, its former names, and the columns that a person has approved.
//!
//! A table has up to one row of each kind in `change_setup`:
//!
//! | kind | what it holds |
//! |---|---|
//! | `parents` | the names of the tables that it inherits from, or once did |
//! | `member` | how `init` has published it ([`MemberRecord`]) |
//! | `past` | the names under which it and its columns were protected ([`Past`]) |
//! | `approved` | its approvals ([`Approvals`]) |
//! | `refused` | the unapproved columns that a sink has left out ([`RefusedColumns`]) |
//!
//! Each row also has the table's name, its database (`place`), and the `oid` of `change_setup`
//! (`home`), to find the table after a restore. A restore into the same database changes only
//! `home`.
//!
//! Invariant: a parent is stored no later than its child is published, and is kept while a slot can
//! hold a change of that child.

use std::collections::{BTreeSet, HashMap};

use postrider_core::{Error, Result};
use postrider_postgres_session::{Connections, Param, ReadCell, only_row, quote_literal};
use postrider_store_postgres::tables::Names;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_postgres::types::Type;

use crate::catalog::parse_row;
use crate::rules::approval::{Approval, Approvals};
use crate::rules::past::{Column, Past};

/// SQL that identifies this cluster and database. An `oid` is valid only within one database.
macro_rules! here {
    () => {
        "(SELECT concat(system_identifier, ':', d.oid)
        FROM pg_control_system(), pg_database AS d WHERE d.datname = current_database())"
    };
}

const CAN_READ: &str = "SELECT EXISTS (SELECT FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = {schema_text} AND c.relname = '{table}'
        AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'))";

/// Lists every table that the tables `$1` inherit from or are partitions of. It takes no lock.
const ANCESTORS: &str = "WITH RECURSIVE up (id, parent) AS (
        SELECT inhrelid, inhparent FROM pg_inherits WHERE inhrelid IN (SELECT unnest($1::oid[]))
        UNION SELECT up.id, h.inhparent FROM up JOIN pg_inherits AS h ON h.inhrelid = up.parent)
    SELECT up.id, k.oid, n.nspname || '.' || k.relname, k.relkind = 'p', NOT k.relispartition
    FROM up JOIN pg_class AS k ON k.oid = up.parent
    JOIN pg_namespace AS n ON n.oid = k.relnamespace";

/// SQL for whether the row `s` was written for a table of this database, and not restored from a
/// dump. A released relay has stored no `home`.
macro_rules! is_here {
    () => {
        concat!(
            "(s.state ->> 'place' = ",
            here!(),
            " AND (coalesce((s.state ->> 'home')::oid = s.tableoid, true)
                OR EXISTS (SELECT FROM pg_class WHERE oid = s.relation)))"
        )
    };
}

/// SQL for the [`FoundColumns`] of table `r.id`.
macro_rules! found_columns {
    () => {
        "(SELECT jsonb_build_object(
            'all', coalesce(json_agg(json_build_array(attnum, attname) ORDER BY attnum), '[]'),
            'generated', coalesce(json_agg(attnum) FILTER (WHERE attgenerated <> ''), '[]'))
        FROM pg_attribute WHERE attrelid = r.id AND attnum > 0 AND NOT attisdropped)"
    };
}

/// Reads the `change_setup` rows of the tables `$1`. After a dump and restore, a row is matched to
/// its table by name. The result then includes that table's columns, whose numbers may have
/// changed. A row of the kind `refused` comes before that of the kind `approved`. After several
/// restores, several rows have the table's name, and the newest comes last.
const RECORDS: &str = concat!(
    "SELECT r.state, r.id, r.kind, CASE WHEN NOT r.is_here THEN ",
    found_columns!(),
    "::text END
    FROM (SELECT s.state::text, s.kind, h.is_here,
            CASE WHEN h.is_here THEN s.relation ELSE (SELECT c.oid FROM pg_class AS c
                JOIN pg_namespace AS n ON n.oid = c.relnamespace
                WHERE c.relname = (s.state ->> 'table')::name
                    AND n.nspname = (s.state ->> 'schema')::name) END AS id
        FROM {schema}.change_setup AS s, LATERAL (SELECT ",
    is_here!(),
    ") AS h (is_here)
        WHERE s.outbox = {outbox_text}
            AND s.kind IN ('parents', 'member', 'past', 'approved', 'refused')) AS r
    WHERE r.id IN (SELECT unnest($1::oid[]))
    ORDER BY r.is_here, r.kind DESC, (r.state::json ->> 'stored_at')::timestamptz NULLS FIRST"
);

/// Lists, as rows for [`STORE`], the approvals in the setting `postrider.approvals` whose tables
/// have none yet. A script may run much later than it was made, and in another database. So each
/// approval gets the columns that its table has now. If the approvals have started, the table must
/// be named for the first time, in the setting `postrider.named`.
const FIRST_APPROVALS: &str = concat!(
    "(SELECT r.id, 'approved', r.state || jsonb_build_object('found', ",
    found_columns!(),
    ")
    FROM (SELECT to_regclass(key)::oid, value
        FROM jsonb_each(current_setting('postrider.approvals')::jsonb)) AS r (id, state)
    CROSS JOIN LATERAL (SELECT n.nspname || '.' || c.relname FROM pg_class AS c
        JOIN pg_namespace AS n ON n.oid = c.relnamespace WHERE c.oid = r.id) AS t (name)
    WHERE NOT EXISTS (SELECT FROM {schema}.change_setup AS s WHERE s.outbox = {outbox_text}
        AND (s.kind = 'approved' AND s.relation = r.id
            OR s.kind = 'approving' AND (jsonb_exists(s.state::jsonb -> 'tables', t.name)
                OR jsonb_exists(current_setting('postrider.named')::jsonb -> 'tables', t.name)
                    IS NOT TRUE))))"
);

/// Stores `g.state` as the `change_setup` row of kind `g.kind` for table `g.id`. It locks only that
/// row. The caller puts the source of `g` between the two parts.
const STORE: [&str; 2] = [
    concat!(
        "INSERT INTO {schema}.change_setup (outbox, kind, relation, state)
    SELECT {outbox_text}, g.kind, c.oid, (g.state::jsonb || jsonb_build_object(
        'schema', n.nspname, 'table', c.relname, 'place', ",
        here!(),
        ",
        'stored_at', clock_timestamp(),
        'home', to_regclass({schema_ident_text} || '.change_setup')::oid::bigint,
        'row', (SELECT min(concat(r.oid, ':', r.xmin)) FROM pg_publication_rel AS r
            JOIN pg_publication AS p ON p.oid = r.prpubid
            WHERE r.prrelid = c.oid AND p.pubname = g.state::json ->> 'publication')))::json
    FROM"
    ),
    "AS g (id, kind, state)
    JOIN pg_class AS c ON c.oid = g.id JOIN pg_namespace AS n ON n.oid = c.relnamespace
    ON CONFLICT (outbox, kind, relation) DO UPDATE SET state = excluded.state",
];

/// Writes the current LSN into the `change_setup` rows of each dropped table. A later call deletes
/// such a row once every slot has passed that LSN. It locks only those rows.
const PRUNE: &str = concat!(
    "WITH gone AS (SELECT s.kind, s.relation, (s.state ->> 'gone_at')::pg_lsn AS at
        FROM {schema}.change_setup AS s
        WHERE s.outbox = {outbox_text}
            AND s.kind IN ('parents', 'member', 'past', 'approved', 'refused')
            AND NOT EXISTS (SELECT FROM pg_class WHERE oid = s.relation)
            AND ",
    is_here!(),
    " FOR UPDATE OF s SKIP LOCKED),
    noted AS (UPDATE {schema}.change_setup AS s SET state = (s.state::jsonb
            || jsonb_build_object('gone_at', pg_current_wal_insert_lsn()))::json
        FROM gone AS g WHERE s.outbox = {outbox_text} AND s.kind = g.kind
            AND s.relation = g.relation AND g.at IS NULL)
    DELETE FROM {schema}.change_setup AS s USING gone AS g
    WHERE s.outbox = {outbox_text} AND s.kind = g.kind AND s.relation = g.relation
        AND g.at <= (SELECT min(confirmed_flush_lsn) FROM pg_replication_slots
            WHERE database = current_database())"
);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TableHistory {
    /// The names of the tables that this table inherits from, or once did, at any depth.
    pub(crate) parents: BTreeSet<String>,
    /// The `oid`s of the tables that this table inherits from now.
    pub(crate) parent_ids: BTreeSet<u32>,
    /// The names of the partitioned tables above this partition.
    pub(crate) levels: BTreeSet<String>,
    /// Whether `parents` has a name that is not stored yet.
    pub(crate) has_new_parent: bool,
    pub(crate) member: Option<MemberRecord>,
    pub(crate) past: Past,
    /// The columns that a person has approved.
    pub(crate) approvals: Approvals,
    /// For a partition, the `oid` and the approvals of the partitioned table at the top.
    pub(crate) root: Option<(u32, Approvals)>,
}

/// How `init` has published a table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct MemberRecord {
    /// The `oid` and `xmin` of the table's row in `pg_publication_rel`.
    pub(crate) row: Option<String>,
    /// The previous value of `row`, if `init` replaced that catalog row and the consumer gets the
    /// same table rows and columns as before. The replacement then causes no snapshot.
    pub(crate) replaces: Option<String>,
    /// The row filter, as the settings spell it.
    pub(crate) filter: Option<String>,
}

/// The columns of a table that a sink has left out, because nobody had approved them.
#[derive(Serialize, Deserialize)]
pub(crate) struct RefusedColumns {
    pub(crate) columns: BTreeSet<Column>,
}

/// A table's columns after a restore, or when a script has run.
#[derive(Deserialize)]
pub(crate) struct FoundColumns {
    pub(crate) all: Vec<Column>,
    /// The numbers of the generated ones.
    pub(crate) generated: Vec<i16>,
}

/// A row of the kind `approved`.
#[derive(Deserialize)]
struct ApprovedRecord {
    all: Vec<(u64, Approval)>,
    /// Only a script stores this. Its approval then has the column numbers of another database.
    found: Option<FoundColumns>,
}

/// A row of the kind `parents` or `member`.
#[derive(Deserialize)]
struct Record {
    parents: Option<BTreeSet<String>>,
    #[serde(flatten)]
    member: MemberRecord,
}

impl TableHistory {
    /// Returns the approvals that a person has made for the table, or for its partitioned table.
    pub(crate) fn find_approvals(&self) -> &Approvals {
        self.root.as_ref().map_or(&self.approvals, |(_, approvals)| approvals)
    }

    /// Returns `membership`, which identifies the catalog rows that publish the table, as it was
    /// before `init` replaced the table's row in `pg_publication_rel` by an equivalent row.
    pub(crate) fn find_former_membership(&self, membership: &str) -> Option<String> {
        let member = self.member.as_ref()?;
        let new = format!(":{}", member.row.as_ref()?);
        Some(membership.replace(&new, &format!(":{}", member.replaces.as_ref()?)))
    }

    /// Returns the statement that stores the names of the table's parents. `table` is SQL for the
    /// table's `oid`.
    pub(crate) fn format_parents(&self, names: &Names, table: &str) -> String {
        format_store(names, table, "parents", &json!({ "parents": self.parents }))
    }
}

impl MemberRecord {
    /// Returns the statement that stores these fields in `change_setup`, together with the `oid`
    /// and `xmin` of the catalog row that lists the table in `publication`.
    pub(crate) fn format(&self, names: &Names, table: &str, publication: &str) -> String {
        let Self { replaces, filter, .. } = self;
        let state = json!({ "publication": publication, "replaces": replaces, "filter": filter });
        format_store(names, table, "member", &state)
    }
}

fn format_store(names: &Names, table: &str, kind: &str, state: &serde_json::Value) -> String {
    let [head, tail] = STORE;
    let state = quote_literal(&state.to_string());
    format!("{} (VALUES ({table}::oid, '{kind}', {state})) {tail}", names.fill(head))
}

/// Returns the statement that stores the first approvals of a script, which it finds in the setting
/// `postrider.approvals` under the tables' quoted names. Its placeholders are not filled in.
pub(crate) fn format_first_approvals() -> String {
    STORE.join(&format!(" {FIRST_APPROVALS} "))
}

/// Stores each value as its table's `change_setup` row of this `kind`. A table that no longer
/// exists is skipped.
pub(crate) async fn store(
    connections: &Connections,
    names: &Names,
    kind: &str,
    records: &[(u32, impl Serialize + Sync)],
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let ids = Vec::from_iter(records.iter().map(|(id, _)| *id));
    let states = Vec::from_iter(records.iter().map(|(_, record)| json!(record).to_string()));
    let [head, tail] = STORE;
    let rows = "(SELECT unnest($1::oid[]), $2::text, unnest($3::text[]))";
    let sql = format!("{} {rows} {tail}", names.fill(head));
    let params: [Param<'_>; 3] =
        [(&ids, Type::OID_ARRAY), (&kind, Type::TEXT), (&states, Type::TEXT_ARRAY)];
    connections.query("store the tables' records", &sql, &params).await.map(drop)
}

/// Returns whether this role can read Postrider's table `change_setup`. It does not exist before
/// the first `init`.
pub(crate) async fn has_records(connections: &Connections, names: &Names) -> Result<bool> {
    can_read(connections, names, "change_setup").await
}

/// Returns whether one of Postrider's tables exists, and this role may read it.
pub(crate) async fn can_read(
    connections: &Connections,
    names: &Names,
    table: &'static str,
) -> Result<bool> {
    let sql = names.fill(&CAN_READ.replace("{table}", table));
    only_row(&connections.query("look for the tables' state", &sql, &[]).await?)?.cell(0)
}

/// Deletes the `change_setup` rows of dropped tables, once no slot can hold a change of such a
/// table.
pub(crate) async fn prune(connections: &Connections, names: &Names) -> Result<()> {
    connections.query("prune the tables' history", &names.fill(PRUNE), &[]).await.map(drop)
}

/// Returns what is known of each table in `ids`, also of a dropped one: its parents, former names
/// and approved columns. `names` locates Postrider's table `change_setup`. If it is `None`, that
/// table is not read, and the result has only the current parents from PostgreSQL's catalog.
pub(crate) async fn read(
    connections: &Connections,
    names: Option<&Names>,
    ids: &[u32],
) -> Result<HashMap<u32, TableHistory>> {
    let mut all: HashMap<_, _> = ids.iter().map(|id| (*id, TableHistory::default())).collect();
    let params: [Param<'_>; 1] = [(&ids, Type::OID_ARRAY)];
    let ancestors = connections.query("list the tables' parents", ANCESTORS, &params).await?;
    let mut roots = HashMap::<u32, u32>::new();
    for row in &ancestors {
        if row.cell(3)? && row.cell(4)? {
            roots.insert(row.cell(0)?, row.cell(1)?);
        }
    }
    let with_roots = Vec::from_iter(ids.iter().chain(roots.values()).copied());
    let params: [Param<'_>; 1] = [(&with_roots, Type::OID_ARRAY)];
    if let Some(sql) = names.map(|names| names.fill(RECORDS)) {
        for row in connections.query("read the tables' history", &sql, &params).await? {
            let history = all.entry(row.cell(1)?).or_default();
            let restored = row.cell::<Option<&str>>(3)?.map(serde_json::from_str).transpose();
            let restored: Option<FoundColumns> = restored
                .map_err(|error| Error::corrupt("the columns can't be read").with_source(error))?;
            match (row.cell(2)?, restored) {
                ("past", None) => history.past = parse_row(&row)?,
                ("past", Some(found)) => history.past = parse_row::<Past>(&row)?.carry(&found.all),
                ("approved", restored) => {
                    let ApprovedRecord { all, found } = parse_row(&row)?;
                    let approvals = &mut history.approvals;
                    (approvals.all, approvals.is_restored) = (all, false);
                    if let Some(found) = found {
                        *approvals = approvals.transfer(&found);
                    }
                    if let Some(restored) = restored {
                        *approvals = approvals.carry(&restored);
                    }
                }
                ("refused", _) => {
                    history.approvals.refused = parse_row::<RefusedColumns>(&row)?.columns;
                }
                _ => match parse_row(&row)? {
                    Record { parents: Some(parents), .. } => history.parents.extend(parents),
                    Record { member, .. } => history.member = Some(member),
                },
            }
        }
    }
    for (id, root) in roots {
        let approvals = all.get(&root).map(|it| it.approvals.clone()).unwrap_or_default();
        all.entry(id).or_default().root = Some((root, approvals));
    }
    for row in ancestors {
        let history = all.entry(row.cell(0)?).or_default();
        if row.cell(3)? {
            history.levels.insert(row.cell(2)?);
        } else {
            history.parent_ids.insert(row.cell(1)?);
            history.has_new_parent |= history.parents.insert(row.cell(2)?);
        }
    }
    Ok(all)
}
