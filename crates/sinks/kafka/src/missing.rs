//! Decides when a topic has been missing for so long that `unroutable` applies to its events.
//!
//! Invariant: no single answer parks an event. A broker also reports a topic as missing while the
//! controller is creating it, and just after the broker's own start.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a topic must be missing, in at least two checks, before the `unroutable` setting
/// applies to its events.
const MIN_MISSING_TIME: Duration = Duration::from_secs(5);
/// A topic that was not checked for this long may have existed in between.
const MAX_CHECK_GAP: Duration = Duration::from_secs(60);
/// How many topics are remembered. At this limit, those that were not checked lately are forgotten,
/// or all topics if that frees nothing.
const MAX_TOPICS: usize = 10_000;

/// When each topic was first and last found missing.
#[derive(Debug, Default)]
pub(crate) struct MissingTopics(Mutex<HashMap<String, (Instant, Instant)>>);

impl MissingTopics {
    /// Records that a topic was missing at `now`. Returns whether it has been missing for
    /// `MIN_MISSING_TIME`, so that the `unroutable` setting applies.
    pub(crate) fn record_missing(&self, topic: &str, now: Instant) -> bool {
        let mut topics = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if topics.len() >= MAX_TOPICS && !topics.contains_key(topic) {
            topics.retain(|_, (_, last)| now.duration_since(*last) < MAX_CHECK_GAP);
            if topics.len() >= MAX_TOPICS {
                topics.clear();
            }
        }
        let (first, last) = topics.entry(topic.to_owned()).or_insert((now, now));
        if now.duration_since(*last) >= MAX_CHECK_GAP {
            *first = now;
        }
        *last = now;
        now.duration_since(*first) >= MIN_MISSING_TIME
    }

    /// Records that the topic exists.
    pub(crate) fn record_exists(&self, topic: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_is_believed_missing_after_a_while_of_looks_that_find_none() {
        let missing = MissingTopics::default();
        let begun = Instant::now();
        let after = |seconds| begun + Duration::from_secs(seconds);
        assert!(!missing.record_missing("a", after(0)));
        assert!(!missing.record_missing("a", after(4)));
        assert!(missing.record_missing("a", after(5)));
        assert!(!missing.record_missing("b", after(5)), "each by itself");
        missing.record_exists("a");
        assert!(!missing.record_missing("a", after(6)), "it was there");
        assert!(!missing.record_missing("b", after(100)), "nobody has looked in between");
    }

    #[test]
    fn memory_is_bounded() {
        let missing = MissingTopics::default();
        let begun = Instant::now();
        for number in 0..=MAX_TOPICS {
            assert!(!missing.record_missing(&number.to_string(), begun));
        }
        assert!(missing.0.lock().expect("not poisoned").len() <= MAX_TOPICS);
    }
}
