//! Computes how far a consumer is behind, and whether a lease is still being renewed.
//!
//! Invariant: a consumer at the head has no pending events. About the first 100 pending events are
//! counted exactly. The rest is an estimate: a query counts the events that were written in a later
//! second than those.

use std::time::Duration;

use azure_data_cosmos::Query;
use azure_data_cosmos::feed::FeedScope;
use futures_util::TryStreamExt;
use postrider_core::{
    BatchLimit, Checkpoint, ConsumerName, ConsumerProgress, Entry, PartitionId, Position, Result,
    Timestamp,
};
use serde_json::json;

use crate::CosmosStore;
use crate::checkpoints::document::CheckpointDocument;
use crate::client::sdk;
use crate::control::Versioned;
use crate::documents::event::EVENT_TYPE;
use crate::error::{cosmos_error, map_error};
use crate::feed::ExpiryCheck;
use crate::feed::position::FeedPosition;
use crate::feed::ranges;
use crate::leases::document::Lease;

/// How many pending events are counted by reading the change feed. A query counts the rest.
const READ_LIMIT: BatchLimit = BatchLimit { records: 100, bytes: 16 * 1024 * 1024 };
/// The query for a consumer's pending events stops counting at this number, because each counted
/// event costs request units.
const MAX_COUNTED: u64 = 10_000;
/// The longest wait to see whether a lease is renewed. A lease with more time left counts as alive.
const MAX_LEASE_WAIT: Duration = Duration::from_secs(45);
/// How long `is_lease_alive` waits beyond a lease's expiry, so that a renewal in flight can arrive.
const RENEWAL_MARGIN: Duration = Duration::from_millis(100);

impl CosmosStore {
    /// Returns a consumer's progress in one partition, with its pending events.
    pub(crate) async fn compute_progress(
        &self,
        found: Versioned<CheckpointDocument>,
        position: Position,
    ) -> Result<ConsumerProgress> {
        let Versioned { body, written_at, .. } = found;
        let partition = PartitionId::new(body.partition.as_str())?;
        let (pending, oldest_pending_at) =
            if body.ended { (0, None) } else { self.count_pending(&partition, &position).await? };
        Ok(ConsumerProgress {
            consumer: ConsumerName::new(body.consumer.as_str())?,
            partition,
            checkpoint: Checkpoint { position, published: body.published, updated_at: written_at },
            pending,
            oldest_pending_at,
            parked: self.count_dead_letters(&body.consumer, &body.partition).await?,
            dropped: body.dropped,
            ended: body.ended,
        })
    }

    /// Returns the number of events after a position, and when the first of them was written.
    async fn count_pending(
        &self,
        partition: &PartitionId,
        position: &Position,
    ) -> Result<(u64, Option<Timestamp>)> {
        let mut count = 0;
        let mut oldest = None;
        let mut after = position.clone();
        // A page may hold no events at all, so it can take several reads to reach an event or the
        // head.
        loop {
            let page =
                self.read_until_events(partition, &after, READ_LIMIT, ExpiryCheck::No).await?;
            let moved = page.position != after;
            count += page.entries.len() as u64;
            let first = page.entries.first().map(Entry::appended_at);
            oldest = oldest.or(first);
            after = page.position;
            if !moved || page.ended.is_some() {
                return Ok((count, oldest));
            }
            if count >= READ_LIMIT.records as u64 {
                let seconds = FeedPosition::read(&after)?.seconds();
                return Ok((count + self.count_written_since(partition, seconds).await?, oldest));
            }
        }
    }

    /// Counts a partition's events that were written after `seconds` since 1970, up to
    /// `MAX_COUNTED`.
    async fn count_written_since(&self, partition: &PartitionId, seconds: u64) -> Result<u64> {
        let action = "count the pending events";
        // Select one row for each event and count them here: the SDK cannot run `COUNT` over a feed
        // range.
        let query = Query::from("SELECT VALUE 1 FROM c WHERE c.type = @type AND c._ts > @seconds")
            .with_parameter("@type", json!(EVENT_TYPE))
            .and_then(|query| query.with_parameter("@seconds", json!(seconds)))
            .map_err(map_error(action))?;
        let scope = FeedScope::range(ranges::parse(partition)?);
        let mut found = sdk::query_values(&self.container(), query, scope).await;
        let found = found.as_mut().map_err(|error| cosmos_error(action, error))?;
        let mut count = 0;
        while count < MAX_COUNTED && found.try_next().await.map_err(map_error(action))?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Returns whether a lease is still being renewed. A process that has not seen the lease before
    /// can't know its age, so this call may wait for the lease's whole time to live.
    pub(crate) async fn is_lease_alive(&self, group: &str, partition: &str) -> Result<bool> {
        let id = crate::leases::document::build_lease_id(group, partition);
        let control = &self.inner.control;
        let Some(first) = control.read::<Lease>(&id).await? else { return Ok(false) };
        let remaining = self.compute_lease_remaining(&id, &first);
        if remaining.is_zero() {
            return Ok(false);
        }
        if remaining > MAX_LEASE_WAIT {
            return Ok(true);
        }
        tokio::time::sleep(remaining + RENEWAL_MARGIN).await;
        let Some(second) = control.read::<Lease>(&id).await? else { return Ok(false) };
        Ok(!self.compute_lease_remaining(&id, &second).is_zero())
    }
}
