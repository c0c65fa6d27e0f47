//! Keeps events out of other streams than the one that `stream` names.
//!
//! The header `Nats-Expected-Stream` does that, but it is stored. A stream that gets a copy by
//! `republish`, and a mirror before NATS 2.11.5, then refuse the copy.
//! Invariant: an event has that header unless the named stream is known to take its subject, and no
//! acknowledgement of another stream confirms an event.

use std::sync::{PoisonError, RwLock};

use postrider_core::Record;
use postrider_encoding::{Escape, Template};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::connect::Link;
use crate::error::RequestError;
use crate::guard::{ASK_AGAIN_AFTER, INSPECT_WITHIN};

pub(crate) struct NamedStream {
    pub(crate) name: String,
    /// The stream's subjects, which may have wildcards.
    subjects: RwLock<Vec<String>>,
    /// When the stream may be inspected again after silence or a denial.
    ask_from: Mutex<Option<Instant>>,
}

impl NamedStream {
    pub(crate) fn new(name: String) -> Self {
        Self { name, subjects: RwLock::default(), ask_from: Mutex::default() }
    }

    fn has_subject(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        let subjects = self.subjects.read().unwrap_or_else(PoisonError::into_inner);
        subjects.iter().any(|pattern| is_wanted(pattern))
    }

    pub(crate) fn takes(&self, subject: &str) -> bool {
        self.has_subject(|pattern| is_match(pattern, subject))
    }

    fn takes_all(&self, template: &Template, records: &[Record]) -> bool {
        let prefix = template.literal_prefix();
        let covers = |pattern: &str| {
            pattern.ends_with(".>") && prefix.starts_with(&pattern[..pattern.len() - 1])
        };
        let is_taken = |record: &Record| {
            template.render(&record.event, Escape::Subject).is_ok_and(|to| self.takes(&to))
        };
        self.has_subject(covers) || records.iter().all(is_taken)
    }

    /// Inspects the stream, unless it is known to take all these events.
    pub(crate) async fn learn(&self, link: &Link, template: &Template, records: &[Record]) {
        if self.takes_all(template, records) {
            return;
        }
        let mut ask_from = self.ask_from.lock().await;
        if ask_from.is_some_and(|at| Instant::now() < at) || self.takes_all(template, records) {
            return;
        }
        match timeout(INSPECT_WITHIN, link.describe_stream(&self.name)).await {
            Ok(Ok(info)) => self.remember(info.config.subjects),
            Ok(Err(RequestError::Denied(_) | RequestError::TimedOut)) | Err(_) => {
                *ask_from = Some(Instant::now() + ASK_AGAIN_AFTER);
            }
            Ok(Err(_)) => {}
        }
    }

    pub(crate) fn remember(&self, subjects: Vec<String>) {
        *self.subjects.write().unwrap_or_else(PoisonError::into_inner) = subjects;
    }
}

/// `*` stands for one token, and `>` for the rest.
fn is_match(pattern: &str, subject: &str) -> bool {
    let mut tokens = subject.split('.');
    for wanted in pattern.split('.') {
        match tokens.next() {
            Some(_) if wanted == ">" => return true,
            Some(token) if wanted == "*" || wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_match_as_on_the_server() {
        for pattern in ["a.b", "a.*", "*.*", "a.>", ">"] {
            assert!(is_match(pattern, "a.b"), "{pattern}");
        }
        for pattern in ["a", "*", "a.b.>", "a.b.*", "a.b*", "b.>", "a.bc"] {
            assert!(!is_match(pattern, "a.b"), "{pattern}");
        }
    }
}
