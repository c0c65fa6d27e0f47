//! Decides which installation or upgrade script a database needs, and runs it.
//!
//! Invariant: an account that cannot restore the procedures' grants never replaces procedures that
//! work. Relays deliver beside the procedures of every version, so replacing those can wait for an
//! administrator.

use std::time::Duration;

use postrider_core::store::check_compatible;
use postrider_core::{Error, Result, SchemaOnOpen};

use crate::codes;
use crate::config::MySqlConfig;
use crate::connections::Session;
use crate::error::{LOCK_TIMEOUT, NO_TABLE, has_number};
use crate::script::{
    Delimiter, RECORD_4, Replacement, format_install, format_records_upgrade, format_upgrade,
};
use crate::state::missing_state_error;

/// The version of the tables that this program creates.
pub(crate) const SCHEMA_VERSION: i64 = 5;
/// The first version that has the current procedures for applications.
pub(crate) const PROCEDURES_VERSION: i64 = 4;

/// How often a script is tried while an open transaction blocks it. Appends continue during the
/// pause between attempts.
const ATTEMPTS: u32 = 10;
const PAUSE: Duration = Duration::from_secs(2);

/// Reads the version that `postrider_check` reports, the recorded version, and whether a procedure
/// of version 2 is in use. The recorded version can be 4 even then, if the account that recorded it
/// could not read the definitions. Only their creator and administrators can.
const CHECK: &str = "SET @postrider_version = 1; CALL postrider_check();
    SELECT @postrider_version, IFNULL((SELECT MAX(version) FROM postrider_state), 0),
        EXISTS (SELECT 1 FROM information_schema.routines WHERE routine_schema = DATABASE()
            AND routine_name IN ('postrider_append_json', 'postrider_check')
            AND routine_definition NOT LIKE '%postrider_append_event%')";

/// The state of the installed procedures, as a call of `postrider_check` shows it.
pub(crate) enum Procedures {
    Current,
    /// The procedures work, but belong to this earlier version. Version 3 may hold the procedures
    /// of version 2, or the current ones.
    Outdated(i64),
    Failing(Error),
}

/// Checks or installs the tables. Returns their identity, and a sentence for each repair.
pub(crate) async fn open(
    session: &mut Session<'_>,
    config: &MySqlConfig,
) -> Result<(String, Vec<String>)> {
    // A proxy puts its own version into the handshake, so a query asks for the server's version.
    let server = session.query_one("SELECT VERSION()", Vec::new()).await?.read_text(0)?.to_owned();
    check_server(&server)?;
    let mut repairs = Vec::new();
    if config.on_open == SchemaOnOpen::Migrate && !is_complete(session).await? {
        // The connection is closed afterwards. That frees the lock below, and discards any session
        // settings that a failed script has left.
        session.retire();
        session.timeout *= 20;
        // The lock makes concurrent installations take turns. Its error is ignored, because a
        // cluster may refuse `GET_LOCK`, and the scripts also work without it.
        let _ = session.run("DO GET_LOCK(SHA2(CONCAT('postrider ', DATABASE()), 224), 60)").await;
        repairs = repair(session, config, server.contains("MariaDB")).await?;
        repairs.extend(add_records(session).await?);
    }
    Ok((find_identity(session).await?.ok_or_else(missing_state_error)?, repairs))
}

async fn is_complete(session: &mut Session<'_>) -> Result<bool> {
    Ok(find_identity(session).await?.is_some()
        && matches!(check_procedures(session).await?, Procedures::Current)
        && has_key_locks(session).await?
        && is_version_current(session).await?)
}

async fn is_version_current(session: &mut Session<'_>) -> Result<bool> {
    let sql = "SELECT IFNULL(MAX(version), 0) FROM postrider_state";
    Ok(session.query_one(sql, Vec::new()).await?.read_signed(0)? >= SCHEMA_VERSION)
}

/// Adds the table of named records if the version is older, and says what was done.
async fn add_records(session: &mut Session<'_>) -> Result<Option<String>> {
    if is_version_current(session).await? {
        return Ok(None);
    }
    let script = format_records_upgrade(Delimiter::FOR_DRIVER);
    Ok(Some(match run_script(session, &script).await {
        Ok(()) => "added postrider_records".to_owned(),
        // An application that only appends does not need the table.
        Err(error) if lacks_rights(&error) => "relays need postrider_records with its grants; run \
            postrider init as an administrator"
            .to_owned(),
        Err(error) => return Err(error),
    }))
}

