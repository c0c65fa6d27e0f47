//! The exit codes, and which error leads to which code.
//!
//! Invariant: the codes are those that `--help` lists.

use postrider_core::{Error, ErrorKind, codes};
use postrider_host::error::{NotReady, Usage};
use postrider_settings::Problems;

/// The command failed, completely or in part.
pub(crate) const FAILURE: u8 = 1;
/// The command line or the configuration is wrong.
pub(crate) const USAGE: u8 = 2;
/// The source is not ready.
pub(crate) const NOT_READY: u8 = 3;
/// `run` can't start, and a restart will not help.
const OPERATOR_REQUIRED: u8 = 4;
/// `run --once` has left events pending.
pub(crate) const EVENTS_LEFT: u8 = 5;
/// `run --once` has left only dead letters.
pub(crate) const DEAD_LETTERS_LEFT: u8 = 6;
/// `run --once` has delivered the events, but has left a duty undone, such as retention.
pub(crate) const DUTY_LEFT: u8 = 7;
/// `config plan` has found something that a person should decide about.
pub(crate) const PLAN_NEEDS_REVIEW: u8 = 8;
/// A second signal stopped the process before it had drained.
pub(crate) const INTERRUPTED: u8 = 130;

/// Marks an error as one that no restart corrects.
#[derive(Debug, thiserror::Error)]
#[error("the relay can't start, and a restart will not help")]
struct OperatorRequired;

/// Marks an error of `run` as [`OperatorRequired`] if the source has a newer schema, or if the
/// error's kind is `Unsupported`.
///
/// A newer schema is the only `Corrupt` error that is marked. Any other may come from one garbled
/// answer of the database, and a restart may cure it.
pub(crate) fn flag_if_operator_required(error: anyhow::Error) -> anyhow::Error {
    let needs_operator = error.downcast_ref::<Error>().is_some_and(|cause| {
        cause.code() == Some(codes::SOURCE_NEWER_SCHEMA) || cause.kind() == ErrorKind::Unsupported
    });
    if needs_operator { error.context(OperatorRequired) } else { error }
}

/// Returns the exit code of an error.
pub(crate) fn to_exit_number(error: &anyhow::Error) -> u8 {
    if error.downcast_ref::<Problems>().is_some() || error.downcast_ref::<Usage>().is_some() {
        USAGE
    } else if error.downcast_ref::<OperatorRequired>().is_some() {
        OPERATOR_REQUIRED
    } else if error.downcast_ref::<NotReady>().is_some() {
        NOT_READY
    } else {
        FAILURE
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use postrider_host::error::SourceContext;

    use super::*;

    #[test]
    fn each_kind_of_error_has_its_code_also_below_a_context() {
        assert_eq!(to_exit_number(&anyhow!("x")), FAILURE);
        assert_eq!(to_exit_number(&anyhow!(Usage("x".to_owned())).context("parse")), USAGE);
        assert_eq!(to_exit_number(&anyhow!("x").context(NotReady("open".to_owned()))), NOT_READY);
    }

    #[test]
    fn a_source_in_trouble_is_not_ready_and_a_refused_question_failed() {
        let number =
            |error: Error| to_exit_number(&Err::<(), _>(error).source_context("x").unwrap_err());
        let locked = || Error::transient("locked").with_source(std::io::Error::other("code 5"));
        assert_eq!(number(locked()), NOT_READY);
        assert_eq!(number(Error::transient("in use")), FAILURE);
        assert_eq!(number(Error::corrupt("damaged")), NOT_READY);
        assert_eq!(number(Error::permanent("beyond the head")), FAILURE);
    }
}
