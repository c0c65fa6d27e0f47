//! Warns about events that may expire before they are delivered.
//!
//! Invariant: ages are measured in the database's time. The store learns that time from the `_ts`
//! of a document that it writes.
//!
//! # Metrics
//!
//! - `postrider_seconds_until_unsent_event_expires`: Cosmos DB only: time until it deletes the
//!   oldest unsent event

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use postrider_core::{Checkpoints, ConsumerProgress, Result, Timestamp};
use serde_json::json;

use crate::CosmosStore;
use crate::control::{WriteOutcome, build_id};
use crate::leases::TRIES;

const CLOCK: &str = "clock";
/// How long the database's time is extrapolated from its last reading before it is read again.
const CLOCK_MAX_AGE: Duration = Duration::from_secs(60);
/// `advice` warns once an unsent event's age reaches its time to live divided by this number.
const TTL_TO_LAG: u32 = 4;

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

    /// Records, as a metric, the time until the first unsent event expires.
    pub(crate) fn record_expiry_metric(&self, all: &[ConsumerProgress], now: Timestamp) {
        let ttl = Duration::from_secs(self.inner.event_ttl_seconds.unsigned_abs());
        // If nothing is unsent, report the whole time to live, which a new event would have.
        let oldest = all.iter().filter_map(|progress| progress.oldest_pending_at).min();
        let left = ttl.saturating_sub(now.since(oldest.unwrap_or(now)));
        metrics::gauge!("postrider_seconds_until_unsent_event_expires", self.inner.labels.iter())
            .set(left.as_secs_f64());
    }

    /// Returns the current warnings for an operator: one sentence each, with the remedy.
    ///
    /// # Errors
    /// When the containers can't be read.
    pub async fn advice(&self) -> Result<Vec<String>> {
        let ttl = Duration::from_secs(self.inner.event_ttl_seconds.unsigned_abs());
        let now = self.estimate_now().await?;
        let mut warnings = Vec::new();
        for progress in self.progress().await? {
            let Some(oldest) = progress.oldest_pending_at else { continue };
            let lag = now.since(oldest);
            let left = ttl.saturating_sub(lag);
            if lag.saturating_mul(TTL_TO_LAG) < ttl {
                continue;
            }
            let consumer = &progress.consumer;
            let partition = &progress.partition;
            warnings.push(if left.is_zero() {
                format!(
                    "consumer {consumer} has undelivered events in range {partition} that are \
                     past their time to live of {} s; the database may delete them at any \
                     moment",
                    ttl.as_secs()
                )
            } else {
                format!(
                    "consumer {consumer} has undelivered events in range {partition} that expire \
                     in {} s; let the consumer catch up, or raise the documents' ttl \
                     (event_ttl is {} s)",
                    left.as_secs(),
                    ttl.as_secs()
                )
            });
        }
        let expired = self.inner.expiry.count();
        if expired > 0 {
            let lost = match expired {
                1 => "1 event was deleted before this process could read it".to_owned(),
                _ => format!("{expired} events were deleted before this process could read them"),
            };
            warnings.push(format!(
                "{lost}; to find the gaps, compare each document's lastSeq property with the seq \
                 of the events you received; set event_ttl longer than the longest outage"
            ));
        }
        Ok(warnings)
    }
}
