//! Waits for the delivery reports of a transaction's records.
//!
//! Invariant: a record whose producer ends without a report counts as failed.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use rdkafka::error::RDKafkaErrorCode as Code;

use crate::reports::SendResult;
use crate::wait::wait_for;

pub(crate) type ResultReceiver = tokio::sync::oneshot::Receiver<SendResult>;
/// The event's index (`None` for a note) and the result in its delivery report.
pub(crate) type RecordResult = (Option<usize>, SendResult);
pub(crate) type RecordFailure = (Option<usize>, Code);
pub(crate) type PendingResults<F> = FuturesUnordered<F>;

pub(crate) async fn await_result(index: Option<usize>, answer: ResultReceiver) -> RecordResult {
    // The sender is dropped without a report when the producer ends.
    (index, answer.await.unwrap_or(Err(Code::PurgeInflight)))
}

/// Returns the next record that fails, or `None` when all have their reports.
pub(crate) async fn next_failure(
    waiting: &mut PendingResults<impl Future<Output = RecordResult>>,
) -> Option<RecordFailure> {
    while let Some((index, answer)) = waiting.next().await {
        if let Err(code) = answer {
            return Some((index, code));
        }
    }
    None
}

pub(crate) fn wait_for_result(limit: Duration, answer: ResultReceiver) -> SendResult {
    match wait_for(limit, answer) {
        Some(Ok(answer)) => answer,
        Some(Err(_)) => Err(Code::PurgeInflight),
        None => Err(Code::MessageTimedOut),
    }
}
