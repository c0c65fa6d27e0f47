//! What a sink does with an event that has no destination at the broker.
//!
//! Invariant: an unroutable event is never reported as confirmed.

use std::borrow::Cow;

use crate::{Error, ErrorKind};

/// What a sink does with an event whose topic, stream or queue does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unroutable {
    /// Retries the event until the destination exists.
    #[default]
    Retry,
    /// Parks the event as a dead letter.
    Park,
}

impl Unroutable {
    /// Returns the error that makes a relay retry the event (`Throttled`) or park it (`Permanent`).
    pub fn to_error(self, context: impl Into<Cow<'static, str>>) -> Error {
        match self {
            Self::Retry => Error::new(ErrorKind::Throttled { retry_after: None }, context),
            Self::Park => Error::permanent(context),
        }
    }
}
