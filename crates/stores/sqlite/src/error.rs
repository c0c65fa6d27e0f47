//! Maps SQLite's result codes to error kinds and remedies. No other file of this crate does.
//!
//! Invariant: errors are matched by number, not by SQLite's text. The exception is a missing table,
//! which has no number of its own.

use postrider_core::Error;
use rusqlite::ffi;

use crate::codes;

/// The start of SQLite's message for a missing table of Postrider's. There is no result code for
/// it.
const NO_OWN_TABLE: &str = "no such table: main.postrider_";

/// Returns the error for an extended result code, with its kind, remedy and code.
fn classify(action: &str, code: i32, message: &str) -> Error {
    let transient = |problem: &str| Error::transient(format!("{action}: {problem}"));
    let permanent = |problem: &str| Error::permanent(format!("{action}: {problem}"));
    let damaged = |problem: &str| {
        Error::corrupt(format!("{action}: {problem}")).with_code(codes::SQLITE_DAMAGED)
    };
    match (code & 0xff, code) {
        (_, ffi::SQLITE_BUSY_SNAPSHOT) => {
            transient("another connection wrote after this transaction had read")
                .with_remedy("start the transaction with BEGIN IMMEDIATE")
        }
        (ffi::SQLITE_BUSY | ffi::SQLITE_LOCKED, _) => {
            transient("the database is locked by another connection")
                .with_remedy("shorten its transaction or raise busy_timeout")
                .with_code(codes::SQLITE_LOCKED)
        }
        (ffi::SQLITE_READONLY, _) => permanent("the database is read-only").with_remedy(
            "check the permissions of the file, its -wal file and its folder, and under \
             systemd the unit's ReadWritePaths",
        ),
        (ffi::SQLITE_CORRUPT, _) => damaged("the database file is damaged")
            .with_remedy("stop the relay, run PRAGMA integrity_check, and restore a backup"),
        (ffi::SQLITE_NOTADB, _) => {
            damaged("the file is not a SQLite database").with_remedy("check the configured path")
        }
        // `SQLITE_IOERR_SHMSIZE` says that the `-shm` file beside the database could not grow.
        (ffi::SQLITE_FULL, _) | (_, ffi::SQLITE_IOERR_SHMSIZE) => transient(
            "the disk is full or the database has reached its size limit, so nothing was saved",
        )
        .with_remedy("free some space"),
        (ffi::SQLITE_CANTOPEN, _) => permanent("the database file cannot be opened").with_remedy(
            "check that its folder exists and can be written, and under systemd the unit's \
             ReadWritePaths",
        ),
        (ffi::SQLITE_IOERR, _) => transient("reading or writing the disk failed")
            .with_remedy("check the disk, then try again"),
        (
            ffi::SQLITE_NOMEM | ffi::SQLITE_INTERRUPT | ffi::SQLITE_SCHEMA | ffi::SQLITE_PROTOCOL,
            _,
        ) => transient("SQLite had a temporary failure").with_remedy("try again"),
        (ffi::SQLITE_ERROR, _) if message.contains(NO_OWN_TABLE) => {
            permanent("Postrider's tables are missing")
                .with_remedy("run `postrider init` first")
                .with_code(codes::SOURCE_SCHEMA)
        }
        (ffi::SQLITE_CONSTRAINT, _) => {
            permanent("the value violates a constraint of Postrider's tables")
        }
        _ => permanent("SQLite refused the statement"),
    }
}

/// Converts SQLite's error into an [`Error`] of the right kind. `action` says what failed, such as
/// "insert the order".
pub fn sqlite_error(action: &str, error: rusqlite::Error) -> Error {
    let code = match &error {
        rusqlite::Error::SqliteFailure(cause, _)
        | rusqlite::Error::SqlInputError { error: cause, .. } => cause.extended_code,
        // The driver's other errors mean that a value could not be converted to the expected type.
        _ => {
            return Error::corrupt(format!("{action}: a stored value has an unexpected format"))
                .with_remedy("check whether another program writes to Postrider's tables")
                .with_source(error);
        }
    };
    classify(action, code, &error.to_string()).with_source(error)
}

/// Returns [`sqlite_error`] as a closure for `map_err`.
pub(crate) fn map_error(action: &'static str) -> impl FnOnce(rusqlite::Error) -> Error {
    move |error| sqlite_error(action, error)
}

/// Returns whether the error says that a value which must be unique exists already.
pub(crate) fn is_duplicate(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|cause| {
        matches!(
            cause.extended_code,
            ffi::SQLITE_CONSTRAINT_UNIQUE | ffi::SQLITE_CONSTRAINT_PRIMARYKEY
        )
    })
}

/// Returns whether an append found no partition, because `postrider_state` is empty.
pub(crate) fn is_unseeded(error: &rusqlite::Error) -> bool {
    error.sqlite_error().is_some_and(|cause| cause.extended_code == ffi::SQLITE_CONSTRAINT_NOTNULL)
}

#[cfg(test)]
mod tests {
    use postrider_core::ErrorKind;

    use super::*;

    /// No test can cause these codes on a healthy disk. `tests/it/errors.rs` causes the other codes
    /// with real files.
    #[test]
    fn rare_codes_have_their_reactions() {
        for (code, kind, says) in [
            (ffi::SQLITE_IOERR_READ, ErrorKind::Transient, "disk failed"),
            (ffi::SQLITE_IOERR_FSYNC, ErrorKind::Transient, "disk failed"),
            (ffi::SQLITE_IOERR_SHMSIZE, ErrorKind::Transient, "is full"),
            (ffi::SQLITE_NOMEM, ErrorKind::Transient, "try again"),
            (ffi::SQLITE_PROTOCOL, ErrorKind::Transient, "try again"),
            (ffi::SQLITE_LOCKED_SHAREDCACHE, ErrorKind::Transient, "locked"),
            (ffi::SQLITE_PERM, ErrorKind::Permanent, "refused"),
        ] {
            let cause = rusqlite::Error::SqliteFailure(ffi::Error::new(code), None);
            let error = sqlite_error("read", cause);
            assert_eq!(error.kind(), kind, "{code}");
            assert!(error.to_string().contains(says), "{error}");
        }
        let strange = sqlite_error("read", rusqlite::Error::QueryReturnedNoRows);
        assert_eq!(strange.kind(), ErrorKind::Corrupt);
    }
}
