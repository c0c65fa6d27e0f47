//! Loads an adopted table's name and its mappings, which say which column holds which part of an
//! event.
//!
//! Invariant: each row is read with a mapping that fits the columns it was written with. If no
//! mapping fits, the stream stops before the row and reports the remedy.

use postrider_core::{Error, ErrorKind, Notice, Result, Timestamp};
use postrider_postgres_replication::pgoutput::Column;
use postrider_postgres_session::{
    Connections, Param, ReadCell, only_row, quote_identifier, quote_literal,
};
use postrider_store_postgres::tables::{Database, Names, is_from_version_12};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::codes;
use crate::id_watch::IdState;
use crate::mapped::RowMapper;
use crate::mapping::{Mapping, MappingError, TypeCatalog};
use crate::time_zone::ZoneOffsets;

/// Reads the table's description from the catalog, without locks.
///
/// Columns 7 and 8 list each domain and its base type. Column 9 lists the types whose cast to text
/// may differ from their text in the log, except boolean, "char", name, cidr, inet and character,
/// whose casts are known. Column 10 says whether the view still reads the table that has the
/// adopted name: a catch-up reads the view, but the stream goes by the name.
const LOAD: &str = "WITH RECURSIVE beneath (oid, base) AS (
        SELECT t.oid, t.typbasetype FROM pg_type AS t WHERE t.typtype = 'd'
        UNION ALL
        SELECT b.oid, t.typbasetype FROM beneath AS b
        JOIN pg_type AS t ON t.oid = b.base AND t.typtype = 'd'),
    domain AS MATERIALIZED (SELECT b.oid, b.base FROM beneath AS b
        JOIN pg_type AS t ON t.oid = b.base AND t.typtype <> 'd')
    SELECT a.source, a.columns, a.mapping::text, a.earlier::text, a.xmin::text, f.identity::text,
        {schema}.log_table(a.outbox),
        ARRAY(SELECT d.oid FROM domain AS d ORDER BY d.oid),
        ARRAY(SELECT d.base FROM domain AS d ORDER BY d.oid),
        ARRAY(SELECT k.castsource FROM pg_cast AS k WHERE k.casttarget = 'text'::regtype
            AND k.castmethod = 'f' AND k.castsource NOT IN (16, 18, 19, 650, 869, 1042)
            UNION ALL SELECT 'xml'::regtype::oid),
        (SELECT bool_or(d.refobjid = {schema}.log_table(a.outbox)) FROM pg_class AS c
            JOIN pg_namespace AS n ON n.oid = c.relnamespace
            JOIN pg_rewrite AS r ON r.ev_class = c.oid
            JOIN pg_depend AS d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
                AND d.refclassid = 'pg_class'::regclass AND d.refobjid <> c.oid
            WHERE n.nspname = {schema_text} AND c.relname = a.outbox AND c.relkind = 'v'),
        (a.memberships ->> 'ids_renewed_ms')::bigint,
        coalesce(a.memberships ->> 'id_epochs', '[]')
    FROM {schema}.adopted AS a JOIN {schema}.feed AS f ON f.outbox = a.outbox
    WHERE a.outbox = {outbox_text}";

/// Lists the columns of table `$1` that the log shows through publication `$2`.
const COLUMNS: &str = "SELECT a.attname::text, a.atttypid FROM pg_attribute AS a
    WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped
        AND (a.attgenerated = '' OR EXISTS (SELECT FROM pg_publication AS p
            WHERE p.pubname = $2 AND to_jsonb(p) ->> 'pubgencols' = a.attgenerated::text))
    ORDER BY a.attnum";

/// Returns whether the outbox's view exists. A catch-up reads the table through this view.
const VIEW: &str = "SELECT EXISTS (SELECT FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE n.nspname = {schema_text} AND c.relname = {outbox_text} AND c.relkind = 'v')";

/// An adopted table.
#[derive(Debug)]
pub(crate) struct AdoptedTable {
    schema: String,
    outbox: String,
    /// The table's quoted name, with its schema.
    source: String,
    /// The table's `oid`, by which replication messages refer to it.
    pub(crate) oid: u32,
    /// Whether the table has the columns `postrider_xid` and `postrider_seq`, which identify its
    /// rows.
    pub(crate) columns: bool,
    /// Whether the table was adopted under version 12 of Postrider's schema. Its values are then
    /// read in the session's time zone, not in UTC.
    pub(crate) is_from_version_12: bool,
    identity: String,
    ids_renewed_at: Option<Timestamp>,
    id_epochs: Vec<(i64, String)>,
    /// The current mapping of the table's columns to an event's fields, as JSON text.
    mapping_json: String,
    mapping: Mapping,
    /// The earlier mappings, which fit rows from before a migration.
    earlier: Vec<Mapping>,
    types: TypeCatalog,
    /// The offsets of the mapping's time zone; UTC until [`Self::load_zone`] is called.
    zone: ZoneOffsets,
    /// The `xmin` of the row that describes this table in Postrider's table `adopted`. It changes
    /// whenever that row does, for example with a new mapping.
    pub(crate) version: String,
    /// The highest event id that was used. Set only when the table is loaded for a stream, and its
    /// event ids come from a sequence.
    pub(crate) id_state: Option<IdState>,
}

