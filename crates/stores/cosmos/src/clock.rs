//! Estimates the database's time from the `_ts` of a document that the store writes.
//!
//! Invariant: the estimate is never ahead of the database's time.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use postrider_core::{Result, Timestamp};
use serde_json::json;

use crate::CosmosStore;
use crate::control::{WriteOutcome, build_id};
use crate::leases::TRIES;

const CLOCK: &str = "clock";
/// How long the database's time is extrapolated from its last reading before it is read again.
const CLOCK_MAX_AGE: Duration = Duration::from_secs(60);
/// The resolution of the database's timestamps.
pub(crate) const CLOCK_STEP: Duration = Duration::from_secs(1);

/// Converts a document's `_ts`.
pub(crate) fn to_timestamp(seconds: u64) -> Timestamp {
    Timestamp::from_millis(seconds.saturating_mul(1_000))
}

impl CosmosStore {
    /// Returns the database's time, to the second.
    pub(crate) async fn estimate_now(&self) -> Result<Timestamp> {
        let cached = *self.inner.clock.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((at, time)) = cached
            && at.elapsed() < CLOCK_MAX_AGE
        {
            return Ok(time.plus(at.elapsed()));
        }
        let control = &self.inner.control;
        let id = build_id(CLOCK, &[]);
        for _ in 0..TRIES {
            let found = control.read::<serde_json::Value>(&id).await?;
            let beats = found.as_ref().and_then(|found| found.body["beat"].as_u64());
            let next = json!({ "beat": beats.unwrap_or(0).wrapping_add(1) });
            let write = control.plan_write(CLOCK, &id, &next, found.map(|found| found.etag))?;
            if let WriteOutcome::All(_) = control.write(&[write]).await? {
                break;
            }
        }
        // This process or another has just written the document, so its `_ts` is the current time.
        let time = control.read::<serde_json::Value>(&id).await?;
        let time = time.map_or_else(Timestamp::default, |found| found.written_at);
        *self.inner.clock.lock().unwrap_or_else(PoisonError::into_inner) =
            Some((Instant::now(), time));
        Ok(time)
    }
}
