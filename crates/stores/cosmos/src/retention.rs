//! Retention, which is the database's here: each event's document has a time to live.
//!
//! What lives here: the trait's methods, which delete nothing. What does not: the forecast of what
//! an unsent event's time to live leaves (`feed/advice.rs`).
//! Invariant: Postrider deletes no event here, so it can delete none that is unsent; the time to
//! live, which goes by age alone, is what can.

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
