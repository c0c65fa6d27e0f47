//! Reads the metadata that decides a table's values: its columns, their types, and its files.
//!
//! Invariant: no query here locks a table.

use std::collections::BTreeMap;

use postrider_core::Result;
use postrider_postgres_session::{Connections, Param, ReadCell, only_row};
use serde::{Deserialize, Serialize};
use tokio_postgres::types::Type;

use crate::catalog::{parse_row, tree};

/// Reads the metadata of the tables `$1`. Locks nothing.
///
/// Attaching a table rewrites the catalog rows of its columns, but not those of its system columns.
/// So a table was created as a partition if a single command wrote both kinds of row.
/// `has_all_rows` helps to rule out a truncate: the statistics count no truncated row as deleted,
/// and a truncate makes `reltuples` negative until the next `ANALYZE`.
const METADATA: &str = concat!(
    "SELECT json_build_object('name', n.nspname || '.' || c.relname,
        'key', ARRAY(SELECT a.attname FROM pg_attribute AS a WHERE a.attrelid = c.oid
            AND a.attnum = ANY ((SELECT (i.indkey::smallint[])[:i.indnkeyatts - 1]
                FROM pg_index AS i WHERE i.indrelid = c.oid AND (i.indisprimary OR i.indisreplident)
                ORDER BY i.indisreplident DESC LIMIT 1)::smallint[]) ORDER BY a.attnum),
        'columns', (SELECT coalesce(json_object_agg(a.attnum, json_build_object('name', a.attname,
                'type_id', a.atttypid::bigint, 'modifier', a.atttypmod,
                'version', a.xmin::text::bigint,
                'is_filled', EXISTS (SELECT FROM pg_attribute AS f WHERE f.attrelid = ANY (t.ids)
                    AND f.attname = a.attname AND f.atthasmissing),
                'types', ARRAY(WITH RECURSIVE used (oid) AS (
                        SELECT a.atttypid WHERE a.atttypid >= 16384 UNION
                        SELECT part.oid FROM used JOIN pg_type AS y USING (oid), LATERAL (
                            VALUES (y.typbasetype), (y.typelem)
                            UNION ALL SELECT rngsubtype FROM pg_range
                                WHERE y.oid IN (rngtypid, rngmultitypid)
                            UNION ALL SELECT atttypid FROM pg_attribute
                                WHERE attrelid = y.typrelid AND attnum > 0) AS part (oid)
                        WHERE part.oid >= 16384)
                    SELECT y.oid::bigint FROM used JOIN pg_type AS y USING (oid)
                    WHERE y.typtype IN ('e', 'c') ORDER BY 1))), '{}')
            FROM pg_attribute AS a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
                AND (a.attgenerated = '' OR a.attgenerated = 's'
                    AND current_setting('server_version_num')::integer >= 180000)),
        'files', t.files)::text, c.oid
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    CROSS JOIN LATERAL (SELECT array_agg(k.oid) AS ids, json_object_agg(k.oid, json_build_object(
            'name', k.oid::regclass::text, 'node', k.relfilenode::bigint,
            'attached_by', (SELECT h.xmin::text::bigint FROM pg_inherits AS h
                WHERE h.inhrelid = k.oid AND k.relispartition LIMIT 1),
            'has_rows', k.reltuples > 0,
            'version', (SELECT o.xmin::text::bigint FROM pg_class AS o WHERE o.oid = k.oid),
            'began_as_partition', k.relispartition AND EXISTS (SELECT FROM pg_attribute AS a
                JOIN pg_attribute AS s ON s.attrelid = k.oid AND s.attnum = -1
                WHERE a.attrelid = k.oid AND a.attnum > 0 AND a.attinhcount > 0
                    AND a.xmin = s.xmin AND a.cmin = s.cmin),
            'has_all_rows', k.relispartition AND k.reltuples
                = pg_stat_get_tuples_inserted(k.oid) - pg_stat_get_tuples_deleted(k.oid)
                AND k.reltuples >= 0)) AS files
        FROM ",
    tree!(),
    " AS k) AS t WHERE c.oid = ANY ($1)"
);

