//! What the writers, the relay and the poller do in each of the three databases.
//!
//! Invariant: the poller has a plain table of its own, and prepared statements. It hands its rows
//! on before it deletes or marks them, so that is no part of its latency.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use postrider_app::Outbox;
use postrider_core::{EventId, NewEvent};
use postrider_servers::{mysql, postgres};
use postrider_store_mysql::mysql_async::prelude::Queryable;
use postrider_store_mysql::mysql_async::{Conn, TxOpts};
use postrider_store_mysql::{MySqlConfig, MySqlStore};
use postrider_store_postgres::tokio_postgres::Statement;
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use postrider_store_sqlite::{SqliteConfig, SqliteStore};
use rusqlite::TransactionBehavior::Immediate;
use uuid::Uuid;

use crate::fixtures::{EventFactory, PAYLOAD_BYTES, build_named_relay};
use crate::postgres::paced::{APPEND, RunningRelay};
use crate::postgres::server::Session;

const SELECT: &str = "SELECT number, id, payload FROM plain_outbox ORDER BY number LIMIT 1000";
const INSERT: &str = "INSERT INTO plain_outbox (id, payload) VALUES (?, ?)";
/// On PostgreSQL the poller works like Open Outbox Relay: rows have a state and stay in the table.
const ADD_STATE: &str = "ALTER TABLE plain_outbox ADD state text NOT NULL DEFAULT 'waiting',
        ADD changed_at timestamptz NOT NULL DEFAULT now();
    CREATE INDEX ON plain_outbox (number) WHERE state = 'waiting';
    CREATE INDEX ON plain_outbox (changed_at) WHERE state = 'claimed';
    INSERT INTO plain_outbox (state) SELECT 'sent' FROM generate_series(1, 20000);
    ANALYZE plain_outbox";
/// Locks and claims the waiting rows, and commits. As in that relay the state is a parameter, so
/// the server plans each call anew to use the partial index.
const CLAIM: &str = "WITH due AS (SELECT number FROM plain_outbox WHERE state = $1
        ORDER BY number LIMIT 1000 FOR UPDATE SKIP LOCKED)
    UPDATE plain_outbox AS o SET state = 'claimed', changed_at = now()
    FROM due WHERE o.number = due.number RETURNING o.number, o.id, o.payload";

const COUNT_STATEMENTS: &str = "SET client_min_messages = warning;
    CREATE EXTENSION IF NOT EXISTS pg_stat_statements;
    SELECT sum(calls) FROM pg_stat_statements";

/// A row of the poller's table: its number, its id and its payload.
type PlainRow = (i64, Vec<u8>, Vec<u8>);

pub(super) enum Database {
    /// With the relay's tick interval, unless that is the default.
    Postgres(Box<postgres::Database>, Option<Duration>),
    MySql(mysql::Database),
    Sqlite(PathBuf),
}

impl Database {
    /// Creates the outbox and the poller's table.
    pub(super) async fn create_tables(&self) -> Result<()> {
        match self {
            Self::Postgres(database, _) => drop(crate::postgres::server::store(database).await?),
            Self::MySql(database) => {
                drop(MySqlStore::open(MySqlConfig::new(database.url())).await?)
            }
            Self::Sqlite(path) => drop(SqliteStore::open(SqliteConfig::new(path)).await?),
        }
        let (number, bytes) = match self {
            Self::Postgres(..) => ("bigserial", "bytea"),
            Self::MySql(_) => ("BIGINT AUTO_INCREMENT", "BLOB"),
            Self::Sqlite(_) => ("INTEGER", "BLOB"),
        };
        let columns = format!("number {number} PRIMARY KEY, id {bytes}, payload {bytes}");
        let sql = format!("CREATE TABLE plain_outbox ({columns})");
        match self {
            Self::Postgres(database, _) => drop(database.psql(&format!("{sql}; {ADD_STATE}"))?),
            Self::MySql(database) => drop(database.sql(&sql)?),
            Self::Sqlite(path) => rusqlite::Connection::open(path)?.execute_batch(&sql)?,
        }
        Ok(())
    }

    /// Starts a relay with the default settings. It has a store of its own, so it learns of a
    /// commit only from the database.
    pub(super) async fn start_relay(&self) -> Result<RunningRelay> {
        match self {
            Self::Postgres(database, ticks) => {
                let mut config = PostgresConfig::new(database.url());
                config.tick_interval = ticks.unwrap_or(config.tick_interval);
                RunningRelay::to(&PostgresStore::open(config).await?)
            }
            Self::MySql(database) => {
                let store = MySqlStore::open(MySqlConfig::new(database.url())).await?;
                RunningRelay::with(|sink| build_named_relay("paced", Arc::new(store), sink))
            }
            Self::Sqlite(path) => {
                let store = SqliteStore::open(SqliteConfig::new(path)).await?;
                RunningRelay::with(|sink| build_named_relay("paced", Arc::new(store), sink))
            }
        }
    }

