//! Warns about events that expire soon, and reports those that have expired unread.
//!
//! A deleted document leaves no trace in the change feed. So there is one rule for a possible loss:
//! a reader whose position was older than events live has found new documents. Its next position
//! gets a mark, and the checkpoint that passes the mark records the loss for an operator. A reader
//! that finds nothing renews its position now and then, so that an idle container causes no report.
//!
//! Invariant: ages are measured in the database's time. The metric counts only proven losses.
//!
//! # Metrics
//!
//! - `postrider_seconds_until_unsent_event_expires`: Cosmos DB only: time until the first unsent
//!   event expires; 2147483647 if none has a time to live
//! - `postrider_cosmos_events_expired_total`: events that Cosmos DB deleted before they were read;
//!   absent until the first

use std::collections::BTreeSet;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use postrider_core::{ConsumerProgress, Notice, PartitionId, Result, Timestamp, pluralise};

use crate::CosmosStore;
use crate::checkpoints::document::{CheckpointDocument, list_checkpoints};
use crate::clock::{CLOCK_STEP, to_timestamp};
use crate::feed::gaps::Gaps;
use crate::feed::page_cache::Page;
use crate::feed::position::{FeedPosition, TokenPosition};

/// An unsent event gets a warning once its age reaches its time to live divided by this number.
const TTL_TO_AGE: u32 = 4;
/// An idle position is renewed once its age reaches the time to live divided by this number.
const TTL_TO_RENEWAL: u32 = 10;
/// The time to live that is assumed until an event was read, unless `event_ttl` is set.
const ASSUMED_TTL: Duration = Duration::from_secs(10 * 86_400);
/// The shortest time between two log lines about events that expire soon.
const LOG_EVERY: Duration = Duration::from_secs(60);
pub(crate) const POSSIBLE_LOSS: &str =
    "events may have expired, because the container was unread for longer than their time to live";
const LOSS_REMEDY: &str = "to find the gaps, compare each document's lastSeq property with the seq \
    of the events you received; give new events the ttl -1, so that they never expire";

/// What this process remembers about expiry.
#[derive(Default)]
pub(crate) struct ExpiryState {
    gaps: Gaps,
    /// The events in all gaps so far.
    expired: u64,
    logged_at: Option<Instant>,
}

