//! Begins and ends the transactions in which a snapshot reads tables.
//!
//! Invariant: no table was renamed, altered or rewritten between the database snapshot and the
//! lock. So the columns, the filter and the rows are all of that one snapshot.

use postrider_core::Result;
use postrider_postgres_connect::error::failed;
use postrider_postgres_connect::format_text_settings;
use postrider_postgres_session::log::Snapshot;
use postrider_postgres_session::{
    Connection, Connections, PIN_LOCALLY, Param, ReadCell, only_row, query_rows, quote_literal,
};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::catalog::{DESCRIBE, TableInfo, parse_row, tree};
use crate::snapshot::chunk::{ACTION, explain};

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;";

/// Makes the server reuse the plans of the prepared catalog queries. It would otherwise plan them
/// again for each chunk, which takes longer than running them.
const REUSE_PLANS: &str = "SET LOCAL plan_cache_mode = force_generic_plan;";

/// For each table of `$1`, reads its name for a query, and everything else that such a query
/// depends on. It locks nothing. It avoids `%I`, which depends on a setting, because the answers of
/// two sessions are compared.
const SHAPES: &str = concat!(
    r#"SELECT format('%s"%s"."%s"', CASE WHEN c.relkind <> 'p' THEN 'ONLY ' END,
            replace(n.nspname, '"', '""'), replace(c.relname, '"', '""')),
        concat_ws(' ', c.oid, c.relfilenode,
            ARRAY(SELECT (a.attname, a.atttypid, a.atttypmod)::text FROM pg_attribute AS a
                WHERE a.attrelid = c.oid AND a.attnum > 0 ORDER BY a.attnum),
            CASE WHEN c.relkind = 'p' THEN ARRAY(SELECT (k.oid, k.relfilenode)::text FROM "#,
    tree!(),
    " AS k ORDER BY k.oid) END)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = c.relnamespace
    WHERE c.oid = ANY ($1) ORDER BY c.oid"
);

/// Makes the server refuse views. Renaming a schema could put a view under the table's name.
const REFUSE_VIEWS: &str = "SELECT set_config(name, 'view', true)
    FROM (VALUES ('restrict_nonsystem_relation_kind')) AS s (name)
    WHERE current_setting(name, true) IS NOT NULL;";

/// Sets the timeouts of the transaction that holds an exported snapshot. The idle timeout releases
/// the snapshot, which blocks vacuum, if a sink takes nothing for long.
const HOLD: &str = "SET LOCAL idle_in_transaction_session_timeout = '10min';
    SELECT set_config(name, '0', true) FROM (VALUES ('transaction_timeout')) AS s (name)
    WHERE current_setting(name, true) IS NOT NULL";

/// A database snapshot that other transactions can import while this value lives.
pub(crate) struct ExportedSnapshot {
    holder: Connection,
    name: String,
}

impl ExportedSnapshot {
    pub(crate) async fn take(connections: &Connections) -> Result<Self> {
        let holder = connections.connect_dedicated().await?;
        let begin = format!("{BEGIN} {PIN_LOCALLY} {HOLD}");
        holder.client.batch_execute(&begin).await.map_err(failed(ACTION))?;
        let rows = query_rows(&holder.client, "SELECT pg_export_snapshot()", &[]).await;
        let name = only_row(&rows.map_err(failed(ACTION))?)?.cell(0)?;
        Ok(Self { holder, name })
    }

    /// Returns the server's time in microseconds since 1970, or `None` if the snapshot is gone. The
    /// call also restarts the idle-transaction timeouts of the server and of a pooler.
    pub(crate) async fn touch(&self) -> Option<i64> {
        let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint";
        query_rows(&self.holder.client, sql, &[]).await.ok()?.first()?.cell(0).ok()
    }
}

fn read_shapes(rows: &[Row]) -> Result<Vec<(&str, &str)>> {
    rows.iter().map(|row| Ok((row.cell(0)?, row.cell(1)?))).collect()
}

/// Begins a transaction and locks the tables. Returns `false` if one of them is no longer as the
/// transaction's database snapshot shows it.
///
/// `LOCK TABLE` could run before the snapshot is taken, but it needs a right on the whole table. So
/// a query takes the lock, which needs a right on only one column.
pub(crate) async fn begin(
    connections: &Connections,
    connection: &Connection,
    ids: &[u32],
    exported: Option<&ExportedSnapshot>,
) -> Result<bool> {
    let params: [Param<'_>; 1] = [(&ids, Type::OID_ARRAY)];
    let before = connections.query(ACTION, SHAPES, &params).await?;
    let before = read_shapes(&before)?;
    let import =
        exported.map(|one| format!("SET TRANSACTION SNAPSHOT {};", quote_literal(&one.name)));
    // A group of tables does not wait for one lock while it holds others.
    let lock_timeout_ms = if ids.len() > 1 { 1 } else { 250 };
    let locks = before.iter().map(|(name, _)| format!("SELECT FROM {name} LIMIT 0;"));
    // With row_security off, a policy causes an error instead of hiding rows or running its code.
    let begin = format!(
        "{BEGIN} {} {PIN_LOCALLY} {} SET LOCAL quote_all_identifiers = off; SET LOCAL jit = off;
        SET LOCAL lock_timeout = {lock_timeout_ms}; {REUSE_PLANS} {REFUSE_VIEWS} {}",
        import.unwrap_or_default(),
        format_text_settings("SET LOCAL ", ";"),
        locks.collect::<Vec<_>>().concat()
    );
    connection.client.batch_execute(&begin).await.map_err(explain)?;
    let (seen, after) = tokio::try_join!(
        async { connection.query_prepared(SHAPES, &params).await.map_err(failed(ACTION)) },
        connections.query(ACTION, SHAPES, &params),
    )?;
    Ok(before.len() == ids.len() && before == read_shapes(&seen)? && before == read_shapes(&after)?)
}

/// Returns the tables as the transaction of [`begin`] sees them, and its database snapshot.
pub(crate) async fn describe(
    connection: &Connection,
    ids: &[u32],
    publications: &[String],
) -> Result<(Vec<TableInfo>, Snapshot)> {
    let params: [Param<'_>; 3] =
        [(&ids, Type::OID_ARRAY), (&publications, Type::TEXT_ARRAY), (&true, Type::BOOL)];
    let (tables, snapshot) = tokio::try_join!(
        connection.query_prepared(DESCRIBE, &params),
        query_rows(&connection.client, "SELECT pg_current_snapshot()::text", &[]),
    )
    .map_err(failed(ACTION))?;
    reset_planning(connection).await?;
    let tables = tables.iter().map(parse_row).collect::<Result<_>>()?;
    Ok((tables, Snapshot::parse(only_row(&snapshot)?.cell(0)?)?))
}

/// Undoes the `plan_cache_mode` of [`begin`], as [`describe`] does too. It must precede the query
/// for a table's rows, whose condition may call a function that has queries of its own.
pub(crate) async fn reset_planning(connection: &Connection) -> Result<()> {
    let sql = "SET LOCAL plan_cache_mode TO DEFAULT";
    connection.client.batch_execute(sql).await.map_err(failed(ACTION))
}

/// Ends the transaction of [`begin`], which releases its locks.
pub(crate) async fn end(connection: &Connection) -> Result<()> {
    connection.client.batch_execute("COMMIT").await.map_err(failed(ACTION))
}
