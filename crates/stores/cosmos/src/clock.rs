//! Estimates the database's time from the `_ts` of a document that the store writes.
//!
//! Invariant: the estimate is never ahead of the database's time. The exception is a login that
//! may not write. It can hold no lease, and uses this machine's clock.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use postrider_core::{Result, Timestamp, lock};
use serde_json::json;

use crate::CosmosStore;
use crate::control::{WriteOutcome, build_id};
use crate::leases::TRIES;

const CLOCK: &str = "clock";
/// How long the database's time is extrapolated from its last reading before it is read again.
const CLOCK_MAX_AGE: Duration = Duration::from_secs(60);
/// The same for readers of the change feed, which would otherwise make an idle relay write.
const READERS_MAX_AGE: Duration = Duration::from_secs(3_600);
/// The resolution of the database's timestamps.
pub(crate) const CLOCK_STEP: Duration = Duration::from_secs(1);

/// Converts a document's `_ts`.
pub(crate) fn to_timestamp(seconds: u64) -> Timestamp {
    Timestamp::from_millis(seconds.saturating_mul(1_000))
}

#[expect(
    clippy::disallowed_methods,
    reason = "the one place where this store reads the wall clock"
)]
fn read_wall_clock() -> Timestamp {
    to_timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

impl CosmosStore {
    /// Returns the database's time, to the second.
    pub(crate) async fn estimate_now(&self) -> Result<Timestamp> {
        self.estimate_from_reading(CLOCK_MAX_AGE).await
    }

    /// Like [`estimate_now`](Self::estimate_now), from a reading that may be much older.
    pub(crate) async fn estimate_now_cheaply(&self) -> Result<Timestamp> {
        self.estimate_from_reading(READERS_MAX_AGE).await
    }

    async fn estimate_from_reading(&self, max_age: Duration) -> Result<Timestamp> {
        let cached = *lock(&self.inner.clock);
        if let Some((at, time)) = cached.filter(|(at, _)| at.elapsed() < max_age) {
            return Ok(time.plus(at.elapsed()));
        }
        let time = self.read_clock().await?;
        *lock(&self.inner.clock) = Some((Instant::now(), time));
        Ok(time)
    }

    async fn read_clock(&self) -> Result<Timestamp> {
        let control = &self.inner.control;
        let id = build_id(CLOCK, &[]);
        for _ in 0..TRIES {
            let found = control.read::<serde_json::Value>(&id).await?;
            let beats = found.as_ref().and_then(|found| found.body["beat"].as_u64());
            let next = json!({ "beat": beats.unwrap_or(0).wrapping_add(1) });
            let write = control.plan_write(CLOCK, &id, &next, found.map(|found| found.etag))?;
            match control.write(&[write]).await {
                Ok(WriteOutcome::All(_)) => break,
                Ok(WriteOutcome::Stale) => {}
                // The read above has worked, so the login lacks only the right to write.
                Err(error) if !error.is_retryable() => return Ok(read_wall_clock()),
                Err(error) => return Err(error),
            }
        }
        // This process or another has just written the document, so its `_ts` is the current time.
        let time = control.read::<serde_json::Value>(&id).await?;
        Ok(time.map_or_else(Timestamp::default, |found| found.written_at))
    }
}
