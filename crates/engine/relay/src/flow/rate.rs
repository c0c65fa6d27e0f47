//! How fast a sink may get events.

use std::fmt;
use std::time::Duration;

use postrider_core::{Error, Result};

/// The highest rate and the largest burst. Stores count the time between two events in whole
/// microseconds, so they cannot limit a higher rate.
const MAX_EVENTS: u32 = 1_000_000;

/// A rate limit, in events per second.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct RateLimit {
    /// The steady rate, from 1 to 1,000,000.
    pub per_second: u32,
    /// How many events may be sent at once after an idle time, from 1 to 1,000,000.
    pub burst: u32,
}

impl RateLimit {
    /// Creates a limit whose burst is a tenth of the rate.
    pub fn new(per_second: u32) -> Self {
        Self { per_second, burst: (per_second / 10).max(1) }
    }

    /// Sets the burst.
    #[must_use]
    pub fn burst(self, burst: u32) -> Self {
        Self { burst, ..self }
    }

    pub(crate) fn check(self) -> Result<()> {
        if [self.per_second, self.burst].iter().all(|n| (1..=MAX_EVENTS).contains(n)) {
            return Ok(());
        }
        let remedy = format!("use numbers from 1 to {MAX_EVENTS}, or set no limit");
        Err(Error::permanent(format!("the rate limit is {self}")).with_remedy(remedy))
    }

    /// Returns the time between two events at the steady rate.
    pub(crate) fn interval(self) -> Duration {
        Duration::from_secs(1) / self.per_second
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} a second, with a burst of {}", self.per_second, self.burst)
    }
}
