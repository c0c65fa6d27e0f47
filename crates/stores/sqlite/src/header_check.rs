//! Removes the CHECK constraint on `headers` from an outbox that was created before version 5.
//!
//! With `trusted_schema = OFF`, SQLite 3.38 to 3.41 refuses a whole file in which a constraint
//! calls a JSON function. A trigger makes the same check, and affects only connections that append.

use postrider_core::Result;
use rusqlite::{Connection, Transaction};

use crate::error::map_error;

const ACTION: &str = "remove a check from the outbox's definition";
const CHECK: &str = "    CHECK (headers IS NULL OR json_type(headers) = 'object')";

pub(crate) fn is_present(connection: &Connection) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT 1 FROM main.sqlite_schema
        WHERE name = 'postrider_outbox' AND instr(sql, ?1))";
    connection.query_row(sql, [CHECK], |row| row.get(0)).map_err(map_error(ACTION))
}

/// Edits the stored definition, as SQLite's page on `ALTER TABLE` describes for dropping a check.
/// Copying the table instead would lock the file for as long as that takes.
pub(crate) fn remove(tx: &Transaction<'_>) -> Result<()> {
    let edit = || {
        let version: i64 = tx.pragma_query_value(None, "schema_version", |row| row.get(0))?;
        tx.pragma_update(None, "writable_schema", true)?;
        let sql = "UPDATE main.sqlite_schema SET sql = replace(sql, ?1, '')
            WHERE type = 'table' AND name = 'postrider_outbox'";
        tx.execute(sql, [CHECK])?;
        tx.pragma_update(None, "schema_version", version + 1)?;
        tx.pragma_update(None, "writable_schema", "RESET")
    };
    if is_present(tx)? { edit().map_err(map_error(ACTION)) } else { Ok(()) }
}
