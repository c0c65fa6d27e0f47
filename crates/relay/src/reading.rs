//! Reads ahead of a pipeline, on a task of its own.
//!
//! What lives here: the reader's task, its retries, and the channel to the pipeline. What does not:
//! what becomes of a batch.
//! Invariant: at most one batch waits in the channel and one in hand, so that reading ahead is
//! bounded by two pages.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    Backoff, BatchLimit, Clock, ConsumerName, Error, PartitionId, Position, ReadOutcome, Result,
    Retry, Source, StartFrom,
};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::status::PipelineStatus;

/// One page: large enough that its fixed cost disappears, small enough to share a budget.
pub(crate) const PAGE: BatchLimit = BatchLimit { records: 1_024, bytes: 1024 * 1024 };
/// The waits after failed reads.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), LONGEST_WAIT);
const LONGEST_WAIT: Duration = Duration::from_secs(5);

/// The pipeline's end of the reading.
pub(crate) struct Reading {
    pub(crate) batches: mpsc::Receiver<Result<ReadOutcome>>,
    confirmed: watch::Sender<Position>,
    _task: JoinSet<()>,
}

impl Reading {
    /// Tells the source that everything up to `position` is durable.
    pub(crate) fn confirm(&self, position: Position) {
        self.confirmed.send_replace(position);
    }
}

/// What is read, by whom, and from where.
pub(crate) struct ReadFrom {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) consumer: ConsumerName,
    pub(crate) partition: PartitionId,
    pub(crate) from: StartFrom,
    pub(crate) status: Arc<PipelineStatus>,
}

/// Starts reading on a task, which ends when `Reading` is dropped.
pub(crate) fn start(what: ReadFrom) -> Reading {
    let (sender, batches) = mpsc::channel(1);
    let (confirmed, confirmed_here) = watch::channel(Position::START);
    let mut task = JoinSet::new();
    task.spawn(async move {
        if let Err(error) = read(what, &sender, confirmed_here).await {
            // A closed channel means that nobody wants to hear it any more.
            let _ = sender.send(Err(error)).await;
        }
    });
    Reading { batches, confirmed, _task: task }
}

async fn read(
    what: ReadFrom,
    batches: &mpsc::Sender<Result<ReadOutcome>>,
    mut confirmed: watch::Receiver<Position>,
) -> Result<()> {
    let ReadFrom { source, clock, consumer, partition, from, status } = what;
    let mut retry = Retry::new("reading the source", BACKOFF).for_sink(&partition, &consumer);
    let open = || source.open(&consumer, &partition, from.clone());
    let record = |error: &Error| {
        status.record_failed_read(clock.elapsed(), LONGEST_WAIT, error.chain());
        Ok(())
    };
    let mut reader = retry.run(&*clock, open, record).await?;
    status.clear_failed_reads();
    loop {
        let outcome = tokio::select! {
            biased;
            () = batches.closed() => return Ok(()),
            changed = confirmed.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
                reader.confirmed(&confirmed.borrow_and_update());
                continue;
            }
            outcome = reader.next(PAGE) => outcome,
        };
        match outcome {
            Ok(outcome) => {
                retry.record_success();
                status.clear_failed_reads();
                let ended = matches!(outcome, ReadOutcome::Ended(_));
                if batches.send(Ok(outcome)).await.is_err() || ended {
                    return Ok(());
                }
            }
            Err(error) if error.is_retryable() => {
                let wait = retry.record_failure(&error, clock.elapsed());
                status.record_failed_read(clock.elapsed(), wait, error.chain());
                clock.sleep(wait).await;
            }
            Err(error) => return Err(error),
        }
    }
}
