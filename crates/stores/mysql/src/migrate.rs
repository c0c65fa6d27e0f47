//! Creates the tables and procedures, and completes a copy that lacks some.
//!
//! Invariant: MySQL commits each definition by itself, so every statement may run again, also in
//! several processes at once. The row of `postrider_state` comes last.

use postrider_core::store::check_compatible;
use postrider_core::{Error, Result, SchemaOnOpen};

use crate::codes;
use crate::config::MySqlConfig;
use crate::connections::Session;
use crate::error::{NO_DEFINER, NO_TABLE, has_number};
use crate::state::{START, format_generations, missing_state_error};

/// The version of the tables that this program creates.
pub const SCHEMA_VERSION: i64 = 1;

const TABLES: &str = include_str!("../migrations/0001_outbox.sql");
const PROCEDURES: &str = include_str!("../migrations/0001_procedures.sql");

/// Returns the script for the `mysql` client, which needs `DELIMITER` around procedures.
pub(crate) fn format_client_script(config: &MySqlConfig) -> String {
    let generations = format_generations(&[(config.partitions, START)]);
    format!(
        "{TABLES}\n{PROCEDURES}
INSERT IGNORE INTO postrider_state
    (only_row, version, compatible_from, identity, generations, horizon)
VALUES (1, 1, 1, LOWER(HEX(RANDOM_BYTES(16))), '{generations}', UNHEX(REPEAT('00', 16)));
"
    )
}

/// Returns the SQL that creates the outbox, for a driver that sends several statements at once.
pub fn schema_sql(config: &MySqlConfig) -> String {
    let script = format_client_script(config);
    script.replace("DELIMITER $$\n\n", "").replace("DELIMITER ;\n\n", "").replace("END$$", "END;")
}

/// Checks or installs the tables. Returns their identity, and a sentence for each repair.
pub(crate) async fn open(
    session: &mut Session<'_>,
    config: &MySqlConfig,
) -> Result<(String, Vec<String>)> {
    // A proxy greets with a version of its own, so the server is asked.
    check_server(session.query_one("SELECT VERSION()", Vec::new()).await?.read_text(0)?)?;
    let mut identity = find_identity(session).await?;
    let mut repairs = Vec::new();
    if config.on_open == SchemaOnOpen::Migrate {
        let failure = check_procedures(session).await?;
        if failure.as_ref().is_some_and(|error| has_number(error, NO_DEFINER)) {
            session.run(&format_drop_procedures()).await?;
        }
        if identity.is_some() && failure.is_some_and(|e| e.code() != Some(codes::MYSQL_RIGHTS)) {
            repairs.push("created the procedures again; call postrider_grant again".to_owned());
        }
        if identity.is_some() && !has_key_locks(session).await? {
            repairs.push("filled postrider_key_locks again".to_owned());
        }
        if identity.is_none() || !repairs.is_empty() {
            // One call runs the whole script, so it gets the time of all its definitions.
            let script = schema_sql(config);
            session.patience *= script.matches("\nCREATE ").count() as u32;
            session.run(&script).await?;
            identity = find_identity(session).await?;
        }
    }
    Ok((identity.ok_or_else(missing_state_error)?, repairs))
}

fn check_server(version: &str) -> Result<()> {
    let numbers = version.split(['.', '-']).take(3).map(|part| part.parse().unwrap_or(0));
    let oldest: [u32; 3] = if version.contains("MariaDB") { [10, 11, 0] } else { [8, 0, 29] };
    let numbers: Vec<u32> = numbers.collect();
    // The procedures set innodb_snapshot_isolation from 10.11.8 on, but most of these lack it.
    let is_early_11 =
        version.contains("MariaDB") && (vec![11, 0, 0]..vec![11, 4, 2]).contains(&numbers);
    if is_early_11 || numbers.into_iter().lt(oldest) {
        let text = format!("the server has version {version:?}; {}", codes::MYSQL_VERSION.remedy);
        return Err(Error::permanent(text).with_code(codes::MYSQL_VERSION));
    }
    Ok(())
}

async fn find_identity(session: &mut Session<'_>) -> Result<Option<String>> {
    let sql = "SELECT identity, version, compatible_from FROM postrider_state";
    let rows = match session.run(sql).await {
        Err(error) if has_number(&error, NO_TABLE) => return Ok(None),
        rows => rows?,
    };
    let Some(row) = rows.first() else { return Ok(None) };
    check_compatible(row.read_signed(1)?, row.read_signed(2)?, SCHEMA_VERSION)?;
    Ok(Some(format!("mysql:{}", row.read_text(0)?)))
}

/// Returns why the procedures cannot be called, if that will last.
pub(crate) async fn check_procedures(session: &mut Session<'_>) -> Result<Option<Error>> {
    match session.run("CALL postrider_check()").await {
        Err(error) if error.is_retryable() => Err(error),
        result => Ok(result.err()),
    }
}

/// The table is filled by one statement, so its last rows stand for all.
pub(crate) async fn has_key_locks(session: &mut Session<'_>) -> Result<bool> {
    let sql = "SELECT COUNT(*) = 256 FROM postrider_key_locks WHERE slot >= 65280";
    session.query_one(sql, Vec::new()).await?.read_flag(0)
}

fn format_drop_procedures() -> String {
    let definitions = PROCEDURES.split("CREATE PROCEDURE IF NOT EXISTS ").skip(1);
    let names = definitions.filter_map(|text| text.split('(').next());
    names.map(|name| format!("DROP PROCEDURE IF EXISTS {name};")).collect()
}

#[cfg(test)]
mod tests {
    use super::check_server;

    #[test]
    fn old_servers_are_refused() {
        for version in ["8.0.29", "8.0.36-28", "9.6.0", "10.11.2-MariaDB-log", "12.0.1-MariaDB"] {
            assert!(check_server(version).is_ok(), "{version}");
        }
        for version in ["5.7.44-log", "8.0.11-TiDB-v7.5.0", "10.6.18-MariaDB", "11.3.2-MariaDB", ""]
        {
            assert!(check_server(version).is_err(), "{version}");
        }
    }
}
