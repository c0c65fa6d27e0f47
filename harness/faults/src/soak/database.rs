//! The database of a soak: its server, its writers' sessions, and the sizes of its tables.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use postrider_app::Outbox;
use postrider_core::NewEvent;
use postrider_servers::wait::DEADLINE;
use postrider_servers::{mysql, postgres};
use postrider_store_mysql::mysql_async::{Conn, TxOpts};
use postrider_store_postgres::tokio_postgres::{self, Client, NoTls};
use postrider_store_sqlite::rusqlite::{Connection, TransactionBehavior};
use tokio::task::JoinSet;

use super::series::Unit;
use crate::sources::SourceKind;

/// Sums the outbox's segments. Dead rows count too, so PostgreSQL's tables are measured in bytes.
const POSTGRES_SIZES: &str = "SELECT coalesce(pg_partition_root(oid), oid::regclass),
        sum(pg_total_relation_size(oid)) / 1048576.0
    FROM pg_class WHERE relnamespace = 'postrider'::regnamespace AND relkind = 'r' GROUP BY 1";

pub(super) enum Database {
    Sqlite(PathBuf),
    Postgres { server: Box<postgres::Server>, kind: &'static str },
    MySql(Box<mysql::Server>),
}

/// A writer's connection.
pub(super) enum Session {
    Sqlite(Connection),
    Postgres { client: Client, _driver: JoinSet<()> },
    MySql(Conn),
}

impl Database {
    pub(super) fn start(source: SourceKind, folder: &Path) -> Result<Self> {
        let start_mysql = |version| -> Result<Self> {
            let server = mysql::Options::new(version).launch()?;
            server.sql("mysql", "CREATE DATABASE shop")?;
            Ok(Self::MySql(Box::new(server)))
        };
        match source.profile().name {
            "sqlite" => Ok(Self::Sqlite(folder.join("app.db"))),
            kind @ ("postgres-feed" | "postgres-wal") => {
                let server = postgres::Options::new(postgres::Version::V15).launch()?;
                Ok(Self::Postgres { server: Box::new(server), kind })
            }
            "mysql" => start_mysql(mysql::Version::V9),
            "mariadb" => start_mysql(mysql::Version::MariaDb),
            other => bail!("a soak is for an outbox in SQL, not for {other}"),
        }
    }

    /// Returns the keys of `[source]`.
    pub(super) fn format_settings(&self) -> String {
        let (kind, url) = match self {
            Self::Sqlite(path) => ("sqlite", path.display().to_string()),
            Self::Postgres { server, kind } => (*kind, server.url("postgres", "postgres")),
            Self::MySql(server) => ("mysql", server.url("shop")),
        };
        format!("kind = '{kind}'\nurl = '{url}'")
    }

    pub(super) async fn connect(&self) -> Result<Session> {
        Ok(match self {
            Self::Sqlite(path) => {
                let connection = crate::fixture::sqlite::connect(path)?;
                // Like the servers, it syncs no commit. A slow disk would let writers starve.
                connection.pragma_update(None, "synchronous", "NORMAL")?;
                connection.busy_timeout(DEADLINE)?;
                Session::Sqlite(connection)
            }
            Self::Postgres { server, .. } => {
                let url = server.url("postgres", "postgres");
                let (client, connection) = tokio_postgres::connect(&url, NoTls).await?;
                let mut driver = JoinSet::new();
                // A broken connection shows in the client's next call.
                driver.spawn(async { drop(connection.await) });
                Session::Postgres { client, _driver: driver }
            }
            Self::MySql(server) => {
                Session::MySql(crate::mysql_cluster::connect(&server.url("shop")).await?)
            }
        })
    }

    /// Runs a query, and returns a line for each row. SQLite's rows must be one text each.
    fn query(&self, sql: &str) -> Result<String> {
        Ok(match self {
            Self::Sqlite(path) => {
                let connection = crate::fixture::sqlite::connect(path)?;
                let mut statement = connection.prepare(sql)?;
                let rows = statement.query_map([], |row| row.get::<_, String>(0))?;
                rows.collect::<Result<Vec<_>, _>>()?.join("\n")
            }
            Self::Postgres { server, .. } => server.psql("postgres", sql)?,
            Self::MySql(server) => server.sql("shop", sql)?,
        })
    }

    /// Returns the name and the size of each table.
    pub(super) fn measure_tables(&self) -> Result<Vec<(String, Unit, f64)>> {
        let count_rows = |list, format: fn(&str) -> String| -> Result<String> {
            let counts = Vec::from_iter(self.query(list)?.lines().map(format));
            self.query(&counts.join(" UNION ALL "))
        };
        let (text, unit) = match self {
            Self::Sqlite(_) => {
                let list = "SELECT name FROM sqlite_schema WHERE type = 'table'";
                let count = |name: &str| format!("SELECT '{name}|' || count(*) FROM {name}");
                (count_rows(list, count)?, Unit::Rows)
            }
            Self::Postgres { .. } => (self.query(POSTGRES_SIZES)?, Unit::Mebibytes),
            Self::MySql(_) => {
                let count = |name: &str| format!("SELECT concat('{name}|', count(*)) FROM {name}");
                (count_rows("SHOW TABLES", count)?, Unit::Rows)
            }
        };
        let parse = |line: &str| {
            let (name, size) = line.split_once('|')?;
            Some((name.to_owned(), unit, size.parse().ok()?))
        };
        text.lines().map(|line| parse(line).with_context(|| format!("read {line:?}"))).collect()
    }

    pub(super) fn count_dead_letters(&self) -> Result<u64> {
        let sql = match self {
            Self::Sqlite(_) => "SELECT '' || count(*) FROM postrider_dead_letter",
            Self::Postgres { .. } => "SELECT count(*) FROM postrider.dead_letter",
            Self::MySql(_) => "SELECT count(*) FROM postrider_dead_letters",
        };
        self.query(sql)?.trim().parse().context("count the dead letters")
    }
}

impl Session {
    /// Appends an event in a transaction of its own, and commits that or rolls it back.
    pub(super) async fn append(&mut self, event: NewEvent, commits: bool) -> Result<()> {
        let events = [event];
        match self {
            Self::Sqlite(connection) => {
                let tx = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
                Outbox::new().append_blocking(&tx, &events)?;
                if commits { tx.commit()? } else { tx.rollback()? }
            }
            Self::Postgres { client, .. } => {
                let tx = client.transaction().await?;
                Outbox::new().append(&tx, &events).await?;
                if commits { tx.commit().await? } else { tx.rollback().await? }
            }
            Self::MySql(connection) => {
                let mut tx = connection.start_transaction(TxOpts::default()).await?;
                Outbox::new().append(&mut tx, &events).await?;
                if commits { tx.commit().await? } else { tx.rollback().await? }
            }
        }
        Ok(())
    }
}
