//! Warns about events that expire soon, and reports those that have expired unread.
//!
//! A deleted document leaves no trace in the change feed, but its entity does. An entity is overdue
//! if it stayed unread for longer than events live, and its latest event is not beside it. That is
//! only a possible loss, because the entity may have been saved without an event.
//!
//! Invariant: ages are measured in the database's time. The metric counts only proven losses.
//!
//! # Metrics
//!
//! - `postrider_seconds_until_unsent_event_expires`: Cosmos DB only: time until it deletes the
//!   oldest unsent event
//! - `postrider_cosmos_events_expired_total`: events that Cosmos DB deleted before they were read;
//!   absent until the first

use std::collections::HashMap;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::{ConsumerProgress, PartitionId, Result, Timestamp, pluralise};

use crate::CosmosStore;
use crate::clock::to_timestamp;
use crate::feed::change::Change;
use crate::feed::gaps::Gaps;
use crate::feed::page_cache::Page;
use crate::feed::position::{FeedPosition, TokenPosition};

/// An unsent event gets a warning once its age reaches its time to live divided by this number.
const TTL_TO_AGE: u32 = 4;
/// The shortest time between two log lines about events that expire soon.
const LOG_EVERY: Duration = Duration::from_secs(60);
const POSSIBLE_LOSS: &str =
    "events may have expired, because the container was unread for longer than their time to live";
const LOSS_REMEDY: &str = "to find the gaps, compare each document's lastSeq property with the seq \
    of the events you received; give new events a ttl that is longer than the longest outage";

/// What this process remembers about expiry.
#[derive(Default)]
pub(crate) struct ExpiryState {
    gaps: Gaps,
    /// The events in all gaps so far.
    expired: u64,
    logged_at: Option<Instant>,
    /// For each partition whose lease it has acquired: when the previous holder last wrote the
    /// lease, and when this process acquired it.
    takeovers: HashMap<PartitionId, (Timestamp, Instant)>,
}

/// How close a consumer's pending events are to their expiry.
#[derive(Default)]
pub(crate) struct Expiry {
    /// The time until the first event expires.
    left: Option<Duration>,
    /// The same, among the events that are old enough for a warning.
    urgent: Option<Duration>,
    /// The overdue entities that the consumer's checkpoint has yet to pass.
    pub(crate) overdue: u64,
}

impl Expiry {
    pub(crate) fn add_event(&mut self, age: Duration, ttl: Option<Duration>) {
        let Some(ttl) = ttl else { return };
        let left = ttl.saturating_sub(age);
        self.left = Some(left.min(self.left.unwrap_or(left)));
        if age >= ttl / TTL_TO_AGE {
            self.urgent = Some(left.min(self.urgent.unwrap_or(left)));
        }
    }
}

fn describe_urgency((progress, expiry): &(ConsumerProgress, Expiry)) -> Option<String> {
    let when = match expiry.urgent?.as_secs() {
        0 => "are past their time to live".to_owned(),
        seconds => format!("expire in {seconds} s"),
    };
    Some(format!(
        "consumer {} has undelivered events in range {} that {when}; let the consumer catch up, \
         and do not change the events' documents, because that reorders them",
        progress.consumer, progress.partition
    ))
}

impl CosmosStore {
    fn lock_expiry(&self) -> MutexGuard<'_, ExpiryState> {
        self.inner.expiry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how long the events after a position probably live: as long as the event before it,
    /// or else `event_ttl`.
    fn estimate_ttl(&self, at: Option<&TokenPosition>) -> Duration {
        let known = at.map(|at| at.ttl).filter(|ttl| *ttl > 0);
        Duration::from_secs(known.unwrap_or(self.inner.event_ttl_seconds.unsigned_abs()))
    }

