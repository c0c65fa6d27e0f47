//! Removing Postrider's tables, for `postrider init --remove`.
//!
//! Invariant: a removal that fails changes nothing, and no object of the application breaks.

use postrider_core::{Error, Result};
use rusqlite::{OptionalExtension, Transaction};

use crate::error::map_error;
use crate::migrate::{self, SCHEMA_VERSION};
use crate::script::list_objects;
use crate::{SqliteStore, codes};

const ACTION: &str = "remove Postrider's tables";

/// Returns the statements that drop Postrider's tables, views and triggers.
pub fn removal_sql() -> String {
    list_objects().map(|(kind, name)| format!("DROP {kind} IF EXISTS main.{name};\n")).collect()
}

/// Fails if a view, trigger, index or table of the application names one of Postrider's objects.
/// SQLite would drop that object without an error, and the application's statements would fail
/// later.
fn check_dependants(tx: &Transaction<'_>) -> Result<()> {
    let objects = Vec::from_iter(list_objects());
    let is_ours = |word: &str| objects.iter().any(|(_, name)| name.eq_ignore_ascii_case(word));
    let sql = "SELECT type, name, sql FROM main.sqlite_schema WHERE sql IS NOT NULL";
    let mut statement = tx.prepare(sql).map_err(map_error(ACTION))?;
    for row in statement.query_map([], |row| row.try_into()).map_err(map_error(ACTION))? {
        let (kind, name, sql): (String, String, String) = row.map_err(map_error(ACTION))?;
        let mut words = sql.split(|c: char| !c.is_alphanumeric() && c != '_');
        if !is_ours(&name)
            && let Some(used) = words.find(|word| is_ours(word))
        {
            return Err(Error::permanent(format!("{kind} {name:?} depends on {used}"))
                .with_remedy("drop or change that object first"));
        }
    }
    Ok(())
}

fn check_unused(tx: &Transaction<'_>, now_ms: i64, boot_id: &str) -> Result<()> {
    let sql = "SELECT relay FROM main.postrider_relay WHERE expires_ms > ?1 AND boot_id = ?2";
    let relay = tx.query_row(sql, (now_ms, boot_id), |row| row.get::<_, String>(0)).optional();
    if let Some(relay) = relay.map_err(map_error(ACTION))? {
        return Err(
            Error::permanent(format!("relays are running: {relay}")).with_remedy("stop them first")
        );
    }
    for table in ["postrider_document", "postrider_inbox"] {
        let sql = format!("SELECT EXISTS (SELECT 1 FROM main.{table})");
        if tx.query_row(&sql, [], |row| row.get(0)).map_err(map_error(ACTION))? {
            return Err(Error::permanent(format!("table {table} holds application data"))
                .with_remedy(format!("save what you need, then run DELETE FROM {table}")));
        }
    }
    Ok(())
}

/// Returns the newest event's `seq`, or 0. Every append raises it, because the newest row is never
/// deleted.
fn read_last_seq(tx: &Transaction<'_>) -> Result<i64> {
    Ok(crate::row_position::read_head(tx)?.map_or(0, |head| head.seq))
}

impl SqliteStore {
    /// Returns the number of the newest event, or 0.
    ///
    /// # Errors
    /// When the database can't be read.
    pub async fn read_last_seq(&self) -> Result<i64> {
        self.read_tx(read_last_seq).await
    }

    /// Drops Postrider's tables with all events. The store is useless afterwards.
    ///
    /// # Errors
    /// `Permanent` while a relay runs, the tables are newer, or the application has data in them or
    /// an object that depends on them. Also if the newest event is no longer `last_seq`, or if
    /// `last_seq` is given and events still wait for their `not_before` time.
    pub async fn remove(&self, last_seq: Option<i64>) -> Result<()> {
        let time = self.inner.clock.lease_time();
        self.write_tx(move |tx| {
            let found = migrate::read_version(tx)?;
            if found > SCHEMA_VERSION {
                return Err(Error::permanent(format!(
                    "Postrider's tables have version {found}, but this program can only remove \
                     version {SCHEMA_VERSION}"
                ))
                .with_remedy("install the newer program")
                .with_code(codes::SOURCE_NEWER_SCHEMA));
            }
            check_unused(tx, time.now_ms, &time.boot_id)?;
            check_dependants(tx)?;
            if last_seq.is_some() && last_seq != Some(read_last_seq(tx)?) {
                return Err(Error::permanent("events were appended during the removal")
                    .with_remedy("stop the appends, and let a relay deliver the new events"));
            }
            if last_seq.is_some() && crate::later::read_next_due_ms(tx)?.is_some() {
                return Err(Error::permanent("events for later still wait in postrider_later")
                    .with_remedy("let a relay deliver them, or cancel them"));
            }
            tx.execute_batch(&removal_sql()).map_err(map_error(ACTION))
        })
        .await
    }
}
