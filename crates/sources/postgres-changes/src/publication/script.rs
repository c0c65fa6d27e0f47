//! Runs the statements that change the publications.
//!
//! Invariant: a transaction locks few tables, and waits long for a lock only while it has locked no
//! other table. Its locks conflict with schema changes and with vacuum, not with reads or writes.

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::{code_of, driver_error, failed};
use postrider_postgres_session::{Connections, ReadCell, quote_literal};
use tokio_postgres::types::Type;

const ACTION: &str = "change the publications";
/// The most tables that one transaction changes. By default the server's lock table has room for 64
/// locks per connection.
const TABLES_PER_TRANSACTION: usize = 50;
const NO_WAIT: &str = "SET LOCAL lock_timeout = '1ms'";
const SHORT_WAIT: &str = "SET LOCAL lock_timeout = '20ms'";
/// Waits long enough for autovacuum, which gives up its lock after `deadlock_timeout` (1 s by
/// default).
pub(crate) const LONG_WAIT: &str = "SET LOCAL lock_timeout = '2s'";

/// Checks the published tables while they are locked. Since the plan was made, another table may
/// have taken the name of one, or a primary key may have been dropped.
const CHECK_TABLES: &str = "DO $do$
BEGIN
    IF EXISTS (SELECT FROM unnest(current_setting('postrider.tables')::oid[]) AS t (id)
        WHERE NOT (SELECT count(*) = 1 AND bool_and(NOT p.pubupdate OR c.relreplident = 'f'
                OR EXISTS (SELECT FROM pg_index AS i
                    WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate AND CASE
                        c.relreplident WHEN 'i' THEN i.indisreplident WHEN 'd' THEN i.indisprimary
                    END))
            FROM pg_publication_rel AS r JOIN pg_publication AS p ON p.oid = r.prpubid
            JOIN pg_class AS c ON c.oid = r.prrelid
            WHERE r.prrelid = t.id AND p.pubname IN (current_setting('postrider.publication'),
                current_setting('postrider.publication') || '_inserts')))
    THEN
        RAISE 'a table was changed while it was published; try again'
            USING ERRCODE = 'object_in_use';
    END IF;
END
$do$";

/// Describes the session whose lock on table `$1` blocks a change of the publications. Its
/// statement is cut before the first literal, which may be private.
const BLOCKER: &str = "SELECT format('%s holds it in %s', CASE WHEN l.pid IS NULL
            THEN 'a prepared transaction (see pg_prepared_xacts)'
            ELSE format('process %s (%s)', l.pid, concat_ws(', ', a.backend_type, a.usename,
                nullif(a.application_name, ''), a.state,
                nullif(substring(a.query FROM '^[^''$<]{0,80}'), ''))) END, l.mode)
    FROM pg_locks AS l LEFT JOIN pg_stat_activity AS a ON a.pid = l.pid
    WHERE l.relation = $1 AND l.granted
        AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
    ORDER BY l.mode IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock'), a.xact_start
    LIMIT 1";

/// The statements for one table, which run in one transaction.
#[derive(Debug, Default)]
pub(crate) struct TableChange {
    pub(crate) id: u32,
    /// The table's quoted name.
    pub(crate) table: String,
    pub(crate) statements: Vec<String>,
    /// Whether the statements add the table to a publication.
    pub(crate) is_added: bool,
}

/// All statements that make the publications match the settings.
pub(crate) struct Script {
    /// The name of the publication of all operations.
    pub(crate) publication: String,
    /// The statements that set the publications' comments. They are committed before anything else.
    pub(crate) comments: Vec<String>,
    /// The statements that create the publications or correct their options. For `init`, they also
    /// store the `[[source.table]]` rules and the edition.
    pub(crate) setup: Vec<String>,
    pub(crate) changes: Vec<TableChange>,
}

impl Script {
    /// Returns all statements, to be run in one transaction.
    pub(crate) fn list_statements(&self) -> Vec<String> {
        [self.comments.clone(), format_batch(&self.setup, &self.changes)].concat()
    }

    /// Runs `setup` and `changes` in one transaction. `wait` is the statement that limits how long
    /// it waits for a lock.
    async fn commit(
        &self,
        connections: &Connections,
        wait: &str,
        setup: &[String],
        changes: &[TableChange],
    ) -> Result<()> {
        let batch = format_batch(setup, changes);
        if batch.is_empty() {
            return Ok(());
        }
        let published = changes.iter().filter(|change| change.is_added);
        let ids: Vec<_> = published.map(|change| change.id.to_string()).collect();
        let tables = format!("SET LOCAL postrider.tables = '{{{}}}'", ids.join(","));
        let name =
            format!("SET LOCAL postrider.publication = {}", quote_literal(&self.publication));
        let first = vec![wait.to_owned(), name, tables];
        let statements = [first, batch, vec![CHECK_TABLES.to_owned()]].concat();
        let applied = connections.transaction(ACTION, move |tx| {
            Box::pin(async move {
                for sql in &statements {
                    tx.query_typed(sql, &[]).await.map_err(failed(ACTION))?;
                }
                Ok(())
            })
        });
        applied.await
    }

