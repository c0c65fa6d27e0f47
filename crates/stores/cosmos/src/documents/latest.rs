//! Reads a document from the primary replica, in a batch that only reads. The service runs every
//! batch on the primary replica.
//!
//! Invariant: the read sees every write that any client had saved before the call.

use azure_data_cosmos::TransactionalBatch;
use azure_data_cosmos::models::TransactionalBatchResponse;
use postrider_core::{Error, Result};

use crate::client::sdk;
use crate::control::is_missing;
use crate::error::{NOT_FOUND, convert_result, cosmos_error, map_error};
use crate::{CosmosStore, Replica};

const READ: &str = "read the document's latest version";

impl CosmosStore {
    /// Returns a store whose reads by id see every saved write, also those of other processes.
    ///
    /// Use this store if you refuse a request because of what you read, such as a version that
    /// differs from the caller's `If-Match`. Reads by id then go to the write region, but
    /// `read_page` does not.
    #[must_use]
    pub fn with_latest_reads(self) -> Self {
        Self { reads: Replica::Primary, ..self }
    }

    /// Reads a document's JSON from the primary replica, if the document exists.
    pub(crate) async fn read_latest(&self, key: &str, id: &str) -> Result<Option<String>> {
        let batch =
            TransactionalBatch::new(self.to_partition_key(key)?).read_item(id.to_owned(), None);
        let container = self.current_container().await;
        let answer = match sdk::execute_reading_batch(&container, batch).await {
            Ok(answer) => answer,
            // A batch with one operation may fail as a whole, with the status of that operation.
            Err(error) if is_missing(&error) => return Ok(None),
            Err(error) => return Err(cosmos_error(READ, &error)),
        };
        let answer: TransactionalBatchResponse = answer.into_model().map_err(map_error(READ))?;
        let unclear = || {
            Error::transient(format!("{READ}: the response has no document"))
                .with_remedy("try again")
        };
        let [result] = answer.results() else { return Err(unclear()) };
        match (result.status_code(), result.substatus_code()) {
            (NOT_FOUND, None | Some(0)) => Ok(None),
            _ if result.is_success() => {
                Ok(Some(result.resource_body().ok_or_else(unclear)?.get().to_owned()))
            }
            _ => Err(convert_result(READ, result)),
        }
    }
}
