//! Names of earlier releases, so that programs written against them still compile.

use azure_data_cosmos::TransactionalBatch;
pub use postrider_core::InboxOptions;
use postrider_core::{Error, EventId, NewEvent, Result};

use crate::{CosmosStore, CosmosTransaction, Numbering};

impl CosmosStore {
    #[deprecated(note = "use `outbox().append` with a `CosmosTransaction`")]
    pub fn append(
        &self,
        batch: TransactionalBatch,
        partition_key: &str,
        events: &[NewEvent],
        numbering: Numbering,
    ) -> Result<(TransactionalBatch, Vec<EventId>)> {
        if self.to_partition_key(partition_key)? != *batch.partition_key() {
            return Err(Error::permanent(format!(
                "{partition_key:?} is not the batch's partition key; use one batch per key"
            )));
        }
        let mut tx = CosmosTransaction::new(batch, numbering);
        let ids = self.outbox().append(&mut tx, events)?;
        Ok((tx.into_batch()?, ids))
    }
}
