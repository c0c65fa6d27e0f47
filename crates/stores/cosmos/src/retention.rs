//! Implements `Retention` without deleting anything: the database deletes each event when its time
//! to live ends.
//!
//! Invariant: Postrider deletes no event here. The time to live goes by age alone, so it can delete
//! an event that is still unsent.

use async_trait::async_trait;
use postrider_core::{Error, HeldLease, Pruned, Result, Retention, RetentionPolicy};

use crate::CosmosStore;

#[async_trait]
impl Retention for CosmosStore {
    async fn prune(&self, lease: Option<&HeldLease>, _: &RetentionPolicy) -> Result<Pruned> {
        if let Some(lease) = lease {
            let mut writer = self.begin_fenced_write(lease);
            while !writer.write(Vec::new()).await? {}
            return Ok(Pruned::default());
        }
        Err(Error::unsupported(
            "there is nothing to prune: Azure Cosmos DB deletes events when their time to live \
             ends",
        ))
    }
}