    /// Runs the whole script. A locked table comes last, so that it delays no other table.
    pub(crate) async fn run(&self, connections: &Connections) -> Result<()> {
        self.commit(connections, LONG_WAIT, &self.comments, &[]).await?;
        let mut setup = &self.setup[..];
        let mut locked = Vec::new();
        for batch in self.changes.chunks(TABLES_PER_TRANSACTION) {
            // The setup commits with the first batch, so that a small `init` is one transaction.
            let setup = std::mem::take(&mut setup);
            if is_done(self.commit(connections, SHORT_WAIT, setup, batch).await)? {
                continue;
            }
            // One of the tables is locked, so each is tried alone.
            self.commit(connections, LONG_WAIT, setup, &[]).await?;
            for one in batch.chunks(1) {
                if !is_done(self.commit(connections, SHORT_WAIT, &[], one).await)? {
                    locked.extend(one);
                }
            }
        }
        // The setup is still left if there was no batch.
        self.commit(connections, LONG_WAIT, setup, &[]).await?;
        for change in locked {
            let one = std::slice::from_ref(change);
            if !is_done(self.commit(connections, LONG_WAIT, &[], one).await)? {
                return Err(name_blocker(connections, change.id, &change.table).await?);
            }
        }
        Ok(())
    }

    /// Runs the statements for one table without waiting for a lock. Returns `false` if it should
    /// be planned again.
    pub(crate) async fn try_change(
        &self,
        connections: &Connections,
        change: &TableChange,
    ) -> Result<bool> {
        let run = async {
            self.commit(connections, NO_WAIT, &self.comments, &[]).await?;
            self.commit(connections, NO_WAIT, &[], std::slice::from_ref(change)).await
        };
        match is_done(run.await) {
            Err(error) if is_outdated(&error) => Ok(false),
            other => other.map_err(explain),
        }
    }
}

fn format_batch(setup: &[String], changes: &[TableChange]) -> Vec<String> {
    setup.iter().chain(changes.iter().flat_map(|change| &change.statements)).cloned().collect()
}

/// Returns `false` if a transaction has failed only because it did not get a lock in time.
fn is_done(result: Result<()>) -> Result<bool> {
    match result {
        Err(error) if is_lock_timeout(&error) => Ok(false),
        other => other.map(|()| true),
    }
}

pub(crate) fn is_lock_timeout(error: &Error) -> bool {
    code_of(error) == Some("55P03")
}

/// Returns whether a SQLSTATE means that the server refuses the statement itself.
pub(crate) fn is_refusal(code: &str) -> bool {
    ["42", "0A", "22"].iter().any(|class| code.starts_with(class))
}

/// Returns whether the error suggests that a migration, a relay or another `init` changed something
/// after the plan was made.
pub(crate) fn is_outdated(error: &Error) -> bool {
    matches!(code_of(error), Some("42710" | "42704" | "42P01" | "55006" | "40P01"))
}

/// Gives an error a remedy that fits the application's tables. The default remedies assume
/// Postrider's own tables.
pub(crate) fn explain(error: Error) -> Error {
    match driver_error(&error).and_then(tokio_postgres::Error::as_db_error) {
        Some(cause) if is_refusal(cause.code().code()) => {
            Error::permanent(format!("{ACTION}: {}", cause.message()))
                .with_remedy("run postrider init as the tables' owner, with CREATE on the database")
        }
        Some(cause) if cause.code().code() == "55006" => {
            Error::transient(format!("{ACTION}: {}", cause.message()))
        }
        _ => error,
    }
}

/// Returns the error for a table whose lock was not granted in time.
pub(crate) async fn name_blocker(connections: &Connections, id: u32, table: &str) -> Result<Error> {
    let rows = connections.query("find who locks a table", BLOCKER, &[(&id, Type::OID)]).await?;
    let holder = rows.first().map(|row| row.cell::<&str>(0)).transpose()?;
    Ok(Error::transient(format!(
        "{ACTION}: table {table} is locked: {}",
        holder.unwrap_or("another session held it")
    ))
    .with_remedy("run postrider init again when that has ended"))
}
