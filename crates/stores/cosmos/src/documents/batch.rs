//! Checks, builds and sends the transactional batch of a commit, and reads its outcome.
//!
//! Invariant: status 207 (multi-status) means that the batch failed, even if the SDK reports
//! success. The first operation that failed with a status other than 424 (failed dependency)
//! decides the outcome.

use azure_core::http::Etag;
use azure_data_cosmos::TransactionalBatch;
use azure_data_cosmos::models::TransactionalBatchOperationResult;
use azure_data_cosmos::options::{BatchDeleteOptions, BatchReplaceOptions, Precondition};
use postrider_core::store::{check_commit_bytes, check_commit_operations};
use postrider_core::{Document, DocumentError, DocumentOperation, ETag, Error, Event, Result};
use serde_json::Value;

use crate::append::{CosmosTransaction, Numbering, to_document};
use crate::client::sdk;
use crate::documents::json::{check_id, to_json};
use crate::error::{
    CONFLICT, NOT_FOUND, PRECONDITION_FAILED, TOO_LARGE, convert_result, cosmos_error,
    is_own_failure, map_error, read_status,
};
use crate::{CosmosStore, Inner};

const SAVE: &str = "save the documents";
/// The bytes that each operation adds to its document: its type, id, ETag and JSON syntax.
const OPERATION_BYTES: usize = 128;

/// The documents and events that a commit saves. Every event has its id.
pub(crate) struct PendingCommit {
    pub(crate) partition_key: String,
    pub(crate) operations: Vec<DocumentOperation>,
    pub(crate) events: Vec<Event>,
}

/// Runs all checks that need no request to the service.
pub(crate) fn check(inner: &Inner, work: &PendingCommit) -> Result<(), DocumentError> {
    let operations = work.operations.len() + work.events.len();
    check_commit_operations(operations)?;
    let mut bytes = operations * OPERATION_BYTES;
    for operation in &work.operations {
        bytes += match operation {
            DocumentOperation::Create(document) | DocumentOperation::Replace { document, .. } => {
                check_partition_key(work, &document.id, &document.partition_key)?;
                // `lastSeq` is not counted here, because `OPERATION_BYTES` has room for it.
                to_stored(inner, document, None)?.to_string().len() + document.id.len()
            }
            DocumentOperation::Delete { id, .. } => {
                check_id(id)?;
                id.len()
            }
        };
    }
    for event in &work.events {
        check_partition_key(work, &event.id().to_string(), event.key().as_str())?;
        bytes += to_document(inner, event)?.to_string().len();
    }
    check_commit_bytes(bytes)
}

fn check_partition_key(work: &PendingCommit, id: &str, key: &str) -> Result<()> {
    if key != work.partition_key {
        return Err(Error::permanent(format!(
            "{id} has the partition key {key:?}, but its batch has {:?}",
            work.partition_key
        ))
        .with_remedy("a batch covers one logical partition, so use one batch per key"));
    }
    Ok(())
}

/// Returns a document's JSON, with a property for each level of the partition key.
fn to_stored(inner: &Inner, document: &Document, last_seq: Option<u64>) -> Result<Value> {
    inner.keys.add_levels(to_json(document, last_seq)?, &document.partition_key)
}

/// A batch to be sent.
pub(crate) struct Batch {
    batch: TransactionalBatch,
    operations: usize,
    /// The entity's `lastSeq`, the number of its latest event, after this batch is saved.
    pub(crate) last_seq: Option<u64>,
    /// The indexes of the operations whose ETag the store looked up, because the caller gave none.
    /// A conflict on one of these operations is retried.
    store_chosen: Vec<usize>,
}

impl Batch {
    /// Builds the batch: documents first, then events.
    pub(crate) fn prepare(
        inner: &Inner,
        work: &PendingCommit,
        versions: &[ExpectedVersion],
    ) -> Result<Self> {
        let entity_index = find_numbering_entity(work);
        let before = entity_index.map(|at| versions[at].last_seq.unwrap_or(0));
        let numbering = before.map_or(Numbering::WithoutEntity, Numbering::After);
        let events = work.events.len() as u64;
        let last_seq = before.map(|before| before + events).filter(|last| *last > 0);
        let mut batch = TransactionalBatch::new(inner.keys.to_partition_key(&work.partition_key)?);
        for (at, operation) in work.operations.iter().enumerate() {
            let number = if Some(at) == entity_index { last_seq } else { None };
            batch = add(inner, batch, operation, number, versions[at].etag.as_ref())?;
        }
        let mut tx = CosmosTransaction::new(batch, numbering);
        tx.push_events(inner, &work.events)?;
        let store_chosen = (0..versions.len()).filter(|at| versions[*at].is_store_chosen).collect();
        let operations = work.operations.len() + work.events.len();
        Ok(Self { batch: tx.into_batch()?, operations, last_seq, store_chosen })
    }
}