    /// Returns the keys of `[source]` with which a binary reads this database.
    pub(super) fn format_source(&self) -> String {
        match self {
            Self::Postgres(database, ticks) => {
                let ticks =
                    ticks.map(|ticks| format!(", tick_interval = '{}ms'", ticks.as_millis()));
                let ticks = ticks.unwrap_or_default();
                format!("kind = 'postgres-feed', url = '{}'{ticks}", database.url())
            }
            Self::MySql(database) => format!("kind = 'mysql', url = '{}'", database.url()),
            Self::Sqlite(path) => format!("kind = 'sqlite', url = '{}'", path.display()),
        }
    }

    /// Returns how many statements the server has got from all clients, or NaN for SQLite.
    pub(super) fn count_statements(&self) -> Result<f64> {
        let answer = match self {
            Self::Postgres(database, _) => database.psql(COUNT_STATEMENTS)?,
            Self::MySql(database) => database.sql("SHOW GLOBAL STATUS LIKE 'Questions'")?,
            Self::Sqlite(_) => return Ok(f64::NAN),
        };
        let count = answer.trim().rsplit(['|', '\n']).next().and_then(|cell| cell.parse().ok());
        count.with_context(|| format!("read the number of statements in {answer:?}"))
    }

    /// Returns how many writers append 1,000 events a second. SQLite's would only take turns.
    pub(super) fn count_writers(&self) -> usize {
        if matches!(self, Self::Sqlite(_)) { 1 } else { 16 }
    }

    pub(super) async fn connect(&self) -> Result<Connection> {
        Ok(match self {
            Self::Postgres(database, _) => {
                let session = Session::open(database).await?;
                let insert = "INSERT INTO plain_outbox (id, payload) VALUES ($1, $2)";
                Connection::Postgres(Box::new(PostgresSession {
                    append: session.prepare(APPEND).await?,
                    insert: session.prepare(insert).await?,
                    claim: session.prepare(CLAIM).await?,
                    session,
                }))
            }
            Self::MySql(database) => {
                let mut session = crate::mysql::tables::connect(database).await?;
                // Otherwise the poller would lock the gap into which the writers insert.
                let isolate = "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED";
                session.query_drop(isolate).await?;
                Connection::MySql(session)
            }
            Self::Sqlite(path) => {
                let session = rusqlite::Connection::open(path)?;
                // One writer that waits for the disk may not reach the rate.
                session.pragma_update(None, "synchronous", "NORMAL")?;
                Connection::Sqlite(Arc::new(Mutex::new(session)))
            }
        })
    }
}

fn format_claim() -> String {
    format!("{SELECT} FOR UPDATE SKIP LOCKED")
}

pub(super) struct PostgresSession {
    session: Session,
    append: Statement,
    insert: Statement,
    claim: Statement,
}

pub(super) enum Connection {
    Postgres(Box<PostgresSession>),
    MySql(Conn),
    Sqlite(Arc<Mutex<rusqlite::Connection>>),
}

impl Connection {
    /// Commits one event to Postrider's outbox.
    pub(super) async fn append(&mut self, factory: &EventFactory, key: &str) -> Result<EventId> {
        if let Self::Postgres(own) = self {
            let payload = vec![b'x'; PAYLOAD_BYTES];
            let row = own.session.query_one(&own.append, &[&key, &payload]).await?;
            return Ok(EventId::from_uuid(row.get(0)));
        }
        let ids = self.append_all(vec![factory.event(key)?]).await?;
        ids.first().copied().context("the append returned no id")
    }

    /// Commits these events to Postrider's outbox, in one transaction.
    pub(super) async fn append_all(&mut self, events: Vec<NewEvent>) -> Result<Vec<EventId>> {
        match self {
            Self::Postgres(own) => {
                let sql = "SELECT postrider.append(key, 'orders', 'OrderPlaced', $2::bytea)
                    FROM unnest($1::text[]) AS key";
                // Only an event with an id shows its key.
                let no_id = EventId::from_uuid(uuid::Uuid::nil());
                let events = events.into_iter().map(|event| event.identified(|| no_id));
                let keys = Vec::from_iter(events.map(|event| event.key().to_string()));
                let rows = own.session.query(sql, &[&keys, &vec![b'x'; PAYLOAD_BYTES]]).await?;
                Ok(rows.iter().map(|row| EventId::from_uuid(row.get(0))).collect())
            }
            Self::MySql(session) => {
                let mut tx = session.start_transaction(TxOpts::default()).await?;
                let ids = Outbox::new().append(&mut tx, &events).await?;
                tx.commit().await?;
                Ok(ids)
            }
            Self::Sqlite(session) => {
                run_blocking(session, move |session| {
                    let tx = session.transaction_with_behavior(Immediate)?;
                    let ids = Outbox::new().append_blocking(&tx, &events)?;
                    tx.commit()?;
                    Ok(ids)
                })
                .await
            }
        }
    }

