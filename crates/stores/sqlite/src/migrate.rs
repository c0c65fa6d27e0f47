//! Creates and upgrades the tables.
//!
//! Invariant: an upgrade is one transaction, which holds the write lock. Tables of a newer
//! version are never migrated.

use postrider_core::store::{check_compatible, check_current};
use postrider_core::{Error, Result};
use rusqlite::{Connection, OptionalExtension, TransactionBehavior};

use crate::error::map_error;
use crate::script::format_script;
use crate::statements::prepare;
use crate::{codes, repair};

/// The version of the tables that this program writes and reads, for `status`.
pub const SCHEMA_VERSION: i64 = 7;

/// Reads the recorded version. If `postrider_migration` is empty, as after a copy of the schema
/// alone or a DELETE, the version is derived from the objects that each version added. Takes no
/// lock.
const READ_VERSION: &str = "SELECT coalesce((SELECT max(version) FROM main.postrider_migration),
    (SELECT max(CASE name WHEN 'postrider_record' THEN 7 WHEN 'postrider_check_spelling' THEN 6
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
    check_encoding(&tx)?;
    if found < SCHEMA_VERSION {
        tx.execute_batch(&format_script(found)).map_err(map_error(action))?;
    }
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
