//! The measured server, and backlogs in it. Rows are inserted directly, which saves minutes.
//!
//! Invariant: outside a smoke run, the server syncs its redo log and binary log at each commit.

use anyhow::{Context, Result};
use postrider_servers::mysql::{Database, Options, Server, Version};
use postrider_store_mysql::mysql_async::{Conn, Opts, OptsBuilder};
use postrider_store_mysql::{MySqlConfig, MySqlStore};

use crate::figure::Size;
use crate::fixtures::PAYLOAD_BYTES;

pub(crate) fn launch(version: Version, size: Size) -> Result<Server> {
    let mut options = Options::new(version);
    if size != Size::Smoke {
        // MySQL and MariaDB name the size of the redo log differently.
        let settings = [
            "innodb_buffer_pool_size=4G",
            "sync_binlog=1",
            "loose_innodb_redo_log_capacity=1G",
            "loose_innodb_log_file_size=1G",
        ];
        options = settings.into_iter().fold(options.durable(), Options::setting);
    }
    options.launch().context("start the server")
}

/// Connects over TCP, as the relay does.
pub(crate) async fn connect(database: &Database) -> Result<Conn> {
    let options = OptsBuilder::from_opts(Opts::from_url(&database.url())?).prefer_socket(false);
    Conn::new(options).await.context("connect")
}

/// Makes a database with so many events, in whole thousands, that no relay has numbered.
pub(crate) async fn create_backlog(server: &Server, events: u64) -> Result<(Database, MySqlStore)> {
    let database = server.create_database()?;
    let store = MySqlStore::open(MySqlConfig::new(database.url())).await?;
    fill(&database, "postrider_outbox", ("appended_ms", "UNIX_TIMESTAMP() * 1000"), 0..events)?;
    Ok((database, store))
}

/// Adds so many events, in whole thousands, that wait until `due_ms` or longer.
pub(crate) fn fill_later(database: &Database, events: u64, due_ms: u64) -> Result<()> {
    let values = format!("{due_ms} + n, n % 10000, {PAYLOAD_BYTES}");
    let first = 1 << 40;
    fill(database, "postrider_later", ("not_before_ms, slot, size", &values), first..first + events)
}

/// Inserts a row for each number `n`, with further columns and their values. As after an append,
/// the row and its id share a token, which the relay must compare.
fn fill(
    database: &Database,
    table: &str,
    (columns, values): (&str, &str),
    numbers: std::ops::Range<u64>,
) -> Result<()> {
    let id = "UNHEX(LPAD(HEX(n + 1), 32, '0'))";
    let token = "1 << 32 | CONNECTION_ID()";
    let script = numbers.step_by(1_000).map(|from| {
        let rows = format!("(SELECT {from} + slot n FROM postrider_key_locks WHERE slot < 1000) t");
        format!(
            "INSERT INTO {table}
                (connection_id, id, `key`, topic, type, content_type, payload, {columns})
            SELECT {token}, {id}, CONCAT('key-', n % 10000), 'orders', 'OrderPlaced', 'text/plain',
                REPEAT('x', {PAYLOAD_BYTES}), {values} FROM {rows};
            INSERT INTO postrider_ids (id, writer) SELECT {id}, {token} FROM {rows};\n"
        )
    });
    Ok(database.sql(&(String::from_iter(script) + &format!("ANALYZE TABLE {table}"))).map(drop)?)
}
