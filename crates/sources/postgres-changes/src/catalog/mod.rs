//! Queries the server's catalog about tables and publications.
//!
//! Invariant: no query here runs code of a table's owner or waits for a lock on a table, unless its
//! comment says so. The answers describe the present, which may be later than the stream's
//! position.

pub(crate) mod history;
pub(crate) mod metadata;
pub(crate) mod sample;
pub(crate) mod silent;

use postrider_core::{Error, Result};
use postrider_postgres_session::{Connections, Param, ReadCell, quote_identifier};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

/// SQL for table `c` and all its partitions. `pg_partition_tree` would lock them.
macro_rules! tree {
    () => {
        "(WITH RECURSIVE down (oid) AS (SELECT c.oid UNION ALL
            SELECT k.oid FROM down JOIN pg_inherits AS h ON h.inhparent = down.oid
            JOIN pg_class AS k ON k.oid = h.inhrelid AND k.relispartition)
        SELECT k.* FROM down JOIN pg_class AS k ON k.oid = down.oid)"
    };
}
pub(crate) use tree;

/// SQL for the index that identifies a row of table `c`. A deferrable index is never chosen,
/// because it allows duplicates within a transaction.
macro_rules! key_index {
    () => {
        "(SELECT i.* FROM pg_index AS i WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
            AND (i.indisprimary OR i.indisreplident AND c.relreplident = 'i')
        ORDER BY i.indisreplident AND c.relreplident = 'i' DESC LIMIT 1)"
    };
}

/// SQL for the unique indexes of table `c` that have no expression and no predicate, oldest first.
/// `indoption` is 0 for ASC, and 3 for DESC, which a backward scan reads in ascending order.
macro_rules! unique_indexes {
    () => {
        "ARRAY(SELECT json_build_object('name', k.relname, 'is_primary', i.indisprimary,
                'is_identity', i.indimmediate AND CASE c.relreplident
                    WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident ELSE false END,
                'is_deferrable', NOT i.indimmediate, 'is_not_null', u.is_not_null,
                'has_equal_nulls', to_jsonb(i) @> '{\"indnullsnotdistinct\": true}',
                'is_clustered', i.indisclustered, 'is_ordered', u.is_ordered, 'columns', u.columns)
            FROM pg_index AS i JOIN pg_class AS k ON k.oid = i.indexrelid
            CROSS JOIN LATERAL (SELECT bool_and(a.attnotnull AND NOT EXISTS (
                        SELECT FROM pg_constraint AS v WHERE v.conrelid = c.oid AND v.contype = 'n'
                            AND v.conkey[1] = a.attnum AND NOT v.convalidated)) AS is_not_null,
                    bool_and(o.opcdefault AND i.indcollation[g] = a.attcollation
                        AND o.opcmethod = (SELECT oid FROM pg_am WHERE amname = 'btree')
                        AND i.indoption[g] = i.indoption[0] AND i.indoption[0] IN (0, 3))
                        AS is_ordered,
                    json_agg(json_build_object('name', a.attname, 'operators', s.nspname,
                        'collation', a.attcollation::bigint, 'cast', format_type(CASE
                            WHEN o.opcintype IN ('record'::regtype, 'anyenum'::regtype)
                            THEN (WITH RECURSIVE up (oid) AS (SELECT a.atttypid UNION ALL
                                    SELECT y.typbasetype FROM up JOIN pg_type AS y USING (oid))
                                SELECT y.oid FROM up JOIN pg_type AS y USING (oid)
                                WHERE y.typtype <> 'd')
                            WHEN s.nspname <> 'pg_catalog' THEN o.opcintype END, NULL))
                        ORDER BY g) AS columns
                FROM generate_series(0, i.indnkeyatts - 1) AS g
                JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = i.indkey[g]
                JOIN pg_opclass AS o ON o.oid = i.indclass[g]
                JOIN pg_namespace AS s ON s.oid = o.opcnamespace) AS u
            WHERE i.indrelid = c.oid AND i.indisunique AND i.indisvalid AND i.indpred IS NULL
                AND i.indexprs IS NULL ORDER BY i.indexrelid)"
    };
}

