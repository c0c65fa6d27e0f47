//! The options and the result type that the inboxes of all stores share.
//!
//! Invariant: an inbox remembers an id for as long as the broker can deliver it again.

use std::time::Duration;

use crate::{Error, Result};

/// How long an inbox remembers event ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InboxOptions {
    /// The minimum time for which an id is kept after its event was handled.
    pub dedup_window: Duration,
    /// How long the broker can deliver a message again: its retention or time to live.
    pub broker_horizon: Duration,
}

impl Default for InboxOptions {
    /// Sets both times to 14 days, the longest default retention of the brokers that Postrider
    /// supports.
    fn default() -> Self {
        let fortnight = Duration::from_secs(14 * 24 * 60 * 60);
        Self { dedup_window: fortnight, broker_horizon: fortnight }
    }
}

impl InboxOptions {
    /// Sets how long an id is kept. The time must not be shorter than `broker_horizon`.
    #[must_use]
    pub fn dedup_window(self, dedup_window: Duration) -> Self {
        Self { dedup_window, ..self }
    }

    /// Sets how long the broker can deliver a message again.
    #[must_use]
    pub fn broker_horizon(self, broker_horizon: Duration) -> Self {
        Self { broker_horizon, ..self }
    }

    /// Checks that a late redelivery can't be handled twice.
    ///
    /// # Errors
    /// `Permanent` if `dedup_window` is shorter than `broker_horizon`.
    pub fn check(&self) -> Result<()> {
        if self.dedup_window < self.broker_horizon {
            return Err(Error::permanent(format!(
                "dedup_window ({} s) is shorter than the time in which the broker can redeliver \
                 an event ({} s), so an event could be handled twice",
                self.dedup_window.as_secs(),
                self.broker_horizon.as_secs()
            ))
            .with_remedy("raise dedup_window")
            .with_key("dedup_window"));
        }
        Ok(())
    }
}

/// What an inbox did with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handled<T> {
    /// The handler ran and its writes are committed.
    Now(T),
    /// The message was handled before, so the handler did not run.
    Before,
}
