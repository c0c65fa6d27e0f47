//! Creates and upgrades the tables.
//!
//! Invariant: migrations are only ever added, and run under the write lock. Tables of a newer
//! version are never migrated.

use postrider_core::store::{check_compatible, check_current};
use postrider_core::{Error, Result};
use rusqlite::{Connection, OptionalExtension, Transaction, TransactionBehavior};

use crate::clock::read_wall_ms;
use crate::error::map_error;
use crate::statements::prepare;
use crate::{codes, header_check, repair, seed};

/// The migrations in order. The first has version 1, the second version 2, and so on.
pub(crate) const MIGRATIONS: &[&str] = &[
    include_str!("../migrations/0001_outbox.sql"),
    // SQLite has no SHA-256, so this view's trigger hashes the key in a recursive query. That takes
    // about 0.5 ms for a short key.
    include_str!("../migrations/0002_append_by_sql.sql"),
    include_str!("../migrations/0003_history.sql"),
    include_str!("../migrations/0004_applications.sql"),
    include_str!("../migrations/0005_checks.sql"),
    include_str!("../migrations/0006_extra_members.sql"),
];

/// The version of the tables that this program writes and reads, for `status`.
pub const SCHEMA_VERSION: i64 = MIGRATIONS.len() as i64;

pub(crate) const VERSIONS_TABLE: &str = "CREATE TABLE IF NOT EXISTS postrider_migration (
    version    INTEGER PRIMARY KEY,
    applied_ms INTEGER NOT NULL
) STRICT;
";

/// Returns all SQL that [`SqliteStore::open`](crate::SqliteStore::open) runs on a new database, for
/// review.
pub fn schema_sql() -> String {
    [VERSIONS_TABLE, &adapt(&MIGRATIONS.join("\n")), &seed::format_trigger_sql()].join("\n")
}

/// Adapts a released migration before it runs. It removes the constraint on `headers`, and
/// tolerates an inbox that the script of `init --sql --inbox` has already created.
pub(crate) fn adapt(migration: &str) -> String {
    migration
        .replace(header_check::CHECK, "")
        .replace("CREATE TABLE postrider_inbox", "CREATE TABLE IF NOT EXISTS postrider_inbox")
        .replace("CREATE INDEX postrider_inbox", "CREATE INDEX IF NOT EXISTS postrider_inbox")
}

/// Reads the recorded version. If `postrider_migration` is empty, as after a copy of the schema
/// alone or a DELETE, the version is derived from the objects that each migration created. Takes no
/// lock.
const READ_VERSION: &str = "SELECT coalesce((SELECT max(version) FROM main.postrider_migration),
    (SELECT max(CASE name WHEN 'postrider_check_spelling' THEN 6
        WHEN 'postrider_check_members' THEN 5 WHEN 'postrider_appended' THEN 4
        WHEN 'postrider_compatibility' THEN 3
        WHEN 'postrider_append' THEN 2 WHEN 'postrider_inbox' THEN 1 END)
    FROM main.sqlite_schema), 0)";

/// Returns the tables' version, or 0 if there are no tables.
pub(crate) fn read_version(connection: &Connection) -> Result<i64> {
    let action = "read the schema version";
    let sql = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = 'postrider_migration'";
    if !prepare(connection, action, sql)?.has_row([])? {
        return Ok(0);
    }
    connection.query_row(READ_VERSION, [], |row| row.get(0)).map_err(map_error(action))
}

/// Refuses older tables, and newer ones that this program may not run on.
pub(crate) fn require(connection: &Connection) -> Result<()> {
    check_current(read_usable_version(connection)?, SCHEMA_VERSION)
}

/// Returns the tables' version. Refuses newer tables that this program may not run on.
fn read_usable_version(connection: &Connection) -> Result<i64> {
    let found = read_version(connection)?;
    if found <= SCHEMA_VERSION {
        return Ok(found);
    }
    let sql = "SELECT compatible_from FROM main.postrider_compatibility WHERE version = ?1";
    let oldest = connection.query_row(sql, [found], |row| row.get(0)).optional();
    let oldest = oldest.map_err(map_error("read the schema version"))?.unwrap_or(found);
    check_compatible(found, oldest, SCHEMA_VERSION)?;
    Ok(found)
}

/// Brings the tables to [`SCHEMA_VERSION`] and repairs them. Several processes may call it at once.
pub(crate) fn migrate(connection: &mut Connection, partition_count: u32) -> Result<()> {
    // Check without the write lock first, so that opening an up-to-date database waits for no
    // writer.
    let action = "create Postrider's tables";
    let snapshot = connection.transaction().map_err(map_error(action))?;
    let found = read_usable_version(&snapshot)?;
    if found > SCHEMA_VERSION || found == SCHEMA_VERSION && repair::is_intact(&snapshot)? {
        return Ok(());
    }
    drop(snapshot);
    let tx = connection
        .transaction_with_behavior(TransactionBehavior::Immediate)
        .map_err(map_error(action))?;
    let found = read_usable_version(&tx)?;
    apply(&tx, found)?;
    if found <= SCHEMA_VERSION {
        repair::repair(&tx, partition_count)?;
    }
    tx.commit().map_err(map_error(action))
}

/// Refuses a file that is not in UTF-8. The tables' constraints count bytes, and would refuse every
/// event in UTF-16.
fn check_encoding(connection: &Connection) -> Result<()> {
    let encoding = connection.pragma_query_value(None, "encoding", |row| row.get::<_, String>(0));
    match encoding.map_err(map_error("read the file's encoding"))?.as_str() {
        "UTF-8" => Ok(()),
        other => Err(Error::permanent(format!("the file's text is {other}"))
            .with_remedy(codes::SQLITE_ENCODING.remedy)
            .with_code(codes::SQLITE_ENCODING)),
    }
}

fn apply(tx: &Transaction<'_>, found: i64) -> Result<()> {
    let action = "create Postrider's tables";
    check_encoding(tx)?;
    tx.execute_batch(VERSIONS_TABLE).map_err(map_error(action))?;
    for (number, sql) in (1i64..).zip(MIGRATIONS).filter(|(number, _)| *number > found) {
        tx.execute_batch(&adapt(sql)).map_err(map_error(action))?;
        let record = "INSERT INTO main.postrider_migration (version, applied_ms) VALUES (?1, ?2)";
        prepare(tx, action, record)?.execute((number, read_wall_ms()))?;
    }
    Ok(())
}
