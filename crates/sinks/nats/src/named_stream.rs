//! Keeps events out of any stream other than the one that `stream` names.
//!
//! The header `Nats-Expected-Stream` does that, but it is stored with the message. A stream that
//! gets a copy by `republish`, and a mirror before NATS 2.11.5, then refuse the copy.
//!
//! Invariant: an event has that header unless the named stream is known to take its subject, and no
//! acknowledgement of another stream confirms an event.

use std::sync::{PoisonError, RwLock};

use postrider_core::{Error, Record, Result};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::connect::Connection;
use crate::error::RequestError;
use crate::guard::{ASK_AGAIN_AFTER, INSPECT_TIMEOUT, SETTINGS_TTL};
use crate::sink::Nats;

/// This many failed inspections in a row count as a missing permission to inspect the stream,
/// because for some logins the server stays silent instead of refusing.
const MAX_FAILURES: u32 = 3;
/// JetStream's code for a stream that does not exist.
pub(crate) const STREAM_NOT_FOUND: u64 = 10_059;

pub(crate) struct NamedStream {
    pub(crate) name: String,
    /// The stream's subjects, which may have wildcards.
    subjects: RwLock<Vec<String>>,
    inspection: Mutex<Inspection>,
}

#[derive(Default)]
struct Inspection {
    /// When the stream was last asked for its subjects.
    asked_at: Option<Instant>,
    has_answered: bool,
    failures: u32,
}

impl NamedStream {
    pub(crate) fn new(name: String) -> Self {
        Self { name, subjects: RwLock::default(), inspection: Mutex::default() }
    }

    fn has_subject(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        let subjects = self.subjects.read().unwrap_or_else(PoisonError::into_inner);
        subjects.iter().any(|pattern| is_wanted(pattern))
    }

    pub(crate) fn takes(&self, subject: &str) -> bool {
        self.has_subject(|pattern| is_match(pattern, subject))
    }

    fn takes_all(&self, sink: &Nats, records: &[Record]) -> bool {
        let prefix = sink.subject.literal_prefix();
        let covers = |pattern: &str| {
            pattern.ends_with(".>") && prefix.starts_with(&pattern[..pattern.len() - 1])
        };
        let is_taken =
            |record: &Record| sink.render_subject(&record.event).is_ok_and(|to| self.takes(&to));
        self.has_subject(covers) || records.iter().all(is_taken)
    }

    /// Fetches the stream's subjects, unless a recent answer shows that it takes all these events.
    ///
    /// # Errors
    /// Transient, if the stream does not answer now. The events then wait, instead of being sent
    /// with `Nats-Expected-Stream`.
    pub(crate) async fn learn(
        &self,
        connection: &Connection,
        sink: &Nats,
        records: &[Record],
    ) -> Result<()> {
        let mut inspection = self.inspection.lock().await;
        let is_within = |time| inspection.asked_at.is_some_and(|at| at.elapsed() < time);
        let is_known = self.takes_all(sink, records);
        let is_denied = inspection.failures >= MAX_FAILURES;
        if (is_known && is_within(SETTINGS_TTL)) || (is_denied && is_within(ASK_AGAIN_AFTER)) {
            return Ok(());
        }
        let answer = timeout(INSPECT_TIMEOUT, connection.describe_stream(&self.name)).await;
        inspection.asked_at = Some(Instant::now());
        let subjects = match answer.unwrap_or(Err(RequestError::TimedOut)) {
            Ok(info) => info.config.subjects,
            Err(RequestError::Refused(error)) if error.code == STREAM_NOT_FOUND => Vec::new(),
            Err(RequestError::Denied(_)) => {
                inspection.failures = MAX_FAILURES;
                return Ok(());
            }
            Err(_) if is_known => return Ok(()),
            Err(error) => {
                inspection.failures += u32::from(!inspection.has_answered && connection.is_up());
                let text = format!("ask the stream {} for its subjects", self.name);
                return Err(Error::transient(text).with_source(error));
            }
        };
        inspection.has_answered = true;
        inspection.failures = 0;
        self.remember(subjects);
        Ok(())
    }

    pub(crate) fn remember(&self, subjects: Vec<String>) {
        *self.subjects.write().unwrap_or_else(PoisonError::into_inner) = subjects;
    }
}

/// Returns whether a subject matches a pattern, in which `*` is one token and `>` all the rest.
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
