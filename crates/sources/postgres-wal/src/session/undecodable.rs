//! Gets past a part of the log that can never be decoded.
//!
//! Invariant: the slot is kept if the application may delete rows, because only the log then has
//! them.

use postrider_core::{Error, ErrorKind, Result};
use postrider_postgres_connect::error::code_of;
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::format_drop_sql;

use crate::Recover;
use crate::shared::Wal;

/// The stream counts as stuck after this many failures without progress. One failure can be chance.
const MAX_FAILURES: u32 = 3;

/// Returns whether the content of the log can have caused this error of a stream.
pub(super) fn is_decoding_error(error: &Error) -> bool {
    match code_of(error) {
        // A value is too large to send, or a file of the log is missing.
        Some(code) => matches!(code, "XX000" | "58P01") || code.starts_with("54"),
        // The server refused a value. This crate gets such an error without the server's details,
        // and so without a SQLSTATE.
        None => error.kind() == ErrorKind::Permanent,
    }
}

/// Counts the sessions that failed without getting further in the log than an earlier session.
#[derive(Default)]
pub(super) struct FailureCounter {
    furthest: (Lsn, u32),
    count: u32,
}

impl FailureCounter {
    /// Records a failure after `end`, and returns whether the stream is stuck.
    pub(super) fn record(&mut self, end: (Lsn, u32)) -> bool {
        if end > self.furthest {
            *self = Self { furthest: end, count: 0 };
        }
        self.count = self.count.saturating_add(1);
        self.count >= MAX_FAILURES
    }
}

/// What to do about a stream that keeps failing at one position of the log.
pub(super) enum Remedy {
    /// Replace the slot, so that every consumer catches up from the table.
    ReplaceSlot,
    /// The adopted table's mapping is the cause, so the log can be read once the mapping is
    /// corrected.
    AwaitMapping,
    /// The operator must decide whether to drop the slot. The text says why it is kept.
    Ask(&'static str),
}

/// Chooses what to do about a stream that keeps failing at one position. `mapping` is the version
/// of the adopted table's mapping that the stream used.
pub(super) async fn choose_remedy(wal: &Wal, mapping: Option<&str>) -> Result<Remedy> {
    if wal.options.messages.is_some() {
        return Ok(Remedy::Ask("its logical decoding messages are not stored in a table"));
    }
    if let Some(adopted) = wal.load_adopted().await? {
        let publication = &wal.options.publication;
        let fits = adopted.check(&wal.store, publication).await;
        if fits.is_err() || mapping != Some(adopted.version.as_str()) {
            return Ok(Remedy::AwaitMapping);
        }
        if !adopted.keeps_rows() {
            return Ok(Remedy::Ask("the application may have deleted rows that only the log has"));
        }
    }
    Ok(match wal.options.recover {
        Recover::Auto => Remedy::ReplaceSlot,
        Recover::Halt => Remedy::Ask("recover = \"halt\" is set"),
    })
}

impl Remedy {
    /// Returns the error for the readers.
    pub(super) fn explain(&self, slot: &str, cause: Error) -> Error {
        let problem = format!("replication slot {slot} keeps failing at one position");
        let error = match self {
            Self::AwaitMapping => return cause.to_notice().to_error(ErrorKind::Transient),
            Self::ReplaceSlot => Error::transient(format!(
                "{problem}; replacing the slot and reading the rows from the table"
            )),
            Self::Ask(reason) => {
                Error::transient(format!("{problem}; the slot is kept because {reason}"))
                    .with_remedy(format!(
                        "to discard the slot's unread events, stop the relay and run {}",
                        format_drop_sql(slot)
                    ))
            }
        };
        error.with_source(cause)
    }
}

#[cfg(test)]
mod tests {
    use postrider_postgres_connect::error::{ServerError, compose};

    use super::*;

    #[test]
    fn a_stream_that_gets_further_is_not_stuck() {
        let mut failures = FailureCounter::default();
        let stuck = [8, 8, 16, 24, 16, 24].map(|lsn| failures.record((Lsn(lsn), 0)));
        assert_eq!(stuck, [false, false, false, false, false, true]);
    }

    #[test]
    fn outages_and_missing_rights_are_no_decoding_errors() {
        let counts = |code: &str| {
            let message = "no".to_owned();
            let server = ServerError { code: code.to_owned(), message, detail: None, hint: None };
            is_decoding_error(&compose("read the log", code, "no", None).with_source(server))
        };
        assert_eq!(["XX000", "54000", "58P01"].map(counts), [true; 3]);
        assert_eq!(["57P01", "53100", "53200", "42501", "08006"].map(counts), [false; 5]);
        assert!(!is_decoding_error(&Error::transient("the connection failed")));
    }
}
