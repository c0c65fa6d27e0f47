//! Converts the driver's errors from appends, migration scripts and the application's statements.
//!
//! Invariant: errors are matched by code. No message contains the URL or a row that was refused.

use postrider_core::{Code, Error, ErrorKind, Level, Notice, Result};
use postrider_postgres_connect::error::{
    Diagnosis, classify, compose, diagnosed_error, driver_error_as, find_routine_code, is_refusal,
    own_error, split_routine_message,
};
use postrider_postgres_session::ReadCell;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;

pub(crate) use postrider_postgres_connect::error::failed;

const APPEND_ACTION: &str = "append events";

/// Reads a notice that a SQL function has returned as text. If the text contains a known phrase,
/// the notice gets that phrase's code, provided that `fits` accepts the code's level.
pub(crate) fn read_notice(row: &Row, fits: fn(Level) -> bool) -> Result<Notice> {
    let text: &str = row.cell(0)?;
    let (problem, remedy) = split_routine_message(text);
    Ok(Notice::new(find_routine_code(text, fits), problem).with_remedy(remedy))
}

/// Reads a notice from a row whose first two columns are the problem and the remedy.
pub(crate) fn read_finding(code: &'static Code, row: &Row) -> Result<Notice> {
    Ok(code.notice(row.cell::<&str>(0)?).with_remedy(row.cell::<&str>(1)?))
}

/// Like [`classify`], for the application's own statements. The remedy for a missing object or
/// privilege then points at the application's objects, not at Postrider's.
fn classify_of_application(code: &str) -> Diagnosis {
    use ErrorKind::{Permanent, Unsupported};
    match code {
        "42501" => (
            Permanent,
            "the role lacks a privilege on an object that the statement uses",
            "grant it",
        ),
        "3F000" | "42P01" | "42883" | "42703" => (
            Permanent,
            "the statement uses an object that does not exist",
            "check the name, the search_path, and that the application's own migrations have run",
        ),
        "42P06" | "42P07" | "42710" | "42723" | "42701" => {
            (Permanent, "an object of that name already exists", "")
        }
        "P0002" | "P0003" => (
            Permanent,
            "a query in a function returned no row or several rows, but exactly one was expected",
            "",
        ),
        _ if code.starts_with("0A") => {
            (Unsupported, "this server lacks a feature that the statement needs", "")
        }
        _ => classify(code),
    }
}

/// Converts the driver's error from one of the application's own statements into an [`Error`] of
/// the right kind. `action` says what failed, such as "insert the order".
pub fn postgres_error(action: &str, error: tokio_postgres::Error) -> Error {
    driver_error_as(classify_of_application, action, error)
}

/// Converts the error of a script that creates or upgrades the tables. For a missing object, it
/// replaces the usual remedy, because `init` is the command that has just failed.
pub(crate) fn script_error(error: tokio_postgres::Error) -> Error {
    let classify_of_script = |code: &str| match code {
        "3F000" | "42P01" | "42883" | "42703" => (
            ErrorKind::Permanent,
            "an object does not exist",
            "if an event trigger of yours uses it, qualify its name or give that function a \
             search_path, because Postrider's scripts run without one",
        ),
        _ => classify(code),
    };
    driver_error_as(classify_of_script, "create Postrider's tables", error)
}

/// Explains an append that failed because of a lock or the caller's values. The server's error
/// is not kept as the cause, because its details repeat the refused row with its payload.
fn append_refusal(
    code: &str,
    message: &str,
    constraint: Option<&str>,
    routine: Option<&str>,
) -> Option<Error> {
    let diagnosis = match code {
        // This may not be the caller's fault: every session gets it while the lock table is full.
        "53200" if routine == Some("LockAcquireExtended") => (
            ErrorKind::Transient,
            "the server's lock table is full, because open transactions hold too many locks",
            "try again, or raise max_locks_per_transaction",
        ),
        // Raised by `wait_for_key` or `lock_all`, whose messages name the cause.
        "55P03" if routine == Some("exec_stmt_raise") => {
            let (problem, remedy) = split_routine_message(message);
            let error = Error::transient(format!("{APPEND_ACTION}: {problem}"));
            return Some(error.with_remedy(remedy));
        }
        "54001" => (
            ErrorKind::Permanent,
            "the JSON payload is nested too deeply for the server",
            "use an outbox that stores payloads as bytes",
        ),
        _ => return is_refusal(code).then(|| compose(APPEND_ACTION, code, message, constraint)),
    };
    Some(diagnosed_error(APPEND_ACTION, diagnosis))
}

/// Converts the error of an append. Errors that are not special to appends go to [`own_error`].
pub(crate) fn append_error(error: tokio_postgres::Error) -> Error {
    if error.code() == Some(&SqlState::INVALID_SQL_STATEMENT_NAME) {
        // The next append prepares the statement again.
        let problem = format!("{APPEND_ACTION}: the session has lost its prepared statement");
        return Error::transient(problem).with_remedy("retry the transaction");
    }
    let refusal = error
        .as_db_error()
        .and_then(|e| append_refusal(e.code().code(), e.message(), e.constraint(), e.routine()));
    refusal.unwrap_or_else(|| own_error(APPEND_ACTION, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_phrase_that_gives_a_code_is_in_a_routine() {
        let sql = crate::schema_sql(&crate::PostgresConfig::new("host=localhost"));
        let sql = Vec::from_iter(sql.lines().map(str::trim)).join("\n").replace("'\n'", "");
        for (phrase, _) in postrider_postgres_connect::error::ROUTINE_PHRASES {
            assert!(sql.contains(phrase), "{phrase}");
        }
    }

    /// A remedy about Postrider's tables would mislead users who have misspelt a table of their
    /// own.
    #[test]
    fn errors_of_the_application_do_not_mention_postriders_tables() {
        use ErrorKind::{Permanent, Transient, Unsupported};
        for (code, kind, says) in [
            ("42501", Permanent, "grant it"),
            ("3F000", Permanent, "search_path"),
            ("42P01", Permanent, "search_path"),
            ("42883", Permanent, "search_path"),
            ("42703", Permanent, "search_path"),
            ("42P06", Permanent, "already exists"),
            ("42P07", Permanent, "already exists"),
            ("42710", Permanent, "already exists"),
            ("42723", Permanent, "already exists"),
            ("42701", Permanent, "already exists"),
            ("P0002", Permanent, "no row"),
            ("P0003", Permanent, "no row"),
            ("0A000", Unsupported, "the statement needs"),
            ("40001", Transient, "retry the whole transaction"),
            ("57P01", Transient, "ended the connection"),
        ] {
            let error = diagnosed_error("insert", classify_of_application(code));
            let text = error.to_string();
            assert_eq!(error.kind(), kind, "{code}");
            assert!(text.contains(says) && !text.contains("ostrider"), "{code}: {text}");
        }
    }
}
