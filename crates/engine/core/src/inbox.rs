//! What the inboxes of all stores share.
//!
//! What lives here: their options and the result of handling a message. What does not: the tables.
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
    /// 14 days for both: the longest default retention of the brokers that Postrider knows.
    fn default() -> Self {
        let fortnight = Duration::from_secs(14 * 24 * 60 * 60);
        Self { dedup_window: fortnight, broker_horizon: fortnight }
    }
}

impl InboxOptions {
    /// Sets how long an id is kept. It must not be shorter than the broker's horizon.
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
    /// `Permanent` if the window is shorter than the broker's horizon.
    pub fn check(&self) -> Result<()> {
        if self.dedup_window < self.broker_horizon {
            return Err(Error::permanent(format!(
                "dedup_window ({} s) is shorter than the time in which the broker can redeliver \
                 an event ({} s), so an event could be handled twice; raise dedup_window",
                self.dedup_window.as_secs(),
                self.broker_horizon.as_secs()
            )));
        }
        Ok(())
    }
}

/// What an inbox did with a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Handled<T> {
    /// The handler ran and its writes are committed.
    Now(T),
    /// It was handled before; the handler did not run.
    Before,
}
