//! A consumer that stands in for the readers of `[serve]` while `prune` runs.
//!
//! What lives here: moving it to the head of the feed, and removing it. What does not: pruning.
//! Invariant: a store deletes only what all consumers have passed, so this one lets nothing go that
//! another one needs, even if that one appears meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use postrider_adapter::OpenSource;
use postrider_core::{
    Acquired, BatchLimit, ConsumerName, Error, Feed, GroupName, PartitionId, RelayId, RelayStore,
    Result, Tally,
};

/// Names the consumer, its group and the holder of its leases.
const NAME: &str = "postrider-prune";
/// For how long a command that is killed keeps the next one from a partition.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// Readers that keep their own cursors are no consumers, and without one a store deletes nothing.
pub struct StandIn {
    /// Its name as a consumer.
    pub name: ConsumerName,
    feed: Arc<dyn Feed>,
    store: RelayStore,
}

impl StandIn {
    /// Creates it, without a checkpoint.
    pub fn new(opened: &OpenSource) -> Result<Self> {
        let of_table = opened.log.as_ref().and_then(|log| log.table_store());
        let store = of_table.unwrap_or_else(|| opened.store.clone());
        Ok(Self { name: ConsumerName::new(NAME)?, feed: Arc::clone(&opened.feed), store })
    }

    /// Passes all events that there are now.
    pub async fn pass_all(&self) -> Result<()> {
        let mut waiting = BTreeSet::from_iter(self.feed.partitions(&self.name).await?);
        while let Some(id) = waiting.pop_first() {
            waiting.extend(self.pass(&id).await?);
        }
        Ok(())
    }

    /// Moves to the head of a partition. Returns its successors, if it has ended.
    async fn pass(&self, id: &PartitionId) -> Result<Vec<PartitionId>> {
        let head = self.feed.head(id).await?;
        let page = self.feed.read(id, &head, BatchLimit { records: 1, bytes: 1 }).await?;
        let group = GroupName::new(NAME)?;
        let holder = RelayId::new(format!("{NAME}-{}", uuid::Uuid::new_v4().simple()))?;
        let acquired = self.store.leases.acquire(&group, id, &holder, LEASE_TTL).await?;
        let Acquired::Held(lease) = acquired else {
            return Err(Error::transient("another postrider prune is running; try again later"));
        };
        let checkpoints = &self.store.checkpoints;
        checkpoints.advance(&lease, &self.name, &page.position, Tally::default()).await?;
        if let Some(successors) = &page.ended {
            checkpoints.finish(&lease, &self.name, successors).await?;
        }
        self.store.release(&lease).await?;
        Ok(page.ended.into_iter().flatten().map(|successor| successor.partition).collect())
    }

    /// Removes it, so that it holds nothing back later.
    pub async fn remove(&self) -> Result<()> {
        self.store.checkpoints.remove_consumer(&self.name).await.map(drop)
    }
}