fn add(
    inner: &Inner,
    batch: TransactionalBatch,
    operation: &DocumentOperation,
    last_seq: Option<u64>,
    if_match: Option<&ETag>,
) -> Result<TransactionalBatch> {
    let if_match =
        if_match.map(|etag| Precondition::if_match(Etag::from(etag.as_str().to_owned())));
    let added = match operation {
        DocumentOperation::Create(document) => {
            batch.create_item(to_stored(inner, document, last_seq)?)
        }
        DocumentOperation::Replace { document, .. } => {
            let json = to_stored(inner, document, last_seq)?;
            let options = if_match.map(|one| BatchReplaceOptions::default().with_precondition(one));
            batch.replace_item(document.id.clone(), json, options)
        }
        DocumentOperation::Delete { id, .. } => {
            let options = if_match.map(|one| BatchDeleteOptions::default().with_precondition(one));
            Ok(batch.delete_item(id.clone(), options))
        }
    };
    added.map_err(map_error(SAVE))
}

/// The outcome of a batch.
pub(crate) enum BatchOutcome {
    /// The whole batch is saved. Holds the new ETags, in the order of the operations.
    Saved(Vec<String>),
    /// Nothing is saved. The caller gave no ETag for a document, so the store read one, and another
    /// writer changed the document after that read.
    Raced,
    /// Nothing is saved, because one operation was refused.
    Refused { at: usize, status: u16 },
    /// The request failed. The batch may or may not be saved.
    Failed(Error),
}

impl CosmosStore {
    /// Sends a batch.
    ///
    /// # Errors
    /// `TooLarge` if the service finds the batch too large, and any error that a retry would not
    /// fix.
    pub(crate) async fn send(&self, batch: &Batch) -> Result<BatchOutcome, DocumentError> {
        let container = self.current_container().await;
        let answer = match sdk::execute_batch(&container, batch.batch.clone()).await {
            Ok(answer) => answer,
            Err(error) => {
                let (code, _) = read_status(&error);
                // A batch with one operation may fail as a whole, with the status of that
                // operation.
                return match code {
                    CONFLICT | PRECONDITION_FAILED | NOT_FOUND if batch.operations == 1 => {
                        Ok(batch.classify_refusal(0, code))
                    }
                    _ => classify_failure(cosmos_error(SAVE, &error), code),
                };
            }
        };
        let Ok(answer) = answer.into_model() else {
            let unread = "save the documents: the response can't be parsed";
            return Ok(BatchOutcome::Failed(Error::transient(unread).with_remedy("try again")));
        };
        batch.read_outcome(answer.results())
    }
}

/// Classifies a failure that no single operation caused.
fn classify_failure(error: Error, status: u16) -> Result<BatchOutcome, DocumentError> {
    if status == TOO_LARGE {
        return Err(DocumentError::TooLarge(error.to_string()));
    }
    if error.is_retryable() { Ok(BatchOutcome::Failed(error)) } else { Err(error.into()) }
}

impl Batch {
    fn classify_refusal(&self, at: usize, status: u16) -> BatchOutcome {
        if self.store_chosen.contains(&at) && matches!(status, PRECONDITION_FAILED | NOT_FOUND) {
            BatchOutcome::Raced
        } else {
            BatchOutcome::Refused { at, status }
        }
    }

