//! Gives a driver's error a kind and a code.
//!
//! It goes by the error's text, because that is all that every driver offers.

use postrider_core::Code;
use postrider_core::application_codes::{APPEND_LOCKED, APPLICATIONS, INBOX_LOCKED};

use crate::types::ErrorKind;
use crate::{BoxError, Error};

/// How the three databases say that our tables or routines are missing, or are not permitted.
const NOT_INSTALLED: [&str; 5] =
    ["does not exist", "no such table", "no column named", "permission denied", "command denied"];
/// What a single connection can lack, so that another may work.
const SESSION_STATE: [&str; 3] = ["prepared statement", "savepoint", "SAVEPOINT"];
/// How they say that a transaction is read-only, or has failed before.
pub(crate) const TAKES_NO_WRITE: [&str; 4] = [
    "read-only transaction",
    "READ ONLY transaction",
    "readonly database",
    "current transaction is aborted",
];

pub(crate) fn refuse(code: &'static Code, problem: impl Into<String>) -> Error {
    Error::permanent(problem.into()).with_code(code)
}

/// The driver's commit would only release a savepoint, and unsaved work would be acknowledged.
#[cfg(any(feature = "diesel", feature = "sqlx", feature = "sqlx-0-8"))]
pub(crate) fn nesting_error() -> Error {
    Error::permanent("another transaction is open on the inbox's connection")
        .with_remedy("end it, or call first_time inside it")
        .with_code(postrider_core::application_codes::INBOX_TRANSACTION)
}

/// Returns an error and all its causes.
fn list_layers(error: &BoxError) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(&**error as &dyn std::error::Error), |at| (*at).source())
}

/// Returns the texts of an error and of all its causes.
pub(crate) fn describe(error: &BoxError) -> String {
    Vec::from_iter(list_layers(error).map(ToString::to_string)).join(": ")
}

/// Returns the kind of our own error among the causes. A handler's other errors may pass.
pub(crate) fn find_kind(error: &BoxError) -> ErrorKind {
    let own = list_layers(error).find_map(|layer| layer.downcast_ref());
    own.map_or(ErrorKind::Transient, Error::kind)
}

/// Keeps the driver's error as the source, so that a caller's retry loop can inspect it.
pub(crate) fn classify(action: &str, cause: BoxError) -> Error {
    classify_with(action, cause, &[])
}

/// Like [`classify`], but an error with one of these phrases is the fault of the transaction.
pub(crate) fn classify_with(action: &str, cause: BoxError, faults: &[&str]) -> Error {
    let cause = match cause.downcast::<Error>() {
        Ok(own) => return *own,
        Err(cause) => cause,
    };
    let text = describe(&cause);
    let has_any = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(phrase));
    // A server's details may quote the event, but they follow the message with its code.
    let place = |code: &&'static Code| Some((text.find(&format!("[{}]", code.id))?, *code));
    let error = match APPLICATIONS.iter().filter_map(place).min_by_key(|(at, _)| *at) {
        Some((_, code)) => {
            let is_locked = [APPEND_LOCKED, INBOX_LOCKED].contains(&code);
            let kind = if is_locked { ErrorKind::Transient } else { ErrorKind::Permanent };
            Error::new(kind, format!("cannot {action}: {}", code.why)).with_code(code)
        }
        None if has_any(&NOT_INSTALLED) && !has_any(&SESSION_STATE) => {
            Error::permanent(format!("cannot {action}"))
                .with_remedy("apply Postrider's migration, and check the account's rights")
        }
        None if has_any(faults) => Error::permanent(format!("cannot {action}"))
            .with_remedy("use a transaction that may write, and in which no statement has failed"),
        None => Error::transient(format!("cannot {action}")),
    };
    error.with_source(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_decides_the_kind_and_the_first_code_counts() {
        for (text, is_retryable, code) in [
            ("appended before [append.duplicate] key [append.locked]", false, "append.duplicate"),
            ("timed out [append.locked]", true, "append.locked"),
            ("no such table: postrider_inbox", false, ""),
            ("prepared statement s1 does not exist", true, ""),
            ("deadlock detected", true, ""),
        ] {
            let error = classify("append", text.into());
            assert_eq!((error.is_retryable(), error.code_id().unwrap_or("")), (is_retryable, code));
            assert!(error.chain().ends_with(text));
        }
    }
}
