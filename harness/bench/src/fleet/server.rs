//! One PostgreSQL server with the databases `m0`, `m1` and so on.
//!
//! Its data is in memory if there is room, and is not synced: these figures measure no disk.

use anyhow::{Context, Result};
use postrider_servers::postgres::{Options, Server, Version};
use postrider_store_postgres::{PostgresConfig, PostgresStore};

use crate::postgres::server::Session;

/// The log has the form that `usage.rs` reads.
const SETTINGS: &str = "max_connections = 1000\nshared_buffers = 1GB\nwal_level = replica\n\
    logging_collector = on\nlog_directory = 'log'\nlog_filename = 'server.log'\n\
    log_rotation_size = 0\nlog_line_prefix = '%u %p %n '\n\
    log_connections = on\nlog_disconnections = on";

pub(super) struct FleetServer {
    pub admin: Session,
    server: Server,
}

impl FleetServer {
    /// Makes one database more than `members`, which no relay reads.
    pub(super) async fn launch(version: Version, members: u32) -> Result<Self> {
        let server =
            Options::new(version).setting(SETTINGS).launch().context("start PostgreSQL")?;
        let admin = Session::connect(&server.url("postgres", "postgres")).await?;
        admin.run("CREATE DATABASE model").await?;
        drop(PostgresStore::open(PostgresConfig::new(server.url("postgres", "model"))).await?);
        // Otherwise autovacuum would do this in each copy, during the measurements.
        server.psql("model", "VACUUM ANALYZE")?;
        let server = Self { admin, server };
        for member in 0..=members {
            server.create_database(&format!("m{member}")).await?;
        }
        Ok(server)
    }

    async fn create_database(&self, name: &str) -> Result<()> {
        self.admin.run(&format!("CREATE DATABASE {name} TEMPLATE model STRATEGY file_copy")).await
    }

    /// Makes a role, by which the log tells relays apart, and a control database of the same name.
    pub(super) async fn prepare_role(&self, role: &str) -> Result<()> {
        let known = format!("SELECT count(*) FROM pg_roles WHERE rolname = '{role}'");
        if self.admin.query_number(&known).await? == 0 {
            self.admin.run(&format!("CREATE ROLE {role} LOGIN SUPERUSER")).await?;
            self.create_database(role).await?;
        }
        Ok(())
    }

    pub(super) fn url(&self, role: &str, database: &str) -> String {
        self.server.url(role, database)
    }

    /// Connects as a member's application.
    pub(super) async fn connect(&self, member: u32) -> Result<Session> {
        Session::connect(&self.url("postgres", &format!("m{member}"))).await
    }

    /// Sets `log_statement` for all sessions.
    pub(super) async fn log_statements(&self, which: &str) -> Result<()> {
        self.admin.run(&format!("ALTER SYSTEM SET log_statement = '{which}'")).await?;
        self.admin.run("SELECT pg_reload_conf()").await
    }

    /// Returns the server's time in seconds, as its log shows it.
    pub(super) async fn read_time(&self) -> Result<f64> {
        let sql = "SELECT extract(epoch FROM clock_timestamp())::float8";
        Ok(self.admin.query_one(sql, &[]).await?.try_get(0)?)
    }

    pub(super) fn read_log(&self) -> Result<String> {
        std::fs::read_to_string(self.server.data().join("log/server.log")).context("read the log")
    }
}
