//! Replaces the procedures of schema version 2, as far as the server and the account allow.
//!
//! Invariant: no call of the application fails, no grant is lost, and the procedures keep running
//! as the account that created them. What is left stays due, so any later `init` tries again.

use postrider_core::{Notice, Result};

use crate::codes;
use crate::config::MySqlConfig;
use crate::connections::Session;
use crate::migrate::{lacks_rights, run_script};
use crate::script::{CORRECTED, RECORD_3, RECORD_4, format_atomic_upgrade};
use crate::swap::swap_procedure;

/// Reads the account that created the procedures, and whether that is this session's account.
const CREATOR: &str = "SELECT definer, CAST(definer AS BINARY) = CURRENT_USER()
    FROM information_schema.routines
    WHERE routine_schema = DATABASE() AND routine_name = 'postrider_append_many'";

/// Has a row if the creator may call the procedures only through the grants that the server gave it
/// for each. It would lack those for a procedure that another account creates in its name.
const NEEDS_OWN_GRANTS: &str = "SELECT 1 FROM mysql.procs_priv AS p
    JOIN information_schema.routines AS r
        ON r.routine_schema = DATABASE() AND r.routine_name = 'postrider_append_many'
    WHERE p.db = DATABASE() AND p.routine_name = 'postrider_begin_call'
        AND CAST(CONCAT(p.user, '@', p.host) AS BINARY) = CAST(r.definer AS BINARY)";

/// Has a row if `postrider_begin_call` takes the lock that avoids a deadlock with a dump.
const IS_SAFE_BESIDE_DUMPS: &str = "SELECT 1 FROM information_schema.routines
    WHERE routine_schema = DATABASE() AND routine_name = 'postrider_begin_call'
        AND routine_definition LIKE '%postrider_ids%'";

/// Has a row if the procedure of the faster appends exists.
const HAS_NEW_APPEND: &str = "SELECT 1 FROM information_schema.routines
    WHERE routine_schema = DATABASE() AND routine_name = 'postrider_append_event'";

/// What is left on MySQL once the deadlock is cured.
const ONLY_SLOWER: &str = "the slower append procedures of version 2, which are safe beside a \
    dump; docs/stores/mysql.md says how to replace them";

/// Says what is left to do, as far as this account can see. A relay's sees only the version.
pub(crate) async fn find_advice(session: &mut Session<'_>) -> Result<Option<Notice>> {
    if !is_due(session).await? {
        return Ok(None);
    }
    let code = codes::MYSQL_OLD_PROCEDURES;
    let is_slower =
        has_row(session, IS_SAFE_BESIDE_DUMPS).await? && !has_row(session, HAS_NEW_APPEND).await?;
    Ok(Some(code.notice(if is_slower {
        format!("appends use {ONLY_SLOWER}")
    } else {
        format!("procedures of version 2 may still be in use; {}", code.remedy)
    })))
}

/// Returns whether procedures of version 2 may be in use.
pub(crate) async fn is_due(session: &mut Session<'_>) -> Result<bool> {
    has_row(session, "SELECT 1 FROM postrider_state WHERE version IN (2, 3)").await
}

async fn has_row(session: &mut Session<'_>, sql: &str) -> Result<bool> {
    Ok(!session.run(sql).await?.is_empty())
}

/// Does what is due. Returns a sentence that says what was done, and what is left.
pub(crate) async fn renew(
    session: &mut Session<'_>,
    config: &MySqlConfig,
    is_mariadb: bool,
) -> Result<Option<String>> {
    if !is_due(session).await? {
        return Ok(None);
    }
    let remedy = codes::MYSQL_OLD_PROCEDURES.remedy;
    let is_corrected = match replace(session, config, is_mariadb).await {
        Err(error) if lacks_rights(&error) => false,
        // The older procedures work, so a program that only opens the store must not fail here.
        Err(error) if error.is_retryable() => {
            return Ok(Some(format!("left procedures of version 2: {}", error.chain())));
        }
        result => result?,
    };
    Ok(Some(if !is_due(session).await? {
        "upgraded the procedures to version 4".to_owned()
    } else if is_corrected {
        format!("kept {ONLY_SLOWER}")
    } else {
        format!("left procedures of version 2, whose appends can deadlock with a dump; {remedy}")
    }))
}

/// Returns false if this account cannot replace the procedures.
async fn replace(
    session: &mut Session<'_>,
    config: &MySqlConfig,
    is_mariadb: bool,
) -> Result<bool> {
    session.run(RECORD_4).await?;
    if !is_due(session).await? {
        return Ok(true);
    }
    let is_version_2 = has_row(session, "SELECT 1 FROM postrider_state WHERE version = 2").await?;
    let is_safe = has_row(session, IS_SAFE_BESIDE_DUMPS).await?;
    if is_safe && !is_version_2 && !is_mariadb {
        return Ok(true);
    }
    let Some(definer) = find_definer(session).await? else { return Ok(false) };
    if is_mariadb {
        return run_script(session, &format_atomic_upgrade(&definer)).await.map(|()| true);
    }
    // MySQL cannot replace the other procedures, because they would lose their grants for a moment.
    for name in CORRECTED {
        swap_procedure(session, config, name, &definer).await?;
    }
    session.run(&[RECORD_3, RECORD_4].concat()).await.map(|_| true)
}

/// Returns the `DEFINER` clause that names the procedures' creator, if this account may use it.
async fn find_definer(session: &mut Session<'_>) -> Result<Option<String>> {
    let rows = session.run(CREATOR).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    if !row.read_flag(1)? && has_row(session, NEEDS_OWN_GRANTS).await? {
        return Ok(None);
    }
    let Some((user, host)) = row.read_text(0)?.rsplit_once('@') else { return Ok(None) };
    let quote = |name: &str| format!("`{}`", name.replace('`', "``"));
    let definer = format!("DEFINER = {}@{}", quote(user), quote(host));
    // A procedure that was dropped must not stay missing for want of a right, so try it first.
    let trial = format!(
        "DROP PROCEDURE IF EXISTS postrider_try_definer;
        CREATE {definer} PROCEDURE postrider_try_definer() DO 0;
        DROP PROCEDURE postrider_try_definer"
    );
    session.run(&trial).await?;
    Ok(Some(definer))
}