    /// Returns the key of the oldest event that is still stored, or an empty text.
    pub(super) async fn read_oldest_key(&mut self) -> Result<String> {
        match self {
            Self::Postgres(own) => {
                let sql = "SELECT key FROM postrider.outbox ORDER BY seq LIMIT 1";
                Ok(own.session.query_opt(sql, &[]).await?.map(|row| row.get(0)).unwrap_or_default())
            }
            Self::MySql(session) => {
                let sql = "SELECT `key` FROM postrider_feed ORDER BY position LIMIT 1";
                Ok(session.query_first(sql).await?.unwrap_or_default())
            }
            Self::Sqlite(session) => {
                // Retention never deletes the newest event.
                let sql = "SELECT key FROM postrider_outbox ORDER BY seq LIMIT 1";
                run_blocking(session, |session| Ok(session.query_row(sql, [], |row| row.get(0))?))
                    .await
            }
        }
    }

    /// Commits one event to the poller's table.
    pub(super) async fn insert(&mut self) -> Result<EventId> {
        let id = Uuid::new_v4();
        let row = (id.as_bytes().to_vec(), vec![b'x'; PAYLOAD_BYTES]);
        match self {
            Self::Postgres(own) => {
                own.session.execute(&own.insert, &[&row.0, &row.1]).await?;
            }
            Self::MySql(session) => session.exec_drop(INSERT, row).await?,
            Self::Sqlite(session) => {
                run_blocking(session, move |session| {
                    Ok(session.prepare_cached(INSERT)?.execute(row)?)
                })
                .await?;
            }
        }
        Ok(EventId::from_uuid(id))
    }

    /// Takes the waiting rows from the poller's table. Returns their ids, and when it had them.
    pub(super) async fn poll(&mut self) -> Result<(Vec<EventId>, Instant)> {
        let rows = self.claim().await?;
        let at = Instant::now();
        let numbers = Vec::from_iter(rows.iter().map(|row| row.0.to_string())).join(",");
        let delete = if rows.is_empty() {
            String::new()
        } else {
            format!("DELETE FROM plain_outbox WHERE number IN ({numbers}); ")
        };
        match self {
            Self::Postgres(_) | Self::Sqlite(_) if rows.is_empty() => {}
            Self::Postgres(own) => {
                let mark = "UPDATE plain_outbox SET state = 'sent', changed_at = now()";
                own.session.run(&format!("{mark} WHERE number IN ({numbers})")).await?;
            }
            Self::MySql(session) => session.query_drop(format!("{delete}COMMIT")).await?,
            Self::Sqlite(session) => {
                run_blocking(session, move |session| Ok(session.execute_batch(&delete)?)).await?;
            }
        }
        let mut ids = Vec::new();
        for (_, id, _) in rows {
            ids.push(EventId::from_uuid(Uuid::from_slice(&id)?));
        }
        Ok((ids, at))
    }

    /// Reads the waiting rows. PostgreSQL claims them; MySQL locks them in a transaction.
    async fn claim(&mut self) -> Result<Vec<PlainRow>> {
        match self {
            Self::Postgres(own) => {
                let rows = own.session.query(&own.claim, &[&"waiting"]).await?;
                Ok(rows.iter().map(|row| (row.get(0), row.get(1), row.get(2))).collect())
            }
            Self::MySql(session) => {
                session.query_drop("BEGIN").await?;
                Ok(session.exec::<PlainRow, _, _>(format_claim(), ()).await?)
            }
            Self::Sqlite(session) => select_in_sqlite(session),
        }
    }
}

/// Reads without another thread, because a reader never waits for a writer.
fn select_in_sqlite(session: &Mutex<rusqlite::Connection>) -> Result<Vec<PlainRow>> {
    let session = session.lock().unwrap_or_else(PoisonError::into_inner);
    let mut statement = session.prepare_cached(SELECT)?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    let rows: rusqlite::Result<Vec<PlainRow>> = rows.collect();
    Ok(rows?)
}

async fn run_blocking<T: Send + 'static>(
    session: &Arc<Mutex<rusqlite::Connection>>,
    work: impl FnOnce(&mut rusqlite::Connection) -> Result<T> + Send + 'static,
) -> Result<T> {
    let session = Arc::clone(session);
    let run = move || {
        let mut session = session.lock().unwrap_or_else(PoisonError::into_inner);
        work(&mut session)
    };
    tokio::task::spawn_blocking(run).await?
}
