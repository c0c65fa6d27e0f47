//! Error types that say whether the request or the source is at fault. Exit codes and HTTP statuses
//! depend on them.

use postrider_core::{Code, Error, ErrorKind, Notice};

/// An invalid request. Nothing was started.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Usage(pub String);

/// Marks an error as "the source is not ready"; the text says what was tried.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NotReady(pub String);

/// Names the call to the source that failed. Marks the error as "not ready" if the cause is the
/// source, and not the request.
pub trait SourceContext<T> {
    /// Adds `what` as the error's context. `what` is a verb and an object, such as "read leases".
    ///
    /// # Errors
    /// The error in `self`, with the context added.
    fn source_context(self, what: impl Into<String>) -> anyhow::Result<T>;
}

impl<T> SourceContext<T> for postrider_core::Result<T> {
    fn source_context(self, what: impl Into<String>) -> anyhow::Result<T> {
        self.map_err(|error| {
            if is_not_ready(&error) {
                return anyhow::Error::from(error).context(NotReady(what.into()));
            }
            anyhow::Error::from(error).context(what.into())
        })
    }
}

fn is_not_ready(error: &Error) -> bool {
    match error.kind() {
        // A transient error without a cause is not an outage but the store's own refusal, for
        // example because a consumer is still running.
        ErrorKind::Transient => std::error::Error::source(error).is_some(),
        ErrorKind::Throttled { .. } | ErrorKind::Corrupt => true,
        ErrorKind::Permanent | ErrorKind::Fenced | ErrorKind::Unsupported => false,
    }
}

/// Returns the error and its causes as one line, with its code and the first remedy among them.
pub fn to_notice(error: &anyhow::Error) -> Notice {
    let mut remedy = None;
    let texts = error.chain().map(|layer| match layer.downcast_ref::<Error>() {
        Some(own) if remedy.is_none() => {
            remedy = own.remedy();
            own.problem().to_owned()
        }
        _ => layer.to_string(),
    });
    let problem = Vec::from_iter(texts).join(": ");
    Notice::new(find_code(error), problem).with_remedy(remedy.unwrap_or_default())
}

/// Returns the code of the error's cause, if it has one.
pub fn find_code(error: &anyhow::Error) -> Option<&'static Code> {
    error.chain().find_map(|cause| cause.downcast_ref::<Error>()?.code())
}

/// Logs a notice with its code.
pub(crate) fn log_notice(notice: &Notice) {
    tracing::warn!(event = "check_failed", code = notice.code_id(), "{notice}");
}
