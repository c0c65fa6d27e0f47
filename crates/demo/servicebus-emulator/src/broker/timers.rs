//! A queue's timers: for scheduled messages, expiry and locks.
//!
//! Invariant: a timer may be out of date when it fires, so its handler checks the current state.

use std::collections::BTreeSet;

use uuid::Uuid;

/// What happens when a timer fires.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TimerEvent {
    /// The scheduled message with this sequence number becomes available.
    Scheduled(i64),
    /// The time to live of the message with this sequence number ends.
    Expiry(i64),
    /// A message's lock ends.
    Lock(Uuid),
    /// A session's lock ends.
    Session(String),
}

/// A queue's timers, ordered by their time in milliseconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct Timers(BTreeSet<(i64, TimerEvent)>);

impl Timers {
    pub(crate) fn add(&mut self, at_ms: i64, timer: TimerEvent) {
        self.0.insert((at_ms, timer));
    }

    pub(crate) fn remove(&mut self, at_ms: i64, timer: TimerEvent) {
        self.0.remove(&(at_ms, timer));
    }

    /// Removes and returns the earliest timer, if it is due.
    pub(crate) fn pop_due(&mut self, now_ms: i64) -> Option<TimerEvent> {
        if self.next_ms()? > now_ms {
            return None;
        }
        self.0.pop_first().map(|(_, timer)| timer)
    }

    pub(crate) fn next_ms(&self) -> Option<i64> {
        self.0.first().map(|(at, _)| *at)
    }
}
