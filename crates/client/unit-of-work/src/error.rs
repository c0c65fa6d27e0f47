//! Why a commit saved nothing.
//!
//! Invariant: after any error, the unit of work still holds everything that it held.

use std::time::Duration;

use postrider_core::{DocumentError, ETag, Error, ErrorKind};

/// Any error of the application.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a commit saved nothing.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// A document to update or delete does not exist.
    #[error("document {id} does not exist")]
    NotFound {
        /// The document's id.
        id: String,
    },
    /// A document to create exists already, or an event's id was saved before.
    #[error("document or event {id} exists already")]
    Conflict {
        /// The id of the document or event.
        id: String,
    },
    /// Somebody else changed the document: read it again and repeat the change.
    #[error("document {id} was changed by somebody else; read it again")]
    PreconditionFailed {
        /// The document's id.
        id: String,
        /// The document's current version, if the store reports it.
        current_etag: Option<ETag>,
    },
    /// The commit exceeds a limit; the text names it.
    #[error("{0}")]
    TooLarge(String),
    /// The store is throttling: commit the same unit of work again later.
    #[error("the store is busy; try again {}", describe_wait(*.retry_after))]
    Throttled {
        /// The wait that the store asked for, if any.
        retry_after: Option<Duration>,
    },
    /// The unit of work is invalid; the error says what to change.
    #[error("the unit of work is not valid and can't be saved")]
    Invalid(#[source] Error),
    /// An event handler returned this error.
    #[error("an event handler refused the commit")]
    Handler(#[source] BoxError),
    /// Any other error of the store; see its kind. After a `Transient` error the outcome may be
    /// unknown. Committing the same unit of work again is safe, because it repeats the same ids.
    #[error("the document store failed")]
    Store(#[source] Error),
}

fn describe_wait(wait: Option<Duration>) -> String {
    wait.map_or("later".to_owned(), |wait| format!("in {} ms", wait.as_millis()))
}

impl From<DocumentError> for CommitError {
    fn from(error: DocumentError) -> Self {
        match error {
            DocumentError::NotFound { id } => Self::NotFound { id },
            DocumentError::Conflict { id } => Self::Conflict { id },
            DocumentError::PreconditionFailed { id, current_etag } => {
                Self::PreconditionFailed { id, current_etag }
            }
            DocumentError::TooLarge(what) => Self::TooLarge(what),
            DocumentError::Store(error) => match error.kind() {
                ErrorKind::Throttled { retry_after } => Self::Throttled { retry_after },
                ErrorKind::Transient
                | ErrorKind::Permanent
                | ErrorKind::Fenced
                | ErrorKind::Unsupported
                | ErrorKind::Corrupt => Self::Store(error),
            },
        }
    }
}