    /// Returns whether an entity was written after everything that a reader has read, and is
    /// older than events live. A reader that has read no event yet may be new, and so has no claim
    /// to the events of old entities.
    pub(crate) async fn has_outlived_events(
        &self,
        entity: &Change,
        at: &TokenPosition,
    ) -> Result<bool> {
        if at.seconds == 0 || entity.seconds <= at.seconds.max(at.scanned) {
            return Ok(false);
        }
        let age = self.estimate_now().await?.since(to_timestamp(entity.seconds));
        Ok(age >= self.estimate_ttl(Some(at)))
    }

    /// Remembers when the previous holder last wrote a lease that this process has just acquired.
    pub(crate) fn record_takeover(&self, partition: &PartitionId, written_at: Timestamp) {
        self.lock_expiry().takeovers.insert(partition.clone(), (written_at, Instant::now()));
    }

    /// Reports the losses that a page proves, once a reader has finished it.
    pub(crate) fn report_gaps(&self, partition: &PartitionId, page: &Page) {
        let mut state = self.lock_expiry();
        let gaps = state.gaps.pass_page(partition, page);
        let events = gaps.iter().copied().fold(0, u64::saturating_add);
        if events > 0 {
            state.expired = state.expired.saturating_add(events);
            metrics::counter!("postrider_cosmos_events_expired_total", self.inner.labels.iter())
                .increment(events);
            tracing::warn!(
                event = "cosmos_events_expired", %partition, keys = gaps.len(), events,
                "events were deleted before they were read, most likely by their time to live"
            );
        }
    }

    /// Warns if a checkpoint has passed overdue entities, or has moved after a time without a relay
    /// that was longer than events live.
    pub(crate) async fn report_possible_losses(
        &self,
        partition: &PartitionId,
        from: &FeedPosition,
        to: &FeedPosition,
    ) {
        let keys = to.overdue().saturating_sub(from.overdue());
        let takeover = self.lock_expiry().takeovers.remove(partition);
        let mut outage = Duration::ZERO;
        if let Some((written_at, acquired_at)) = takeover
            && let Ok(now) = self.estimate_now().await
        {
            outage = now.since(written_at.plus(acquired_at.elapsed()));
        }
        if keys > 0 || outage > self.estimate_ttl(from.as_token()) {
            tracing::warn!(
                event = "cosmos_events_possibly_expired", %partition, keys, "{POSSIBLE_LOSS}"
            );
        }
    }

    /// Records the time until the first unsent event expires, and logs it if it is short.
    pub(crate) fn report_expiry(&self, all: &[(ConsumerProgress, Expiry)]) {
        // If nothing is unsent, report the whole time to live, which a new event would have.
        let left = all.iter().filter_map(|(_, expiry)| expiry.left).min();
        metrics::gauge!("postrider_seconds_until_unsent_event_expires", self.inner.labels.iter())
            .set(left.unwrap_or_else(|| self.estimate_ttl(None)).as_secs_f64());
        let mut state = self.lock_expiry();
        let first = all.iter().min_by_key(|(_, expiry)| expiry.urgent.unwrap_or(Duration::MAX));
        if let Some(text) = first.and_then(describe_urgency)
            && state.logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY)
        {
            state.logged_at = Some(Instant::now());
            tracing::warn!(event = "cosmos_events_expiring", "{text}");
        }
    }

    /// Returns the current warnings for an operator: one sentence each, with the remedy.
    ///
    /// # Errors
    /// When the containers can't be read.
    pub async fn advice(&self) -> Result<Vec<String>> {
        let all = self.list_progress().await?;
        let mut warnings: Vec<String> = all.iter().filter_map(describe_urgency).collect();
        if all.iter().any(|(_, expiry)| expiry.overdue > 0) {
            warnings.push(format!("{POSSIBLE_LOSS}; {LOSS_REMEDY}"));
        }
        let expired = self.lock_expiry().expired;
        if expired > 0 {
            let events = pluralise(expired, "event");
            warnings.push(format!("{events} expired unread; {LOSS_REMEDY}"));
        }
        Ok(warnings)
    }
}
