//! The relay's checkpoints and retention for an outbox that is read from the log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, DeadLetterId, Error,
    GroupName, HeldLease, PartitionId, Position, Pruned, PruningDelay, RelayStore, Result,
    Retention, RetentionPolicy, Successor, Tally,
};
use postrider_postgres_session::log::WalPosition;
use tokio::time::{sleep, timeout};

use crate::origin::mark_copied_checkpoints;
use crate::session::CLOSE_TIMEOUT;
use crate::{PostgresWal, checkpoints};

/// How long a cancelled task may take to drop its reader.
const READERS_END_WITHIN: Duration = Duration::from_millis(20);

impl PostgresWal {
    /// Returns the store for a relay that reads this source: the log's checkpoints and retention,
    /// with the outbox's leases and dead letters.
    pub fn relay_store(&self) -> RelayStore {
        let mut parts = RelayStore::from(Arc::new(self.store().clone()));
        parts.checkpoints = Arc::new(self.clone());
        parts.retention = Arc::new(self.clone());
        parts
    }
}

#[async_trait]
impl Checkpoints for PostgresWal {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        self.store().checkpoint(consumer, partition).await
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let to = WalPosition::decode(to)?;
        let tracker = self.wal.trackers().get(consumer).map(Arc::clone).ok_or_else(|| {
            Error::permanent(format!(
                "internal error: can't save the checkpoint of {consumer}, because this process is \
                 not reading for it"
            ))
        })?;
        let store = &self.wal.store;
        let adoption = tracker.lock().plan_adoption();
        for write in &adoption {
            checkpoints::advance(store, lease, consumer, None, write, Tally::default()).await?;
        }
        if !adoption.is_empty() {
            tracker.lock().finish_adoption();
        }
        let from = tracker.lock().delivered().checkpoint;
        // The writes above, which copy a mirror's checkpoint into the database, may have reached
        // `to` already.
        if adoption.is_empty() || from.is_none_or(|from| from.key() != to.key()) {
            let write = tracker.lock().plan(to)?;
            checkpoints::advance(store, lease, consumer, from, &write, tally).await?;
            tracker.lock().apply(write);
        }
        tracker.written.notify_waiters();
        self.mirrors.record_checkpoint(consumer, &tracker, lease);
        Ok(())
    }

    /// The log has one partition, so there is nothing to combine. The store's own method would move
    /// the checkpoint without the record of which rows are delivered.
    async fn advance_together(&self, _: &ConsumerName, _: &[Advance]) -> Result<Vec<PartitionId>> {
        Ok(Vec::new())
    }

    async fn list_losses(&self) -> Result<Vec<String>> {
        self.store().list_losses().await
    }

    async fn clear_losses(&self, consumer: &ConsumerName) -> Result<bool> {
        self.store().clear_losses(consumer).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        self.store().count_filtered().await
    }

    async fn finish(&self, _: &HeldLease, _: &ConsumerName, _: &[Successor]) -> Result<()> {
        Err(Error::unsupported("the log has only one partition, and that partition never ends"))
    }

    async fn flush(&self) {
        self.mirrors.finish(&self.wal).await;
        let hub = &self.wal.hub;
        if hub.is_wanted() {
            sleep(READERS_END_WITHIN).await;
        }
        // If only another lease is released, such as that of retention, the readers keep their
        // stream.
        if !hub.is_wanted() {
            // The lease's next holder needs the slot. If the server frees it late, that holder
            // retries.
            let _ = timeout(CLOSE_TIMEOUT, hub.end_stream()).await;
        }
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        let mut progress = checkpoints::read_progress(&self.wal.store).await?;
        if self.wal.options.messages.is_some() {
            // With the setting `messages`, the events are logical decoding messages, which cannot
            // be counted. The count of the table's rows does not apply.
            for one in &mut progress {
                one.pending = 0;
                one.oldest_pending_at = None;
            }
        }
        Ok(progress)
    }

    /// Also removes the consumer from the mirrors, or its next start would continue from the
    /// checkpoint that they hold.
    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let known = self.store().remove_consumer(consumer, idle).await?;
        Ok(self.mirrors.forget(&self.wal, consumer).await? || known)
    }
}

#[async_trait]
impl Retention for PostgresWal {
    /// Creates a tick first. Retention works by ticks, and reading the log creates none.
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        // A baseline that came with a dump could seem to see this server's new ticks, and retention
        // would then delete undelivered rows.
        mark_copied_checkpoints(&self.wal.store).await?;
        self.wal.store.tick().await?;
        self.store().prune(lease, policy).await
    }

    /// The store's own method would miss the rows that have no tick yet, so this does a dry run of
    /// `prune`.
    async fn has_prunable(&self, keep: Duration) -> Result<bool> {
        let policy = RetentionPolicy { keep, batch: 1, dry_run: true };
        Ok(self.prune(None, &policy).await?.events > 0)
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        self.store().find_holding_letter().await
    }

    fn explain_delay(&self) -> Option<PruningDelay> {
        self.store().explain_delay()
    }

    async fn has_hidden_events(&self, horizon: &Position, counted: u64) -> Result<bool> {
        self.store().has_hidden_events(horizon, counted).await
    }
}