/// SQL for a hash of the attributes of all composite types that type `a.atttypid` is made of. It is
/// empty if there are none. A dropped attribute counts, because older values have it. The hash has
/// no `oid`, so it survives a restore.
macro_rules! attributes {
    () => {
        "CASE WHEN a.atttypid < 16384 THEN '' ELSE (WITH RECURSIVE used (oid) AS (
                SELECT a.atttypid UNION SELECT part.oid
                FROM used, LATERAL (SELECT * FROM pg_type WHERE oid = used.oid LIMIT 1) AS y,
                    LATERAL (VALUES (y.typbasetype), (y.typelem)
                    UNION ALL SELECT rngsubtype FROM pg_range
                        WHERE y.oid IN (rngtypid, rngmultitypid)
                    UNION ALL SELECT atttypid FROM pg_attribute
                        WHERE attrelid = y.typrelid AND attnum > 0) AS part (oid))
            SELECT coalesce(left(encode(sha256(convert_to(
                string_agg(f.names, '' ORDER BY f.names COLLATE \"C\"), 'UTF8')), 'hex'), 32), '')
            FROM used, LATERAL (SELECT array_agg(attname ORDER BY attnum)::text FROM pg_attribute
                WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = used.oid)
                    AND attnum > 0) AS f (names)) END"
    };
}

/// Describes the tables `$1` as the publications `$2` show them. If `$3` is true, it also reads
/// their row filters, which locks the tables. `to_jsonb` reads catalog columns that older servers
/// lack. `OFFSET 0` keeps the server from scanning all tables of a publication once for each table.
pub(crate) const DESCRIBE: &str = concat!(
    "SELECT json_build_object('id', c.oid::bigint, 'schema', n.nspname, 'table', c.relname,
        'root', coalesce((SELECT s.nspname || '.' || k.relname FROM pg_class AS k
            JOIN pg_namespace AS s ON s.oid = k.relnamespace
            WHERE c.relispartition AND k.oid = pg_partition_root(c.oid)), ''),
        'is_partitioned', c.relkind = 'p', 'is_full', c.relreplident = 'f',
        'identity', c.relreplident::text,
        'has_identity', c.relreplident = 'f' OR coalesce(c.relreplident = 'd' AND x.indisprimary
            OR c.relreplident = 'i' AND x.indisreplident, false),
        'key', ARRAY(SELECT a.attname FROM generate_series(0, x.indnkeyatts - 1) AS g
            JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = x.indkey[g] ORDER BY g),
        'indexes', ",
    unique_indexes!(),
    ",
        'columns', ARRAY(SELECT json_build_object('name', a.attname, 'type_id', a.atttypid::bigint,
                'modifier', a.atttypmod, 'generated', a.attgenerated::text, 'number', a.attnum,
                'is_not_null', a.attnotnull, 'attributes', ",
    attributes!(),
    ",
                'can_read', has_column_privilege(c.oid, a.attnum, 'SELECT'),
                'is_published', coalesce(m.columns @> to_jsonb(a.attnum),
                    a.attgenerated = '' OR a.attgenerated = 's' AND m.has_generated, false))
            FROM pg_attribute AS a WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
            ORDER BY a.attnum),
        'last_number', c.relnatts, 'publication', m.pubname,
        'partial_publication', (SELECT min(p.pubname::text) FROM pg_publication AS p
            LEFT JOIN pg_publication_rel AS r ON r.prpubid = p.oid AND r.prrelid = c.oid
            WHERE (p.pubupdate OR p.pubdelete) AND (to_jsonb(r) ->> 'prattrs' IS NOT NULL
                OR to_jsonb(p) ->> 'pubgencols' = 'n' AND (r.oid IS NOT NULL
                    OR NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid))
                AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid
                    AND attgenerated = 's' AND NOT attisdropped))),
        'filter', CASE WHEN $3 AND m.has_filter THEN (SELECT to_jsonb(t) ->> 'rowfilter'
            FROM pg_publication_tables AS t WHERE t.pubname = m.pubname
                AND t.schemaname = n.nspname AND t.tablename = c.relname) END,
        'can_read', has_schema_privilege(n.oid, 'USAGE')
            AND has_any_column_privilege(c.oid, 'SELECT') AND NOT row_security_active(c.oid),
        'is_logged', t.is_logged, 'other_identity', t.other_identity, 'rows', t.rows)::text
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    LEFT JOIN LATERAL ",
    key_index!(),
    " AS x ON true
    LEFT JOIN LATERAL (SELECT p.pubname, to_jsonb(p) ->> 'pubgencols' = 's' AS has_generated,
            nullif(to_jsonb(r) -> 'prattrs', 'null') AS columns,
            to_jsonb(r) ->> 'prqual' IS NOT NULL AS has_filter
        FROM pg_publication AS p JOIN (SELECT * FROM pg_publication_rel
            WHERE prrelid IN (c.oid, pg_partition_root(c.oid)) OFFSET 0) AS r ON r.prpubid = p.oid
        WHERE p.pubname = ANY ($2) ORDER BY p.pubname LIMIT 1) AS m ON true
    CROSS JOIN LATERAL (SELECT bool_and(k.relpersistence = 'p') AS is_logged,
            min(k.oid::regclass::text) FILTER (WHERE k.relkind = 'r'
                AND (c.relreplident = 'f' OR x.indexrelid IS NOT NULL) AND c.relreplident <> 'n'
                AND (k.relreplident <> c.relreplident OR c.relreplident = 'i' AND k.oid <> c.oid
                    AND NOT EXISTS (SELECT FROM pg_index AS i WHERE i.indrelid = k.oid
                        AND i.indisreplident AND pg_partition_root(i.indexrelid)
                            = pg_partition_root(x.indexrelid)))) AS other_identity,
            coalesce(sum(greatest(k.reltuples, pg_stat_get_live_tuples(k.oid)))
                FILTER (WHERE k.relkind = 'r'), 0)::bigint AS rows
        FROM ",
    tree!(),
    " AS k) AS t
    WHERE c.oid = ANY ($1) ORDER BY n.nspname, c.relname"
);

/// Lists the tables under whose names the publications `$1` send changes. A catalog row's `xmin`
/// changes with the row, so two equal answers mean that nothing happened between them. Released
/// relays have stored `membership`, `definition` and `partitions`, so their format must not change.
const MEMBERS: &str = concat!(
    "SELECT json_build_object('id', m.oid::bigint, 'name', s.nspname || '.' || m.relname,
        'root', n.nspname || '.' || c.relname, 'names', ARRAY[s.nspname, m.relname],
        'has_deletes', p.pubdelete,
        'membership', concat_ws(':', p.oid, p.xmin, r.oid, r.xmin),
        'definition', left(encode(sha256(convert_to(concat_ws(' ', s.nspname, m.relname,
            m.relreplident, ARRAY(SELECT a.xmin::text FROM pg_attribute AS a
                WHERE a.attrelid = m.oid AND a.attnum > 0 ORDER BY a.attnum),
            ARRAY(SELECT i.indkey::text FROM pg_index AS i WHERE i.indrelid = m.oid
                AND (i.indisprimary OR i.indisreplident) ORDER BY 1)), 'UTF8')), 'hex'), 16),
        'partitions', CASE WHEN m.relkind <> 'p' THEN '' ELSE left(encode(sha256(convert_to(
            ARRAY(SELECT concat_ws(':', k.oid, k.relfilenode,
                (SELECT h.xmin FROM pg_inherits AS h WHERE h.inhrelid = k.oid LIMIT 1)) FROM ",
    tree!(),
    " AS k ORDER BY k.oid)::text, 'UTF8')), 'hex'), 16) END,
        'storage', concat_ws(':', m.relfilenode, CASE WHEN m.relispartition
                THEN (SELECT h.xmin FROM pg_inherits AS h WHERE h.inhrelid = m.oid LIMIT 1) END,
            CASE WHEN m.relkind = 'p' THEN (SELECT count(*) FROM ",
    tree!(),
    " AS k WHERE k.reltuples > 0) END))::text
    FROM pg_publication AS p JOIN pg_publication_rel AS r ON r.prpubid = p.oid
    JOIN pg_class AS c ON c.oid = r.prrelid JOIN pg_namespace AS n ON n.oid = c.relnamespace
    JOIN LATERAL ",
    tree!(),
    " AS m ON CASE WHEN p.pubviaroot THEN m.oid = c.oid ELSE m.relkind = 'r' END
    JOIN pg_namespace AS s ON s.oid = m.relnamespace
    WHERE p.pubname = ANY ($1) ORDER BY p.pubname"
);

/// Reads the size of each table of `$1`, under a short lock. If it would have to wait for that
/// lock, it uses the planner's estimate instead.
const SIZES: &str = concat!(
    "WITH locked AS MATERIALIZED (SELECT relation FROM pg_locks
        WHERE mode = 'AccessExclusiveLock' AND relation IS NOT NULL)
    SELECT c.oid, (SELECT coalesce(sum(CASE
        WHEN k.oid IN (TABLE locked) OR k.reltoastrelid IN (TABLE locked)
        THEN greatest(k.relpages, 0) * current_setting('block_size')::bigint
        ELSE pg_table_size(k.oid) END), 0)::bigint FROM ",
    tree!(),
    " AS k) FROM pg_class AS c WHERE c.oid = ANY ($1)"
);

/// Lists each table of `$1` with each open transaction that has written to it.
const WRITERS: &str = concat!(
    "SELECT DISTINCT c.oid, l.virtualtransaction FROM pg_class AS c, LATERAL ",
    tree!(),
    " AS k, pg_locks AS l
    WHERE c.oid = ANY ($1) AND l.relation = k.oid AND l.mode = 'RowExclusiveLock'
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())"
);

/// Lists the defaults of table `$1`, with times in ISO form and in UTC. Like Debezium, it skips
/// domains and the types of extensions. Without a table's `oid`, `pg_get_expr` takes no lock.
const DEFAULTS: &str = "SELECT a.attname::text, pg_get_expr(d.adbin, 0)
    FROM pg_attrdef AS d JOIN pg_attribute AS a ON a.attrelid = d.adrelid AND a.attnum = d.adnum
    JOIN pg_type AS t ON t.oid = a.atttypid
    WHERE d.adrelid = $1 AND a.attgenerated = '' AND (t.typtype = 'e'
            OR t.typnamespace = 'pg_catalog'::regnamespace
                AND (t.typcategory IN ('B', 'D', 'N', 'S') OR t.typname = 'uuid'))
        AND set_config('TimeZone', 'UTC', true) || set_config('DateStyle', 'ISO', true) <> ''";

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct TableInfo {
    pub(crate) id: u32,
    pub(crate) schema: String,
    pub(crate) table: String,
    /// The name of the partitioned table that this table belongs to; empty if it is no partition.
    pub(crate) root: String,
    pub(crate) is_partitioned: bool,
    /// Whether the table's replica identity is FULL.
    pub(crate) is_full: bool,
    /// The letter in `pg_class.relreplident`.
    pub(crate) identity: String,
    /// Whether the table has a usable replica identity. Without one, publishing its updates or
    /// deletes makes them fail.
    pub(crate) has_identity: bool,
    /// The columns of the replica identity's index, or else of the primary key. The key that events
    /// show is `TableSchema::key`, and a snapshot pages by `Table::order`.
    pub(crate) key: Vec<String>,
    pub(crate) indexes: Vec<UniqueIndex>,
    pub(crate) columns: Vec<ColumnInfo>,
    /// The highest number that a column has or had.
    pub(crate) last_number: i16,
    pub(crate) publication: Option<String>,
    /// The name of any publication that sends the table's updates but leaves columns out.
    pub(crate) partial_publication: Option<String>,
    pub(crate) filter: Option<String>,
    /// Whether this role may read at least one column of the table, in all rows.
    pub(crate) can_read: bool,
    pub(crate) is_logged: bool,
    /// A partition whose replica identity differs from the table's.
    pub(crate) other_identity: Option<String>,
    /// The server's estimate of the number of rows.
    pub(crate) rows: u64,
}

impl TableInfo {
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }

    pub(crate) fn quote_name(&self) -> String {
        format!("{}.{}", quote_identifier(&self.schema), quote_identifier(&self.table))
    }

    pub(crate) fn find_column(&self, name: &str) -> Option<&ColumnInfo> {
        self.columns.iter().find(|column| column.name == name)
    }

    pub(crate) fn is_key(&self, column: &str) -> bool {
        self.key.iter().any(|name| name == column)
    }

    /// Returns the columns of an index that a snapshot can page by; empty if there is none. They
    /// are all in `key`, so a row can't move between chunks without an event for its new key.
    pub(crate) fn find_order(&self, key: &[String]) -> Vec<KeyInfo> {
        let can_page =
            |index: &&UniqueIndex| index.is_ordered && index.is_not_null && index.is_within(key);
        let fitting = self.indexes.iter().filter(can_page);
        let first = fitting.min_by_key(|index| (!index.is_identity, !index.is_primary));
        first.map(|index| index.columns.clone()).unwrap_or_default()
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct UniqueIndex {
    pub(crate) name: String,
    pub(crate) is_primary: bool,
    /// Whether this index is the table's replica identity.
    pub(crate) is_identity: bool,
    pub(crate) is_deferrable: bool,
    pub(crate) is_clustered: bool,
    pub(crate) is_not_null: bool,
    /// Whether the index was created with `NULLS NOT DISTINCT`.
    has_equal_nulls: bool,
    /// Whether the index is a B-tree in the order that a plain `ORDER BY` gives its columns.
    is_ordered: bool,
    /// The key columns, in the index's order.
    pub(crate) columns: Vec<KeyInfo>,
}

impl UniqueIndex {
    pub(crate) fn list_names(&self) -> Vec<String> {
        self.columns.iter().map(|column| column.name.clone()).collect()
    }

    /// Returns whether no two committed rows have the same values, even if some are NULL.
    pub(crate) fn is_strict(&self) -> bool {
        self.is_not_null || self.has_equal_nulls
    }

    pub(crate) fn is_within(&self, names: &[String]) -> bool {
        self.columns.iter().all(|column| names.contains(&column.name))
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct KeyInfo {
    pub(crate) name: String,
    /// The schema of the operators by which the index orders this column.
    pub(crate) operators: String,
    /// The quoted type to cast the column to, if the server can't find those operators otherwise.
    pub(crate) cast: Option<String>,
    collation: u32,
}

impl KeyInfo {
    /// Returns the column's name and collation, which together identify its sort order.
    pub(crate) fn format_order(&self) -> String {
        format!("{} {}", self.name, self.collation)
    }
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct ColumnInfo {
    pub(crate) name: String,
    pub(crate) type_id: u32,
    pub(crate) modifier: i32,
    /// `pg_attribute.attnum`, which stays the same when the column is renamed.
    pub(crate) number: i16,
    /// The letter in `pg_attribute.attgenerated`; empty for an ordinary column.
    pub(crate) generated: String,
    /// A hash of the attributes of the composite types in the column; empty if it has none.
    #[serde(default)]
    pub(crate) attributes: String,
    pub(crate) is_not_null: bool,
    pub(crate) is_published: bool,
    pub(crate) can_read: bool,
}

/// A table whose changes the publications send.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct PublishedTable {
    pub(crate) id: u32,
    pub(crate) name: String,
    pub(crate) root: String,
    /// The names of the schema and of the table.
    pub(crate) names: [String; 2],
    pub(crate) has_deletes: bool,
    /// The `oid` and `xmin` of the publication, and of its catalog row for the table.
    pub(crate) membership: String,
    /// A hash of the table's name, columns, key and replica identity.
    pub(crate) definition: String,
    /// A hash of the table's partitions and their files; empty if it is not partitioned.
    pub(crate) partitions: String,
    /// A text that changes when the table gets a new file, and when one of its partitions is first
    /// known to have rows.
    pub(crate) storage: String,
}

/// Reads the JSON in a row's first column.
pub(crate) fn parse_row<T: DeserializeOwned>(row: &Row) -> Result<T> {
    serde_json::from_str(row.cell(0)?)
        .map_err(|error| Error::corrupt("the server's answer can't be read").with_source(error))
}

/// Describes those of the tables that still exist, sorted by name.
pub(crate) async fn describe(
    connections: &Connections,
    ids: &[u32],
    publications: &[String],
) -> Result<Vec<TableInfo>> {
    let params: [Param<'_>; 3] =
        [(&ids, Type::OID_ARRAY), (&publications, Type::TEXT_ARRAY), (&false, Type::BOOL)];
    connections.query("describe tables", DESCRIBE, &params).await?.iter().map(parse_row).collect()
}

pub(crate) async fn list_members(
    connections: &Connections,
    publications: &[String],
) -> Result<Vec<PublishedTable>> {
    let params: [Param<'_>; 1] = [(&publications, Type::TEXT_ARRAY)];
    let rows = connections.query("list the published tables", MEMBERS, &params).await?;
    rows.iter().map(parse_row).collect()
}

/// Returns the bytes that each table takes on disk, without its indexes.
pub(crate) async fn measure(connections: &Connections, ids: &[u32]) -> Result<Vec<(u32, u64)>> {
    let rows = connections.query("measure tables", SIZES, &[(&ids, Type::OID_ARRAY)]).await?;
    rows.iter().map(|row| Ok((row.cell(0)?, row.cell::<i64>(1)?.unsigned_abs()))).collect()
}

pub(crate) async fn list_writers(
    connections: &Connections,
    ids: &[u32],
) -> Result<Vec<(u32, String)>> {
    let params: [Param<'_>; 1] = [(&ids, Type::OID_ARRAY)];
    let rows = connections.query("list the tables' writers", WRITERS, &params).await?;
    rows.iter().map(|row| Ok((row.cell(0)?, row.cell(1)?))).collect()
}

/// Returns the SQL name of each pair of type `oid` and modifier.
pub(crate) async fn read_type_names(
    connections: &Connections,
    types: &[(u32, i32)],
) -> Result<Vec<String>> {
    let sql = "SELECT format_type(t.id, t.modifier)
        FROM unnest($1::oid[], $2::integer[]) WITH ORDINALITY AS t (id, modifier, n) ORDER BY t.n";
    let (ids, modifiers): (Vec<u32>, Vec<i32>) = types.iter().copied().unzip();
    let params: [Param<'_>; 2] = [(&ids, Type::OID_ARRAY), (&modifiers, Type::INT4_ARRAY)];
    connections.query("name types", sql, &params).await?.iter().map(|row| row.cell(0)).collect()
}

/// Returns what [`ColumnInfo::attributes`] is for each of these types.
pub(crate) async fn hash_attributes(connections: &Connections, ids: &[u32]) -> Result<Vec<String>> {
    if ids.iter().all(|id| Type::from_oid(*id).is_some()) {
        return Ok(vec![String::new(); ids.len()]);
    }
    let sql = concat!(
        "SELECT ",
        attributes!(),
        " FROM unnest($1::oid[]) WITH ORDINALITY AS a (atttypid, n) ORDER BY a.n"
    );
    let rows = connections.query("look up types", sql, &[(&ids, Type::OID_ARRAY)]).await?;
    rows.iter().map(|row| row.cell(0)).collect()
}

/// Returns the name and the default's expression of each column whose default Debezium reads.
pub(crate) async fn list_defaults(
    connections: &Connections,
    id: u32,
) -> Result<Vec<(String, String)>> {
    let params: [Param<'_>; 1] = [(&id, Type::OID)];
    let rows = connections.query("read the columns' defaults", DEFAULTS, &params).await?;
    rows.iter().map(|row| Ok((row.cell(0)?, row.cell(1)?))).collect()
}