async fn repair(
    session: &mut Session<'_>,
    config: &MySqlConfig,
    is_mariadb: bool,
) -> Result<Vec<String>> {
    let mut repairs = Vec::new();
    let is_new = find_identity(session).await?.is_none();
    let failure = match check_procedures(session).await? {
        Procedures::Failing(error) if !is_new => Some(error),
        _ => None,
    };
    if !is_new && !has_key_locks(session).await? {
        repairs.push("filled postrider_key_locks again".to_owned());
    }
    if is_new || failure.is_some() || !repairs.is_empty() {
        match run_script(session, &format_install(config, Delimiter::FOR_DRIVER)).await {
            // An account without rights to the procedures can still run a relay or store documents,
            // so opening succeeds.
            Err(error) if lacks_rights(&error) && failure.as_ref().is_some_and(lacks_rights) => {
                return Ok(vec![format!("repaired nothing; {}", codes::MYSQL_PROCEDURES.remedy)]);
            }
            result => result?,
        }
    }
    let created = "created the procedures again; call postrider_grant again".to_owned();
    let found = check_procedures(session).await?;
    if matches!(found, Procedures::Current | Procedures::Outdated(3)) {
        repairs.extend(failure.map(|_| created));
        if matches!(found, Procedures::Outdated(_)) {
            repairs.push(upgrade_version_3(session).await?);
        }
        return Ok(repairs);
    }
    let replacement = Replacement { keeps_grants: true, is_atomic: is_mariadb };
    let script = format_upgrade(replacement, Delimiter::FOR_DRIVER);
    repairs.push(match (run_script(session, &script).await, found) {
        (Ok(()), _) if failure.is_some() => created,
        (Ok(()), _) => "replaced the procedures, which now run as this account".to_owned(),
        (Err(error), Procedures::Outdated(version)) if lacks_rights(&error) => {
            describe_left(version)
        }
        (Err(error), _) if lacks_rights(&error) => {
            let replacement = Replacement { keeps_grants: false, ..replacement };
            run_script(session, &format_upgrade(replacement, Delimiter::FOR_DRIVER)).await?;
            created
        }
        (Err(error), _) => return Err(error),
    });
    match check_procedures(session).await? {
        Procedures::Failing(error) => Err(error),
        _ => Ok(repairs),
    }
}

/// Records version 4 if the procedures are current, and says what was done.
///
/// It replaces no procedure. Writers may be running on version 3 during a rolling upgrade, and
/// their calls would fail or wait. The operator stops them, and runs the printed script.
async fn upgrade_version_3(session: &mut Session<'_>) -> Result<String> {
    match session.run(RECORD_4).await {
        // The procedures work, so a program that only opens the store must not fail here.
        Err(error) if lacks_rights(&error) || error.is_retryable() => return Ok(describe_left(3)),
        result => result?,
    };
    Ok(match check_procedures(session).await? {
        Procedures::Current => "recorded version 4".to_owned(),
        _ => describe_left(3),
    })
}

fn describe_left(version: i64) -> String {
    format!("left the procedures of version {version}; {}", codes::MYSQL_OUTDATED.remedy)
}

fn lacks_rights(error: &Error) -> bool {
    error.code() == Some(codes::MYSQL_RIGHTS)
}

async fn run_script(session: &mut Session<'_>, script: &str) -> Result<()> {
    for _ in 0..ATTEMPTS {
        match session.run(script).await {
            Err(error) if has_number(&error, LOCK_TIMEOUT) => tokio::time::sleep(PAUSE).await,
            result => return result.map(drop),
        }
    }
    let problem = "an open transaction uses the outbox, and appends would have to wait for it";
    Err(Error::transient(problem).with_remedy("let it end, then run postrider init again"))
}

fn check_server(version: &str) -> Result<()> {
    let numbers = version.split(['.', '-']).take(3).map(|part| part.parse().unwrap_or(0));
    let oldest: [u32; 3] = if version.contains("MariaDB") { [10, 11, 0] } else { [8, 0, 29] };
    let numbers: Vec<u32> = numbers.collect();
    // From MariaDB 10.11.8 on, the procedures set `innodb_snapshot_isolation`. Most versions from
    // 11.0 to 11.4.1 lack that variable.
    let is_early_11 =
        version.contains("MariaDB") && (vec![11, 0, 0]..vec![11, 4, 2]).contains(&numbers);
    if is_early_11 || numbers.into_iter().lt(oldest) {
        let error = Error::permanent(format!("the server has version {version:?}"));
        return Err(error.with_remedy(codes::MYSQL_VERSION.remedy).with_code(codes::MYSQL_VERSION));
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

/// Checks the installed procedures. Returns an error only if it is retryable; any other error
/// becomes `Procedures::Failing`.
pub(crate) async fn check_procedures(session: &mut Session<'_>) -> Result<Procedures> {
    let row = match session.query_one(CHECK, Vec::new()).await {
        Err(error) if !error.is_retryable() => return Ok(Procedures::Failing(error)),
        row => row?,
    };
    let recorded = row.read_signed(1)?;
    Ok(if row.read_signed(0)? < 2 {
        Procedures::Outdated(1)
    } else if recorded < PROCEDURES_VERSION || row.read_flag(2)? {
        Procedures::Outdated(recorded.min(3))
    } else {
        Procedures::Current
    })
}

/// Returns whether `postrider_key_locks` has all its rows. One statement fills the table, so
/// checking its last rows is enough.
pub(crate) async fn has_key_locks(session: &mut Session<'_>) -> Result<bool> {
    let sql = "SELECT COUNT(*) = 256 FROM postrider_key_locks WHERE slot >= 65280";
    session.query_one(sql, Vec::new()).await?.read_flag(0)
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