/// How close a consumer's pending events are to their expiry.
#[derive(Default)]
pub(crate) struct Expiry {
    /// The time until the first event expires.
    left: Option<Duration>,
    /// The same, among the events that are old enough for a warning.
    urgent: Option<Duration>,
    /// Whether the consumer's checkpoint has yet to pass a possible loss.
    pub(crate) has_loss_ahead: bool,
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

fn describe_urgency((progress, expiry): &(ConsumerProgress, Expiry)) -> Option<Notice> {
    let when = match expiry.urgent?.as_secs() {
        0 => "are past their time to live".to_owned(),
        seconds => format!("expire in {seconds} s"),
    };
    let ConsumerProgress { consumer, partition, .. } = progress;
    let problem =
        format!("consumer {consumer} has undelivered events in range {partition} that {when}");
    Some(Notice::from(problem).with_remedy(
        "let the consumer catch up, and do not change the events' documents, because that \
         reorders them",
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
        known.or(self.find_configured_ttl()).map_or(ASSUMED_TTL, Duration::from_secs)
    }

    fn find_configured_ttl(&self) -> Option<u64> {
        u64::try_from(self.inner.event_ttl_seconds).ok().filter(|_| self.inner.has_ttl)
    }

    /// Returns whether an event from this second may have expired before `now`, which can be one
    /// step behind the database's time.
    pub(crate) fn has_outlived_events(
        &self,
        seconds: u64,
        now: Timestamp,
        at: Option<&TokenPosition>,
    ) -> bool {
        now.plus(CLOCK_STEP).since(to_timestamp(seconds)) >= self.estimate_ttl(at)
    }

    /// Returns whether events between a position and its page may have expired.
    pub(crate) fn may_follow_a_loss(&self, page: &Page, at: &TokenPosition) -> bool {
        let mut events = page.changes.iter().filter_map(|change| change.event.as_ref());
        // An assumed time to live counts only if something shows that events here can expire.
        let has_sign = at.ttl > 0
            || self.find_configured_ttl().is_some()
            || events.any(|event| event.ttl.is_some());
        has_sign
            && !page.changes.is_empty()
            && self.has_outlived_events(at.find_unread_since(), page.read_at, Some(at))
    }

    /// Returns a position which says that nothing followed at `now`, unless `from` is recent.
    pub(crate) fn renew_idle_position(
        &self,
        from: &FeedPosition,
        now: Timestamp,
    ) -> Option<TokenPosition> {
        let (at, scanned) = (from.as_token()?, now.as_millis() / 1_000);
        let age = Duration::from_secs(scanned.saturating_sub(at.find_unread_since()));
        (at.wants_oldest || age > self.estimate_ttl(Some(at)) / TTL_TO_RENEWAL).then(|| {
            let mut renewed = at.clone();
            (renewed.scanned, renewed.wants_oldest) = (at.scanned.max(scanned), false);
            renewed
        })
    }

    /// Returns whether a checkpoint passes a possible loss on its way from `from` to `to`. A new
    /// consumer meets old documents too, but has no claim to the events that expired before it.
    pub(crate) async fn passes_loss(
        &self,
        checkpoint: &CheckpointDocument,
        from: &FeedPosition,
        to: &FeedPosition,
    ) -> Result<bool> {
        if to.overdue() <= from.overdue() {
            return Ok(false);
        }
        let now = self.estimate_now_cheaply().await?;
        Ok(self.has_outlived_events(checkpoint.began, now, from.as_token()))
    }

    /// Describes each consumer whose checkpoint has passed a possible loss.
    pub(crate) async fn describe_losses(&self) -> Result<Vec<Notice>> {
        let mut all = list_checkpoints(&self.inner.control, None).await?;
        all.retain(|found| found.body.has_loss);
        all.dedup_by(|one, other| one.body.consumer == other.body.consumer);
        let selection = self.inner.selection.get().map_or("", String::as_str);
        let describe = |name: &str| {
            Notice::from(format!("consumer {name}: {POSSIBLE_LOSS}")).with_remedy(format!(
                "{LOSS_REMEDY}; then run postrider consumers clear-loss {name:?}{selection}"
            ))
        };
        Ok(all.iter().map(|found| describe(&found.body.consumer)).collect())
    }

    /// Reports the losses that a page proves, once a reader has finished it from `from`.
    pub(crate) async fn report_gaps(&self, id: &PartitionId, page: &Page, from: &FeedPosition) {
        let gaps = self.lock_expiry().gaps.pass_page(id, page);
        let events = gaps.iter().copied().fold(0, u64::saturating_add);
        let began = from.as_token().map_or(0, |at| at.scanned);
        // Retention leaves a gap too, in a page that is read again after a part was delivered.
        if events > 0 && self.find_horizon(id).await.is_ok_and(|horizon| horizon < Some(began)) {
            let mut state = self.lock_expiry();
            state.expired = state.expired.saturating_add(events);
            metrics::counter!("postrider_cosmos_events_expired_total", self.inner.labels.iter())
                .increment(events);
            tracing::warn!(
                event = "cosmos_events_expired", partition = %id, keys = gaps.len(), events,
                "events were deleted before they were read, most likely by their time to live"
            );
        }
    }

    /// Records the time until the first unsent event expires, and logs it if it is short.
    pub(crate) fn report_expiry(&self, all: &[(ConsumerProgress, Expiry)]) {
        let left = all.iter().filter_map(|(_, expiry)| expiry.left).min();
        metrics::gauge!("postrider_seconds_until_unsent_event_expires", self.inner.labels.iter())
            .set(left.map_or(i32::MAX.into(), |left| left.as_secs_f64()));
        let mut state = self.lock_expiry();
        let first = all.iter().min_by_key(|(_, expiry)| expiry.urgent.unwrap_or(Duration::MAX));
        if let Some(text) = first.and_then(describe_urgency)
            && state.logged_at.is_none_or(|at| at.elapsed() >= LOG_EVERY)
        {
            state.logged_at = Some(Instant::now());
            tracing::warn!(event = "cosmos_events_expiring", "{text}");
        }
    }

    /// Returns the current warnings for an operator.
    ///
    /// # Errors
    /// When the containers can't be read.
    pub async fn advice(&self) -> Result<Vec<Notice>> {
        let all = self.list_progress().await?;
        let mut warnings: Vec<_> = all.iter().filter_map(describe_urgency).collect();
        let behind = all.iter().filter(|(_, expiry)| expiry.has_loss_ahead);
        let behind = BTreeSet::from_iter(behind.map(|(progress, _)| &progress.consumer));
        warnings.extend(behind.into_iter().map(|name| {
            let problem = format!(
                "events may have expired, because consumer {name} is behind by more than their \
                 time to live"
            );
            Notice::from(problem).with_remedy("let the consumer catch up, or remove it")
        }));
        warnings.extend(self.describe_losses().await?);
        let expired = self.lock_expiry().expired;
        if expired > 0 {
            let events = pluralise(expired, "event");
            warnings
                .push(Notice::from(format!("{events} expired unread")).with_remedy(LOSS_REMEDY));
        }
        Ok(warnings)
    }
}
