//! Checks and creates the slot's publication, and reads baselines.
//!
//! Invariant: the publication is created before the slot, because a slot that is older than its
//! publication can never be read.

use futures_util::future::BoxFuture;
use postrider_core::{Code, Error, ErrorKind, Result};
use postrider_postgres_connect::error::code_of;
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::Snapshot;
use postrider_postgres_session::{Param, ReadCell, quote_identifier};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::delivery::Baseline;
use crate::shared::Wal;
use crate::{adopted, codes};

/// Whether the row `r` of `pg_publication_rel` publishes every row, and every column that events
/// need. Only an adopted table `a` may have a column list.
macro_rules! shows_all {
    () => {
        "to_jsonb(r) ->> 'prqual' IS NULL AND (to_jsonb(r) ->> 'prattrs' IS NULL
            OR a.outbox IS NOT NULL
                AND to_jsonb(r) -> 'prattrs' @> ({schema}.find_mapped_columns(a.outbox)).numbers)"
    };
}

/// The publication's fingerprint: the `oid` and `xmin` of its catalog rows. It is NULL while the
/// publication leaves out rows of the outbox.
///
/// It changes whenever the publication or the table's membership is recreated or altered. So if two
/// readings are equal, no row was left out in between. The one exception is a change of the column
/// list by `adopt_table`. It keeps the fingerprint, because it leaves nothing out.
macro_rules! fingerprint {
    () => {
        concat!(
            "(SELECT p.oid || ':' || p.xmin || ':'
                || coalesce(a.memberships ->> m.name, m.name, 'all') || ':' || c.oid
            FROM pg_publication AS p
            JOIN pg_class AS c ON c.oid = {schema}.log_table({outbox_text})
            LEFT JOIN pg_publication_rel AS r ON r.prpubid = p.oid AND r.prrelid = c.oid
            LEFT JOIN {schema}.adopted AS a ON a.outbox = {outbox_text}
            CROSS JOIN LATERAL (SELECT r.oid || ':' || r.xmin) AS m (name)
            WHERE p.pubname = $1 AND p.pubinsert AND (p.puballtables OR r.oid IS NOT NULL)
                AND (p.pubviaroot OR c.relkind <> 'p') AND ",
            shows_all!(),
            ")"
        )
    };
}

/// Reads a [`Baseline`], the version of the mapping, and the newest tick. The statement's snapshot
/// is taken before its select list is evaluated. So every transaction that the snapshot sees has
/// its commit LSN below the second column, and it sees no row whose `seq` is above the third.
const BASELINE: &str = concat!(
    "SELECT pg_current_snapshot()::text, pg_current_wal_insert_lsn()::text,
        {schema}.log_numbers({outbox_text}), s.system_identifier,
        ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer, ",
    fingerprint!(),
    ", coalesce((SELECT CASE WHEN t.system = s.system_identifier THEN t.floor END
            FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1), 0),
        (SELECT a.xmin::text FROM {schema}.adopted AS a WHERE a.outbox = {outbox_text}),
        (SELECT max(t.stamp) FROM {schema}.{outbox_tick} AS t)
        FROM pg_control_system() AS s"
);

/// Reads a [`Baseline`] if the events are logical decoding messages. No publication filters those,
/// so the fingerprint, which shows changes of the publication, holds only the publication's `oid`.
const BASELINE_OF_MESSAGES: &str =
    "SELECT pg_current_snapshot()::text, pg_current_wal_insert_lsn()::text, 0::bigint,
        s.system_identifier,
        ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::integer,
        (SELECT 'messages:' || p.oid FROM pg_publication AS p WHERE p.pubname = $1), 0::bigint,
        NULL::text, NULL::bigint
    FROM pg_control_system() AS s";

/// Parses the row of [`Wal::baseline_sql`]. Returns `None` if the publication leaves out rows.
pub(crate) fn parse_baseline(row: &Row) -> Result<Option<Baseline>> {
    let Some(publication) = row.cell::<Option<String>>(5)? else { return Ok(None) };
    Ok(Some(Baseline {
        snapshot: Snapshot::parse(row.cell(0)?)?,
        lsn: Lsn::parse(row.cell(1)?)?,
        last_seq: row.cell(2)?,
        restored_seq: row.cell(6)?,
        system: row.cell::<i64>(3)?.cast_unsigned(),
        timeline: row.cell::<i32>(4)?.cast_unsigned(),
        publication,
    }))
}