/// Reads the enum labels or composite attributes of the types `$1`. Locks nothing.
const TYPES: &str = "SELECT json_build_object('name', y.oid::regtype::text,
        'labels', (SELECT coalesce(json_object_agg(e.oid, json_build_object('text', e.enumlabel,
                'order', e.enumsortorder::text, 'version', e.xmin::text::bigint)), '{}')
            FROM pg_enum AS e WHERE e.enumtypid = y.oid),
        'attributes', ARRAY(SELECT concat_ws(' ', a.attnum, a.attname) FROM pg_attribute AS a
            WHERE a.attrelid = y.typrelid AND a.attnum > 0 AND NOT a.attisdropped
            ORDER BY a.attnum))::text, y.oid
    FROM pg_type AS y WHERE y.oid = ANY ($1)";

/// Reads a hash of all enum labels and of the attributes of all types in use, and the versions of
/// the publications `$1`. Its cost does not grow with the number of tables. Before version 15,
/// reading statistics waits for the statistics collector, so they are not read there.
const OVERVIEW: &str = "SELECT json_build_object(
    'types', left(encode(sha256(convert_to(
        ARRAY(SELECT e.xmin::text FROM pg_enum AS e ORDER BY e.oid)::text
        || ARRAY(SELECT a.xmin::text FROM pg_attribute AS a WHERE a.attnum > 0
            AND a.attrelid = ANY (ARRAY(SELECT (SELECT coalesce(e.typrelid, y.typrelid)
                    FROM pg_type AS y LEFT JOIN pg_type AS e ON e.oid = y.typelem
                    WHERE y.oid = d.refobjid)
                FROM pg_depend AS d WHERE d.refclassid = 'pg_type'::regclass AND d.deptype = 'n'
                GROUP BY d.refobjid))
            ORDER BY a.attrelid, a.attnum)::text, 'UTF8')), 'hex'), 16),
    'publications', ARRAY(SELECT json_build_object('version', concat(p.oid, ':', p.xmin, ':'),
            'now', json_build_object('owner', p.pubowner::bigint,
                'updates', CASE WHEN current_setting('server_version_num')::integer < 150000 THEN 0
                    ELSE pg_stat_get_tuples_updated('pg_publication'::regclass) END),
            'is_by_new_owner', (SELECT d.xmin = p.xmin FROM pg_shdepend AS d
                WHERE d.dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
                    AND d.classid = p.tableoid AND d.objid = p.oid AND d.deptype = 'o' LIMIT 1),
            'moved', (SELECT count(*) FROM pg_publication AS o
                WHERE o.pubowner = p.pubowner AND (o.pubname = ANY ($1) OR o.xmin = p.xmin)))
        FROM pg_publication AS p WHERE p.pubname = ANY ($1)))::text";

/// The most tables that one query describes. It keeps each answer far below the size limit.
const TABLES_AT_ONCE: usize = 200;