/// Loads the adopted table of an outbox, or `None` if Postrider created the outbox.
///
/// # Errors
/// `Transient` while the adopted table is missing.
pub(crate) async fn load(store: &Database) -> Result<Option<AdoptedTable>> {
    let rows = store.query("check an adopted table", LOAD, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let is_from_version_12 = is_from_version_12(store.connections(), store.names()).await?;
    AdoptedTable::from_row(row, store.names(), is_from_version_12).map(Some)
}

/// Checks that the adopted table's sequence has not restarted. Event ids are hashed from its
/// numbers, so they would repeat.
///
/// # Errors
/// `Transient` with the remedy: reading continues after `init`.
pub(crate) async fn check_event_ids(store: &Database) -> Result<()> {
    let sql = "SELECT {schema}.check_event_ids({outbox_text})";
    let rows = store.query("check an adopted table", sql, &[]).await?;
    let problem = only_row(&rows)?.cell::<Option<String>>(0)?;
    problem.map_or(Ok(()), |text| Err(Error::transient(text)))
}

impl AdoptedTable {
    /// Returns whether rows stay until every consumer has received them, which holds if Postrider
    /// deletes them. Otherwise the application may delete them at once. Only the log has those that
    /// it has deleted while a trigger was missing, so the slot is not given up for the table.
    pub(crate) fn keeps_rows(&self) -> bool {
        let mapping_json = serde_json::from_str::<serde_json::Value>(&self.mapping_json);
        mapping_json.is_ok_and(|mapping| mapping["delete"] == serde_json::Value::Bool(true))
    }

    /// Loads the offsets of the mapping's time zone. The query is slow, and only a stream needs
    /// them.
    pub(crate) async fn load_zone(&mut self, connections: &Connections) -> Result<()> {
        if let Some(zone) = self.mapping.time_zone() {
            self.zone = ZoneOffsets::load(connections, zone).await?;
        }
        Ok(())
    }

    fn from_row(row: &Row, names: &Names, is_from_version_12: bool) -> Result<Self> {
        let source: String = row.cell(0)?;
        let mapping_json: String = row.cell(2)?;
        let oid = row
            .cell::<Option<u32>>(6)?
            .ok_or_else(|| table_missing_error(names.outbox(), &source))?;
        if row.cell::<Option<bool>>(10)? == Some(false) {
            return Err(table_replaced_error(names.outbox(), &source));
        }
        let earlier: Vec<serde_json::Value> =
            serde_json::from_str(row.cell(3)?).map_err(|error| {
                Error::corrupt("the adopted table's previous mappings can't be read")
                    .with_source(error)
            })?;
        let earlier = earlier.iter().map(|mapping| Mapping::parse(&mapping.to_string()));
        let domains = row.cell::<Vec<u32>>(7)?.into_iter().zip(row.cell::<Vec<u32>>(8)?).collect();
        let unreadable = row.cell::<Vec<u32>>(9)?.into_iter().collect();
        Ok(Self {
            schema: names.schema().to_owned(),
            outbox: names.outbox().to_owned(),
            source,
            oid,
            columns: row.cell(1)?,
            is_from_version_12,
            identity: row.cell(5)?,
            ids_renewed_at: row
                .cell::<Option<i64>>(11)?
                .map(|millis| Timestamp::from_millis(millis.unsigned_abs())),
            id_epochs: serde_json::from_str(row.cell(12)?).map_err(|error| {
                Error::corrupt("the epochs of the adopted table's ids can't be read")
                    .with_source(error)
            })?,
            mapping: Mapping::parse(&mapping_json)?,
            mapping_json,
            earlier: earlier.collect::<Result<_>>()?,
            types: TypeCatalog { domains, unreadable },
            zone: ZoneOffsets::default(),
            version: row.cell(4)?,
            id_state: None,
        })
    }

    /// Returns what turns rows with these columns into events. It uses the newest of the table's
    /// mappings that fits the columns.
    ///
    /// # Errors
    /// `Transient` with the remedy if no mapping fits. Reading continues once a mapping does.
    pub(crate) fn resolve_mapping(&self, columns: &[Column]) -> Result<RowMapper> {
        let resolved = self.mapping.resolve(columns, &self.types).or_else(|mismatch| {
            let fit = self.earlier.iter().find_map(|one| one.resolve(columns, &self.types).ok());
            fit.ok_or_else(|| self.describe_mismatch(&mismatch, columns))
        });
        let refuse = |mismatch: Notice| mismatch.to_error(ErrorKind::Transient);
        Ok(RowMapper {
            resolved: resolved.map_err(refuse)?,
            identity: self.identity.clone(),
            ids_renewed_at: self.ids_renewed_at,
            id_epochs: self.id_epochs.clone(),
            is_from_version_12: self.is_from_version_12,
            zone: self.zone.clone(),
        })
    }

    /// Checks that the current mapping fits the table, and that the view exists.
    ///
    /// # Errors
    /// `Permanent` with the remedy.
    pub(crate) async fn check(&self, store: &Database, publication: &str) -> Result<()> {
        let params: [Param<'_>; 2] = [(&self.oid, Type::OID), (&publication, Type::TEXT)];
        let rows = store.connections().query("check an adopted table", COLUMNS, &params).await?;
        let column = |row: &Row| {
            Ok(Column { name: row.cell(0)?, type_id: row.cell(1)?, modifier: -1, key: false })
        };
        let columns = rows.iter().map(column).collect::<Result<Vec<_>>>()?;
        if let Err(mismatch) = self.mapping.resolve(&columns, &self.types) {
            return Err(self.describe_mismatch(&mismatch, &columns).to_error(ErrorKind::Permanent));
        }
        let rows = store.query("check an adopted table", VIEW, &[]).await?;
        match rows.first() {
            Some(row) if row.cell::<bool>(0)? => Ok(()),
            _ => Err(Error::permanent(format!(
                "the view of outbox {:?} on {} was dropped",
                self.outbox, self.source
            ))
            .with_remedy(format!("recreate it: {}", self.adopt(&self.mapping_json)))
            .with_code(codes::WAL_COLUMNS)),
        }
    }

    /// Returns the statement that gives the table another mapping.
    fn adopt(&self, mapping: &str) -> String {
        format!(
            "SELECT {}.adopt_table({}, {}, {}, {})",
            quote_identifier(&self.schema),
            quote_literal(&self.source),
            quote_literal(mapping),
            self.columns,
            quote_literal(&self.outbox)
        )
    }

    fn describe_mismatch(&self, mismatch: &MappingError, columns: &[Column]) -> Notice {
        let Self { source, outbox, mapping_json, .. } = self;
        let names: Vec<_> = columns.iter().map(|column| quote_identifier(&column.name)).collect();
        let (field, column) = match mismatch {
            MappingError::Unreadable(field, column) => {
                return codes::WAL_COLUMNS
                    .notice(format!(
                        "column {} of {source} (field {field:?} of outbox {outbox:?}) has a type \
                         that can't be read as text from the log",
                        quote_identifier(column)
                    ))
                    .with_remedy("map another column, or use kind = \"postgres-feed\"");
            }
            MappingError::Missing(field, column) => (field, column.as_deref()),
        };
        let named = column.map(|name| format!(" {}", quote_identifier(name))).unwrap_or_default();
        let what = format!("has no column{named} for field {field:?} of outbox {outbox:?}");
        let mut mapping: serde_json::Value = serde_json::from_str(mapping_json).unwrap_or_default();
        if field != "headers"
            && let Some(object) = mapping.as_object_mut()
        {
            object.insert(field.clone(), "a_column".into());
        }
        codes::WAL_COLUMNS
            .notice(format!(
                "in the log, {source} {what}. The column was renamed or dropped, or is generated"
            ))
            .with_remedy(format!(
                "choose one of {} and run {}; older rows are still read with the previous mapping",
                names.join(", "),
                self.adopt(&mapping.to_string())
            ))
    }
}

/// Returns the error for a table that has taken the adopted table's name. The view still reads the
/// adopted table.
fn table_replaced_error(outbox: &str, source: &str) -> Error {
    Error::transient(format!(
        "the name {source} now belongs to another table, not to the table of outbox {outbox:?}"
    ))
    .with_remedy(
        "rename the adopted table back, and wait until its events are delivered. Then, in one \
         transaction, swap the tables and call adopt_table again",
    )
    .with_code(codes::ADOPTED_REPLACED)
}

/// Returns the error for a missing adopted table.
pub(crate) fn table_missing_error(outbox: &str, source: &str) -> Error {
    Error::transient(format!("there is no table {source}, which was adopted as outbox {outbox:?}"))
        .with_remedy(
            "rename the table back. If it was dropped, call release_table, and adopt_table for a \
             new one",
        )
        .with_code(codes::ADOPTED_REPLACED)
}