/// Describes publication `$1`. The columns are: whether it exists (0), publishes inserts (1),
/// includes the outbox (2), uses the partition root's name (3) and hides nothing (4); `wal_level`
/// (5); whether the server is a standby (6); the table's name (7); whether it publishes updates or
/// deletes (8); and whether it has other tables (9).
const EXPLAIN: &str = concat!(
    "SELECT p.oid IS NOT NULL, p.pubinsert,
        p.puballtables OR r.oid IS NOT NULL, p.pubviaroot OR c.relkind <> 'p', ",
    shows_all!(),
    ", current_setting('wal_level'), pg_is_in_recovery(), format('%I.%I', n.nspname, c.relname),
        p.pubupdate OR p.pubdelete,
        p.puballtables OR EXISTS (SELECT FROM pg_publication_tables AS t
            JOIN pg_namespace AS tn ON tn.nspname = t.schemaname
            JOIN pg_class AS tc ON tc.relnamespace = tn.oid AND tc.relname = t.tablename
            WHERE t.pubname = $1
                AND c.oid NOT IN (tc.oid, coalesce(pg_partition_root(tc.oid)::oid, tc.oid)))
    FROM pg_class AS c
    JOIN pg_namespace AS n ON n.oid = c.relnamespace
    LEFT JOIN pg_publication AS p ON p.pubname = $1
    LEFT JOIN pg_publication_rel AS r ON r.prpubid = p.oid AND r.prrelid = c.oid
    LEFT JOIN {schema}.adopted AS a ON a.outbox = {outbox_text}
    WHERE c.oid = {schema}.log_table({outbox_text})"
);

/// Returns the statement that creates the publication for `table`. Without a table, the publication
/// is empty, which is enough for logical decoding messages.
pub(crate) fn publication_sql(publication: &str, table: Option<&str>) -> String {
    let publication = quote_identifier(publication);
    let Some(table) = table else { return format!("CREATE PUBLICATION {publication}") };
    format!(
        "CREATE PUBLICATION {publication} FOR TABLE ONLY {table} WITH (publish = 'insert', \
         publish_via_partition_root = true)"
    )
}

impl Wal {
    /// Returns the statement that reads a baseline; `$1` is the publication.
    pub(crate) fn baseline_sql(&self) -> String {
        let sql = if self.options.messages.is_some() { BASELINE_OF_MESSAGES } else { BASELINE };
        self.store.names().fill(sql)
    }

    /// Returns the statement that creates the publication for a table.
    fn create_sql(&self, table: &str) -> String {
        publication_sql(&self.options.publication, self.options.messages.is_none().then_some(table))
    }

