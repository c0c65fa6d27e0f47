//! Decides which events may share a channel. This affects only speed and the number of duplicates.
//!
//! The broker closes a channel when it refuses an event, and the confirmations of the other events
//! on that channel are lost. So an event shares a channel only if the broker has accepted one at
//! least as large for the same exchange, and has refused none for a while.

use std::collections::HashMap;
use std::time::Duration;

use tokio::time::Instant;

/// For this long after a refused or returned event, each event has a channel of its own.
const PAUSE: Duration = Duration::from_secs(60);
/// The largest body that shares a channel, in bytes. A larger one gains little from sharing.
const MAX_BODY_BYTES: usize = 16 << 10;
/// How many exchanges are remembered. Events for any further exchange share no channel.
const MAX_EXCHANGES: usize = 1_024;

/// What the broker has accepted and refused so far.
#[derive(Default)]
pub(crate) struct Batching {
    /// The largest confirmed body for each exchange, in bytes.
    accepted: HashMap<String, usize>,
    refused_at: Option<Instant>,
}

impl Batching {
    /// Returns whether a body of this size for this exchange may share a channel.
    pub(crate) fn can_batch(&self, exchange: &str, bytes: usize) -> bool {
        self.accepted.get(exchange).is_some_and(|largest| bytes <= MAX_BODY_BYTES.min(*largest))
    }

    /// Returns whether the broker has neither confirmed nor refused any event yet.
    pub(crate) fn is_new(&self) -> bool {
        self.accepted.is_empty() && self.refused_at.is_none()
    }

    pub(crate) fn record_confirmation(&mut self, exchange: &str, bytes: usize, now: Instant) {
        if self.refused_at.is_some_and(|at| now < at + PAUSE) {
            return;
        }
        if let Some(largest) = self.accepted.get_mut(exchange) {
            *largest = bytes.max(*largest);
        } else if self.accepted.len() < MAX_EXCHANGES {
            self.accepted.insert(exchange.to_owned(), bytes);
        }
    }

    pub(crate) fn record_refusal(&mut self, now: Instant) {
        self.accepted.clear();
        self.refused_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_accepted_since_the_pause_shares_a_channel() {
        let mut batching = Batching::default();
        let now = Instant::now();
        batching.record_confirmation("a", 10, now);
        batching.record_confirmation("a", 5, now);
        assert!(
            batching.can_batch("a", 10)
                && !batching.can_batch("a", 11)
                && !batching.can_batch("b", 1)
        );
        batching.record_refusal(now);
        batching.record_confirmation("a", 10, now + PAUSE / 2);
        assert!(!batching.can_batch("a", 1));
        batching.record_confirmation("a", 10, now + PAUSE);
        assert!(batching.can_batch("a", 10));
    }
}
