//! Drops Postrider's tables and procedures, for `postrider init --remove`.
//!
//! Invariant: the tables stay locked from the checks until one statement drops them all. The
//! procedures are dropped afterwards, and a repeated removal drops any that are left.

use async_trait::async_trait;
use postrider_adapter::Remover;
use postrider_core::{Error, Result};

use crate::codes;
use crate::config::MySqlConfig;
use crate::connections::{Pool, Session};
use crate::error::{LOCK_TIMEOUT, NO_TABLE, find_server_error, has_number};
use crate::migrate::SCHEMA_VERSION;
use crate::row::{NOW, join_list};
use crate::script::{list_procedures, list_tables};
use crate::state::{State, count_events};
use crate::store::MySqlStore;

const ACTION: &str = "remove Postrider's tables";
/// Lists the database's triggers, routines, views and events. Each row has the kind, the name, the
/// definition, and the object that it belongs to.
const PROGRAMS: &str = "SELECT 'trigger', trigger_name, action_statement, event_object_table
    FROM information_schema.triggers WHERE trigger_schema = DATABASE();
    SELECT 'routine', routine_name, IFNULL(routine_definition, ''), routine_name
    FROM information_schema.routines WHERE routine_schema = DATABASE();
    SELECT 'view', table_name, view_definition, table_name
    FROM information_schema.views WHERE table_schema = DATABASE();
    SELECT 'event', event_name, event_definition, event_name
    FROM information_schema.events WHERE event_schema = DATABASE()";

/// Gives an error about a missing privilege the remedy for a removal. The usual remedy is
/// `postrider_grant`, but none of its roles may remove anything.
fn explain_rights(error: Error) -> Error {
    match find_server_error(&error) {
        Some(cause) if error.code() == Some(codes::MYSQL_RIGHTS) => {
            Error::permanent(format!("{ACTION}: the account lacks a privilege on the database"))
                .with_remedy("use an account with DROP, LOCK TABLES and the privileges for init")
                .with_code(codes::MYSQL_RIGHTS)
                .with_source(cause.clone())
        }
        _ => error,
    }
}

fn format_drop_procedures() -> String {
    list_procedures().map(|name| format!("DROP PROCEDURE IF EXISTS {name};\n")).collect()
}

/// Returns those of Postrider's tables that exist. Version 1 of the schema has fewer tables.
async fn find_tables(session: &mut Session<'_>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for table in list_tables() {
        match session.run(&format!("SELECT 1 FROM {table} LIMIT 0")).await {
            Err(error) if has_number(&error, NO_TABLE) => {}
            result => found.push(result.map(|_| table)?),
        }
    }
    Ok(found)
}

async fn has_rows(session: &mut Session<'_>, source: &str) -> Result<bool> {
    Ok(!session.run(&format!("SELECT 1 FROM {source} LIMIT 1")).await?.is_empty())
}

/// Counts all events that were ever appended. Moving an event from the outbox to the feed does not
/// change the count.
async fn count_appended(session: &mut Session<'_>) -> Result<i64> {
    let numbered = count_events(State::read(session).await?.head).cast_signed();
    let waiting = session.query_one("SELECT COUNT(*) FROM postrider_outbox", Vec::new()).await?;
    Ok(numbered + waiting.read_signed(0)?)
}

/// Refuses the removal if a trigger, routine, view or event of the application uses Postrider's
/// objects. MySQL would drop those objects without a warning, and the application would fail later.
async fn check_dependants(session: &mut Session<'_>) -> Result<()> {
    let ours = Vec::from_iter(list_procedures().chain(list_tables()));
    let is_ours = |word: &str| ours.iter().any(|name| name.eq_ignore_ascii_case(word));
    for row in session.run(PROGRAMS).await? {
        let mut words = row.read_text(2)?.split(|c: char| !c.is_alphanumeric() && c != '_');
        if let Some(used) = words.find(|word| is_ours(word))
            && !is_ours(row.read_text(3)?)
        {
            let text = format!("{} {:?} depends on {used}", row.read_text(0)?, row.read_text(1)?);
            return Err(Error::permanent(text).with_remedy("drop or change that object first"));
        }
    }
    Ok(())
}