    /// Derives the batch's outcome from the results of its operations.
    fn read_outcome(
        &self,
        results: &[TransactionalBatchOperationResult],
    ) -> Result<BatchOutcome, DocumentError> {
        let Some(at) = results.iter().position(is_own_failure) else {
            let all = results.len() == self.operations;
            if !all || !results.iter().all(TransactionalBatchOperationResult::is_success) {
                let unclear =
                    "save the documents: the response does not say which operation failed";
                return Ok(BatchOutcome::Failed(
                    Error::transient(unclear).with_remedy("try again"),
                ));
            }
            let etags = results.iter().map(|result| result.etag().unwrap_or_default().to_owned());
            return Ok(BatchOutcome::Saved(etags.collect()));
        };
        let result = &results[at];
        let code = result.status_code();
        match code {
            CONFLICT | PRECONDITION_FAILED | NOT_FOUND => Ok(self.classify_refusal(at, code)),
            _ => classify_failure(convert_result(SAVE, result), code),
        }
    }
}

/// Returns the index of the operation on the entity whose `lastSeq` numbers the batch's events.
/// That entity's id is the partition key. If the batch writes it several times, returns the last
/// write.
pub(crate) fn find_numbering_entity(work: &PendingCommit) -> Option<usize> {
    work.operations.iter().rposition(|operation| operation.id() == work.partition_key)
}

/// The version that one operation of a batch depends on.
#[derive(Debug, Default)]
pub(crate) struct ExpectedVersion {
    /// The ETag that the operation requires, if any.
    pub(crate) etag: Option<ETag>,
    /// The document's `lastSeq` in that version: the number of its latest event.
    pub(crate) last_seq: Option<u64>,
    /// Whether the store looked up the ETag, because the caller gave none.
    pub(crate) is_store_chosen: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(operations: usize, store_chosen: &[usize]) -> Batch {
        let batch = TransactionalBatch::new("p");
        Batch { batch, operations, last_seq: None, store_chosen: store_chosen.to_vec() }
    }

    fn results(statuses: &[u16]) -> Vec<TransactionalBatchOperationResult> {
        let results = statuses.iter().map(|status| {
            serde_json::json!({ "statusCode": status, "eTag": "e", "retryAfterMilliseconds": 7 })
        });
        serde_json::from_value(Value::Array(results.collect())).expect("results")
    }

    #[test]
    fn the_first_that_failed_by_itself_decides() {
        for (statuses, at, code) in
            [([424, 409], 1, 409), ([412, 424], 0, 412), ([404, 409], 0, 404)]
        {
            let answer = batch(2, &[]).read_outcome(&results(&statuses)).expect("an answer");
            let BatchOutcome::Refused { at: by, status } = answer else { panic!("{statuses:?}") };
            assert_eq!((by, status), (at, code));
        }
        let large = batch(2, &[]).read_outcome(&results(&[424, 413]));
        assert!(matches!(large, Err(DocumentError::TooLarge(_))));
        let refused = batch(2, &[]).read_outcome(&results(&[400, 424]));
        assert!(matches!(refused, Err(DocumentError::Store(_))));
    }

    #[test]
    fn a_throttled_operation_says_how_long_to_wait() {
        for code in [429, 449] {
            let answer = batch(2, &[]).read_outcome(&results(&[424, code])).expect("an answer");
            let BatchOutcome::Failed(error) = answer else { panic!("{code} is a failure") };
            let wait = Some(std::time::Duration::from_millis(7));
            assert_eq!(error.kind(), postrider_core::ErrorKind::Throttled { retry_after: wait });
        }
    }

    #[test]
    fn no_answer_is_taken_for_success_unless_every_operation_succeeded() {
        let saved = batch(2, &[]).read_outcome(&results(&[201, 200])).expect("an answer");
        assert!(matches!(saved, BatchOutcome::Saved(etags) if etags == ["e", "e"]));
        for statuses in [&[201][..], &[424, 424], &[201, 424], &[]] {
            let answer = batch(2, &[]).read_outcome(&results(statuses)).expect("an answer");
            assert!(matches!(answer, BatchOutcome::Failed(_)), "{statuses:?}");
        }
    }

    #[test]
    fn another_version_than_ours_is_no_refusal_of_the_callers() {
        let answer = batch(2, &[0]).read_outcome(&results(&[412, 424])).expect("an answer");
        assert!(matches!(answer, BatchOutcome::Raced));
        let answer = batch(2, &[0]).read_outcome(&results(&[424, 412])).expect("an answer");
        assert!(matches!(answer, BatchOutcome::Refused { at: 1, status: 412 }));
    }
}