    /// Creates the publication if it is missing, and checks it.
    ///
    /// # Errors
    /// `Permanent` with the remedy.
    pub(crate) fn ensure_publication(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let missing = match self.check_publication().await {
                Err(error) if error.kind() != ErrorKind::Transient => error,
                checked => return checked,
            };
            let found = self.explain_publication().await?;
            if found.cell(0)? {
                return Err(missing);
            }
            let sql = self.create_sql(found.cell(7)?);
            match self.store.connections().query("create the publication", &sql, &[]).await {
                // With the code 42710, another session has created the publication meanwhile.
                Err(error) if code_of(&error) != Some("42710") => Err(missing.with_source(error)),
                _ => self.check_publication().await,
            }
        })
    }

    /// Checks the publication while a relay runs. Problems are transient errors, because the stream
    /// can continue once somebody repairs the publication.
    ///
    /// # Errors
    /// `Transient` with the remedy.
    pub(crate) async fn ensure_publication_while_running(&self) -> Result<()> {
        self.ensure_publication().await.map_err(allow_retry)
    }

    async fn explain_publication(&self) -> Result<Row> {
        let params: [Param<'_>; 1] = [(&self.options.publication, Type::TEXT)];
        let rows = self.store.query("check the publication", EXPLAIN, &params).await?;
        if let Some(row) = rows.into_iter().next() {
            return Ok(row);
        }
        // If an adopted table is missing, loading it fails with an error that names the table.
        Err(Error::permanent(match adopted::load(&self.store).await? {
            None => "the outbox no longer exists",
            Some(_) => "the outbox's table was changed during the check",
        }))
    }

    /// Returns why the publication leaves out rows, and the statement that repairs it. No such
    /// statement has a column list, because a list would block changes of a column's type.
    fn find_fault(&self, row: &Row) -> Result<Option<(&'static Code, &'static str, String)>> {
        let is = |number| row.cell::<Option<bool>>(number).map(|is| is == Some(true));
        let alter = format!("ALTER PUBLICATION {}", quote_identifier(&self.options.publication));
        let inserts = format!("{alter} SET (publish = 'insert')");
        let member: &str = row.cell(7)?;
        Ok(Some(if self.options.messages.is_some() {
            return Ok(None);
        } else if !is(2)? {
            // If the publication includes updates and deletes, the application's UPDATE and DELETE
            // would fail on a table without a replica identity. So it is limited to inserts first.
            let first = if is(8)? { format!("{inserts}; ") } else { String::new() };
            let statement = format!(
                "{first}{alter} ADD TABLE ONLY {member}; the relay then reads the missed events \
                 from the table"
            );
            (codes::PUBLICATION_TABLE, "does not include the outbox", statement)
        } else if !is(1)? {
            (codes::PUBLICATION_INSERTS, "does not publish inserts", inserts)
        } else if !is(3)? {
            let statement = format!("{alter} SET (publish_via_partition_root = true)");
            (
                codes::PUBLICATION_ROOT,
                "sends the outbox's rows under the names of its segments",
                statement,
            )
        } else if !is(4)? {
            let statement = format!("{alter} SET TABLE ONLY {member}");
            (
                codes::PUBLICATION_FILTER,
                "hides rows or columns of the outbox by a WHERE or a column list",
                statement,
            )
        } else {
            return Ok(None);
        }))
    }

    /// # Errors
    /// `Permanent`, with the remedy, if the server or the publication would not send every row.
    pub(crate) async fn check_publication(&self) -> Result<()> {
        let row = self.explain_publication().await?;
        let name = quote_identifier(&self.options.publication);
        let is = |number| row.cell::<Option<bool>>(number).map(|is| is == Some(true));
        let level: &str = row.cell(5)?;
        let refuse = |code: &'static Code, problem: &str, remedy: &str| {
            Err(Error::permanent(problem.to_owned()).with_remedy(remedy).with_code(code))
        };
        if row.cell(6)? {
            let problem =
                "the server is a standby, and Postrider reads the log only from a primary";
            return refuse(codes::POSTGRES_READ_ONLY, problem, "connect to the primary");
        }
        if level != "logical" {
            let remedy = "set it to logical in your provider's server parameters, or as a \
                 superuser run ALTER SYSTEM SET wal_level = logical and restart the server";
            return refuse(codes::WAL_LEVEL, &format!("the server's wal_level is {level}"), remedy);
        }
        if !is(0)? {
            let problem = format!("there is no publication {name}");
            let create = self.create_sql(row.cell(7)?);
            let remedy = format!("as the outbox's owner run `postrider init`, or: {create}");
            return refuse(codes::PUBLICATION_MISSING, &problem, &remedy);
        }
        let Some((code, fault, statement)) = self.find_fault(&row)? else { return Ok(()) };
        // Altering the publication would also affect the subscribers of its other tables.
        let remedy = if is(9)? {
            "it has other tables, so set `publication` to an unused name and run `postrider init`"
        } else {
            &format!("run {statement}")
        };
        refuse(code, &format!("publication {name} {fault}"), remedy)
    }
}

/// Turns a permanent error into a transient one, so that the reader continues once the cause is
/// fixed. A new reader would start at the checkpoint and repeat the events in flight.
pub(crate) fn allow_retry(error: Error) -> Error {
    if error.kind() == ErrorKind::Permanent {
        error.to_notice().to_error(ErrorKind::Transient)
    } else {
        error
    }
}

/// The column of [`Wal::baseline_sql`] that holds the version of an adopted table's mapping.
pub(crate) const MAPPING_COLUMN: usize = 7;
/// The column that holds the stamp of the newest tick.
pub(crate) const TICK_COLUMN: usize = 8;
