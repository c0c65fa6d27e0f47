//! A consumer that stands in for the readers without a checkpoint while `prune` runs.
//!
//! Invariant: a store deletes only what all consumers have passed. So this temporary consumer
//! causes no event to be deleted that another consumer needs, even if that consumer appears
//! meanwhile.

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
/// The lease's duration. If a `prune` is killed, the next `prune` must wait this long for the
/// partition.
const LEASE_TTL: Duration = Duration::from_secs(5);

/// A temporary consumer that lets `prune` delete events. A store deletes nothing without a
/// consumer, and readers without a token do not count as consumers.
pub struct StandIn {
    /// The name under which the temporary consumer's checkpoints are stored.
    pub name: ConsumerName,
    feed: Arc<dyn Feed>,
    store: RelayStore,
}

impl StandIn {
    /// Creates the temporary consumer, without a checkpoint.
    pub fn new(opened: &OpenSource) -> Result<Self> {
        let store = crate::serve::find_store(opened);
        Ok(Self { name: ConsumerName::new(NAME)?, feed: Arc::clone(&opened.feed), store })
    }

    /// Moves this temporary consumer's checkpoints past all existing events, so that `prune` may
    /// delete them.
    pub async fn pass_all(&self) -> Result<()> {
        let mut waiting = BTreeSet::from_iter(self.feed.partitions(&self.name).await?);
        while let Some(id) = waiting.pop_first() {
            waiting.extend(self.pass(&id).await?);
        }
        Ok(())
    }

    /// Moves the checkpoint to the head of a partition. Returns the partition's successors if it
    /// has ended.
    async fn pass(&self, id: &PartitionId) -> Result<Vec<PartitionId>> {
        let head = self.feed.head(id).await?;
        let page = self.feed.read(id, &head, BatchLimit { records: 1, bytes: 1 }).await?;
        let group = GroupName::new(NAME)?;
        let holder = RelayId::new(format!("{NAME}-{}", uuid::Uuid::new_v4().simple()))?;
        let acquired = self.store.leases.acquire(&group, id, &holder, LEASE_TTL).await?;
        let Acquired::Held(lease) = acquired else {
            let error = Error::transient("another postrider prune is running");
            return Err(error.with_remedy("try again later"));
        };
        let checkpoints = &self.store.checkpoints;
        checkpoints.advance(&lease, &self.name, &page.position, Tally::default()).await?;
        if let Some(successors) = &page.ended {
            checkpoints.finish(&lease, &self.name, successors).await?;
        }
        self.store.release(&lease).await?;
        Ok(page.ended.into_iter().flatten().map(|successor| successor.partition).collect())
    }

    /// Removes this temporary consumer's checkpoints, so that they do not hold back later pruning.
    pub async fn remove(&self) -> Result<()> {
        self.store.checkpoints.remove_consumer(&self.name, None).await.map(drop)
    }
}
