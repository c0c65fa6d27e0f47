//! Keeps events out of any stream other than the one that `stream` names.
//!
//! The header `Nats-Expected-Stream` does that, but it is stored with the message. A stream that
//! gets a copy by `republish`, and a mirror before NATS 2.11.5, then refuse the copy.
//!
//! Invariant: an event has that header unless the named stream is known to take its subject, and no
//! acknowledgement of another stream confirms an event.

use std::sync::{PoisonError, RwLock};

use crate::subjects::has_overlap;

pub(crate) struct NamedStream {
    pub(crate) name: String,
    /// The stream's subjects, which may have wildcards.
    subjects: RwLock<Vec<String>>,
}

impl NamedStream {
    pub(crate) fn new(name: String) -> Self {
        Self { name, subjects: RwLock::default() }
    }

    pub(crate) fn takes(&self, subject: &str) -> bool {
        let subjects = self.subjects.read().unwrap_or_else(PoisonError::into_inner);
        subjects.iter().any(|pattern| has_overlap(pattern, subject))
    }

    pub(crate) fn remember(&self, subjects: &[String]) {
        if *self.subjects.read().unwrap_or_else(PoisonError::into_inner) != subjects {
            *self.subjects.write().unwrap_or_else(PoisonError::into_inner) = subjects.to_vec();
        }
    }
}