async fn check_unused(session: &mut Session<'_>, appended: Option<i64>) -> Result<()> {
    if has_rows(session, &format!("postrider_state WHERE version > {SCHEMA_VERSION}")).await? {
        return Err(Error::permanent("Postrider's tables have a newer version")
            .with_remedy("install the newer program")
            .with_code(codes::SOURCE_NEWER_SCHEMA));
    }
    if has_rows(session, &format!("postrider_relays WHERE expires_ms > {NOW}")).await? {
        return Err(Error::permanent("relays are running").with_remedy("stop them first"));
    }
    for table in ["postrider_documents", "postrider_inbox"] {
        if has_rows(session, table).await? {
            return Err(Error::permanent(format!("table {table} holds application data"))
                .with_remedy(format!("save what you need, then run DELETE FROM {table}")));
        }
    }
    let Some(appended) = appended else { return Ok(()) };
    if count_appended(session).await? != appended {
        return Err(Error::permanent("events were appended during the removal")
            .with_remedy("stop the appends, and let a relay deliver the new events"));
    }
    if has_rows(session, "postrider_later").await? {
        return Err(Error::permanent("events for later still wait in postrider_later")
            .with_remedy("let a relay deliver them, or cancel them"));
    }
    Ok(())
}

async fn drop_tables(session: &mut Session<'_>, appended: Option<i64>) -> Result<()> {
    check_dependants(session).await?;
    let tables = find_tables(session).await?;
    if !tables.is_empty() {
        let locks = join_list(tables.iter().map(|table| format!("{table} WRITE")));
        match session.run(&format!("SET lock_wait_timeout = 1; LOCK TABLES {locks}")).await {
            Err(error) if has_number(&error, LOCK_TIMEOUT) => {
                return Err(Error::permanent("an open transaction uses the outbox")
                    .with_remedy("end it first"));
            }
            result => result?,
        };
        if tables.iter().any(|table| table == "postrider_state") {
            check_unused(session, appended).await?;
        }
        session.run(&format!("DROP TABLE {}; UNLOCK TABLES", join_list(&tables))).await?;
    }
    Ok(())
}

#[async_trait]
impl Remover for MySqlConfig {
    fn format_sql(&self) -> String {
        let tables = Vec::from_iter(list_tables()).join(",\n    ");
        format!("DROP TABLE IF EXISTS {tables};\n{}", format_drop_procedures())
    }

    async fn is_installed(&self) -> Result<bool> {
        let pool = Pool::single(self)?;
        let mut session = pool.take(ACTION).await.map_err(explain_rights)?;
        let tables = find_tables(&mut session).await.map_err(explain_rights)?;
        Ok(tables.iter().any(|table| table == "postrider_state"))
    }

    async fn read_mark(&self) -> Result<i64> {
        let store = MySqlStore::open(self.clone()).await?;
        // Moving also deletes the rows that cancelled appends have left. Otherwise those rows would
        // be counted here, but perhaps not when `remove` counts again.
        store.move_all().await.map_err(explain_rights)?;
        count_appended(&mut store.connect(ACTION).await?).await
    }

    async fn remove(&self, appended: Option<i64>) -> Result<Vec<String>> {
        let pool = Pool::single(self)?;
        let mut session = pool.take(ACTION).await?;
        drop_tables(&mut session, appended).await.map_err(explain_rights)?;
        let left = session.run(&format_drop_procedures()).await.map_err(explain_rights).err();
        let warn = |error: Error| format!("procedures are left: {}; repeat this", error.chain());
        Ok(left.map(warn).into_iter().collect())
    }
}
