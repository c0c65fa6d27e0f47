//! Maps server errors on a replication connection to error kinds and messages.
//!
//! Invariant: errors are matched by code, never by the server's text.

use postrider_core::Error;
use postrider_postgres_connect::codes;
use postrider_postgres_connect::error::{
    ServerError, classify, compose, diagnosed_error, is_refusal,
};

/// Converts a server's error on a replication connection. `action` says what failed, such as "read
/// the log".
pub(crate) fn replication_error(action: &str, error: ServerError) -> Error {
    let code = error.code.as_str();
    if is_refusal(code) {
        return compose(action, code, &error.message, None);
    }
    let composed = match explain_in_replication(code) {
        Some((problem, remedy)) => diagnosed_error(action, (classify(code).0, problem, remedy)),
        None => compose(action, code, &error.message, None),
    };
    let own = match code {
        "42501" => Some(codes::WAL_REPLICATION_RIGHT),
        "53300" => Some(codes::WAL_SENDERS),
        "53400" => Some(codes::SLOT_ROOM),
        _ => None,
    };
    composed.with_code(own).with_source(error)
}

/// Returns the problem and the remedy for a code that has another meaning in replication than in a
/// SQL statement.
fn explain_in_replication(code: &str) -> Option<(&'static str, &'static str)> {
    Some(match code {
        "42501" => ("the role lacks a privilege", "replication needs `ALTER ROLE … REPLICATION`"),
        "42704" => ("the replication slot or the publication does not exist", ""),
        "42710" => ("a replication slot of that name already exists", ""),
        "53300" => (
            "the server has no connection left for replication",
            "raise its max_wal_senders or max_connections (or the role's limit)",
        ),
        "53400" => (
            "all replication slots of the server are in use",
            "drop one that nobody needs, or raise max_replication_slots",
        ),
        "55000" => (
            "the server can't stream from this slot",
            "check that the slot still has its log, that wal_level is logical, and that it is a \
             logical slot of this database",
        ),
        "55006" => (
            "another session reads from the slot",
            "end that session, or wait until the server ends it",
        ),
        _ => return None,
    })
}
