//! The measured server, its databases, and sessions on them.
//!
//! Invariant: fsync, synchronous_commit and full_page_writes are on, and every table is logged.

use std::ops::Deref;
use std::path::PathBuf;

use anyhow::{Context, Result};
use postrider_servers::postgres::{Database, Options, Server, Version};
use postrider_store_postgres::tokio_postgres::{Client, NoTls};
use postrider_store_postgres::{PostgresConfig, PostgresStore};
use tokio::task::JoinSet;

/// Memory and log as for a server that does something; checkpoints so seldom that none falls into
/// one half of a pair only. The log in one file that the figures can read. Room for two slots for
/// each pair of `postgres-changes`. Prepared transactions are off, as they are by default, because
/// they keep a relay from sleeping.
const SETTINGS: [&str; 9] = [
    "max_prepared_transactions = 0",
    "max_replication_slots = 200",
    "shared_buffers = 1GB",
    "max_wal_size = 16GB",
    "checkpoint_timeout = 1h",
    "logging_collector = on",
    "log_directory = 'log'",
    "log_filename = 'server.log'",
    "log_rotation_size = 0",
];

/// What the server writes into its log.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WalLevel {
    /// PostgreSQL's default.
    Replica,
    /// What reading the log needs.
    Logical,
}

pub(crate) struct BenchServer {
    server: Server,
}

impl BenchServer {
    pub(crate) fn launch(version: Version, level: WalLevel) -> Result<Self> {
        Self::launch_with(Options::new(version), level)
    }

    pub(crate) fn launch_with(options: Options, level: WalLevel) -> Result<Self> {
        let options = options.durable().setting(match level {
            WalLevel::Replica => "wal_level = replica",
            WalLevel::Logical => "wal_level = logical",
        });
        let options = SETTINGS.into_iter().fold(options, Options::setting);
        Ok(Self { server: options.launch().context("start PostgreSQL")? })
    }

    /// Creates a database; the server must outlive it.
    pub(crate) fn create_database(&self) -> Result<Database> {
        Ok(self.server.create_database()?)
    }

    /// Where the server writes its log.
    pub(crate) fn log(&self) -> PathBuf {
        self.server.data().join("log").join("server.log")
    }
}

/// The store of a database, with the default settings.
pub(crate) async fn store(database: &Database) -> Result<PostgresStore> {
    let options = PostgresConfig::new(database.url());
    PostgresStore::open(options).await.context("open the store")
}

/// One connection. It ends with this value.
pub(crate) struct Session {
    client: Client,
    _driver: JoinSet<()>,
}

impl Session {
    pub(crate) async fn open(database: &Database) -> Result<Self> {
        Self::connect(&database.url()).await
    }

    pub(crate) async fn connect(url: &str) -> Result<Self> {
        let connected = postrider_store_postgres::tokio_postgres::connect(url, NoTls).await;
        let (client, connection) = connected.context("connect")?;
        let mut driver = JoinSet::new();
        driver.spawn(async {
            // An error of the connection is met by the call that needs it.
            let _ = connection.await;
        });
        Ok(Self { client, _driver: driver })
    }

    /// Returns the single value of a query without parameters.
    pub(crate) async fn query_number(&self, sql: &str) -> Result<i64> {
        Ok(self.client.query_one(sql, &[]).await.with_context(|| sql.to_owned())?.get(0))
    }

    /// Runs statements without parameters.
    pub(crate) async fn run(&self, sql: &str) -> Result<()> {
        self.client.batch_execute(sql).await.with_context(|| sql.to_owned())
    }
}

impl Deref for Session {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}