/// A table's columns, types and files at one catalog poll. Each `version` in it is the id of the
/// transaction that last wrote the catalog row.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TableMetadata {
    /// Hashes of the table's definition and files, and (`types_hash`) of the database's enums and
    /// composite types. While a catalog poll finds both unchanged, the other fields are still
    /// valid.
    pub(crate) hash: String,
    pub(crate) types_hash: String,
    pub(crate) name: String,
    pub(crate) key: Vec<String>,
    /// The columns that the server can publish, by column number.
    pub(crate) columns: BTreeMap<i16, ColumnMetadata>,
    /// The table itself and its partitions, by `oid`.
    pub(crate) files: BTreeMap<u32, FileMetadata>,
    pub(crate) types: BTreeMap<u32, TypeMetadata>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ColumnMetadata {
    pub(crate) name: String,
    pub(crate) type_id: u32,
    pub(crate) modifier: i32,
    pub(crate) version: u32,
    /// The enums and composite types that the column's type is made of, at any depth.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) types: Vec<u32>,
    /// Whether rows that are older than the column show a default for it.
    #[serde(skip_serializing)]
    pub(crate) is_filled: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FileMetadata {
    pub(crate) name: String,
    /// `pg_class.relfilenode`; 0 for a partitioned or foreign table.
    pub(crate) node: u32,
    /// The id of the transaction that made the table a partition.
    pub(crate) attached_by: Option<u32>,
    /// Whether the table had rows at its last `ANALYZE`.
    pub(crate) has_rows: bool,
    #[serde(skip_serializing)]
    pub(crate) version: u32,
    #[serde(skip_serializing)]
    pub(crate) began_as_partition: bool,
    /// Whether the partition's row count equals its inserted rows minus its deleted rows.
    #[serde(skip_serializing)]
    pub(crate) has_all_rows: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TypeMetadata {
    pub(crate) name: String,
    /// An enum's labels by `oid`. Rows store the `oid`, not the text.
    pub(crate) labels: BTreeMap<u32, Label>,
    pub(crate) attributes: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Label {
    pub(crate) text: String,
    pub(crate) order: String,
    pub(crate) version: u32,
}

/// What one poll of the catalog finds about types and publications.
#[derive(Deserialize)]
pub(crate) struct Overview {
    /// A hash that changes with any enum label or composite attribute.
    pub(crate) types: String,
    pub(crate) publications: Vec<PublicationVersion>,
}

/// A publication's row in `pg_publication`.
#[derive(Deserialize)]
pub(crate) struct PublicationVersion {
    /// The row's `oid` and `xmin`. `PublishedTable::membership` of each table in the publication
    /// begins with this text.
    pub(crate) version: String,
    pub(crate) now: Ownership,
    /// Whether one transaction last wrote both the row and its owner's dependency. `None` if the
    /// owner is the bootstrap superuser, who has no such dependency.
    is_by_new_owner: Option<bool>,
    /// The number of publications that may have got this owner at the same time, this one included.
    moved: i64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ownership {
    owner: u32,
    /// The server's count of changes to any publication's row. It can lag, and be reset.
    updates: i64,
}

impl PublicationVersion {
    /// Returns whether a change of owner explains every update of the row since `before`.
    pub(crate) fn has_only_new_owner(&self, before: Option<Ownership>) -> bool {
        let has_other_owner = before.is_some_and(|before| before.owner != self.now.owner);
        self.is_by_new_owner.unwrap_or(has_other_owner)
            && before.is_none_or(|before| self.now.updates - before.updates <= self.moved)
    }
}

/// What a search of the first pages of a table's data file has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    Empty,
    /// The file has a row that is older than the last poll of the catalog. A rewrite or a truncate
    /// leaves none.
    OldRow,
    Unknown,
}

/// Returns a transaction id below which all transactions have ended.
pub(crate) async fn read_horizon(connections: &Connections) -> Result<u64> {
    let sql = "SELECT pg_snapshot_xmin(pg_current_snapshot())::text::bigint";
    let rows = connections.query("take a snapshot", sql, &[]).await?;
    Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
}

/// Returns the server's time, in microseconds since 1970.
pub(crate) async fn read_time(connections: &Connections) -> Result<i64> {
    let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";
    only_row(&connections.query("read the time", sql, &[]).await?)?.cell(0)
}

pub(crate) async fn read_overview(
    connections: &Connections,
    publications: &[String],
) -> Result<Overview> {
    let params: [Param<'_>; 1] = [(&publications, Type::TEXT_ARRAY)];
    parse_row(only_row(&connections.query("look for changed types", OVERVIEW, &params).await?)?)
}

/// Returns the metadata of the tables that still exist. The caller fills in `hash` and
/// `types_hash`.
pub(crate) async fn read_metadata(
    connections: &Connections,
    ids: &[u32],
) -> Result<BTreeMap<u32, TableMetadata>> {
    let mut all = BTreeMap::<u32, TableMetadata>::new();
    for ids in ids.chunks(TABLES_AT_ONCE) {
        let params: [Param<'_>; 1] = [(&ids, Type::OID_ARRAY)];
        for row in connections.query("describe tables", METADATA, &params).await? {
            all.insert(row.cell(1)?, parse_row(&row)?);
        }
    }
    let columns = all.values().flat_map(|table| table.columns.values());
    let used: Vec<u32> = columns.flat_map(|column| &column.types).copied().collect();
    if used.is_empty() {
        return Ok(all);
    }
    let mut types = BTreeMap::<u32, TypeMetadata>::new();
    for row in connections.query("look up types", TYPES, &[(&used, Type::OID_ARRAY)]).await? {
        types.insert(row.cell(1)?, parse_row(&row)?);
    }
    for table in all.values_mut() {
        let used = table.columns.values().flat_map(|column| &column.types);
        table.types = used.filter_map(|id| Some((*id, types.get(id)?.clone()))).collect();
    }
    Ok(all)
}
