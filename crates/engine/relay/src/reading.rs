//! Reads ahead of a pipeline, on a task of its own.
//!
//! What lives here: the reader's task, its retries, and the channel to the pipeline. What does not:
//! what becomes of a batch.
//! Invariant: at most one batch waits in the channel and one in hand, so that reading ahead is
//! bounded by two pages. An event larger than a page needs a loan, and nothing is read behind it
//! until the loan is repaid.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use postrider_core::{
    Backoff, BatchLimit, Clock, ConsumerName, Error, ErrorKind, PartitionId, Position, ReadOutcome,
    Reader, Recall, Result, Retry, Source, StartFrom,
};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::flow::reserve::{Loan, MemoryReserve};
use crate::status::PipelineStatus;

/// One page: large enough that its fixed cost disappears, small enough to share a budget.
pub(crate) const PAGE: BatchLimit = BatchLimit { records: 1_024, bytes: 1024 * 1024 };
/// The waits after failed reads.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// Longest time that room stays reserved for a second read. The row may have been deleted.
const RESERVE_FOR: Duration = Duration::from_secs(10);

/// What one read returned.
pub(crate) struct Page {
    pub(crate) outcome: ReadOutcome,
    /// Set if the batch is one large event.
    pub(crate) large: Option<LargeEventGuard>,
    /// See [`Reader::is_at_barrier`].
    pub(crate) is_at_barrier: bool,
}

/// Holds the loan of a large event, and pauses its reader, until it is dropped.
pub(crate) struct LargeEventGuard {
    // Dropped first: the reader must find its room free again.
    pub(crate) loan: Option<Loan>,
    _slot: OwnedMutexGuard<()>,
}

impl LargeEventGuard {
    fn new(loan: Loan, slot: &Arc<Mutex<()>>) -> Self {
        let slot = Arc::clone(slot).try_lock_owned().expect("a paused reader reads nothing");
        Self { loan: Some(loan), _slot: slot }
    }
}

/// The pipeline's handle to the task that reads.
pub(crate) struct ReaderHandle {
    pub(crate) batches: mpsc::Receiver<Result<Page>>,
    /// Locked by a [`LargeEventGuard`].
    large_slot: Arc<Mutex<()>>,
    confirmed: watch::Sender<Position>,
    _task: JoinSet<()>,
}

impl ReaderHandle {
    /// Returns whether a [`LargeEventGuard`] of this reader exists.
    pub(crate) fn has_loan(&self) -> bool {
        // This end and the task have one reference each.
        Arc::strong_count(&self.large_slot) > 2
    }

    /// Tells the source that everything up to `position` is durable.
    pub(crate) fn confirm(&self, position: Position) {
        self.confirmed.send_replace(position);
    }
}

/// What the task reads, for which consumer, and from where.
pub(crate) struct ReaderTask {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) consumer: ConsumerName,
    pub(crate) partition: PartitionId,
    pub(crate) from: StartFrom,
    pub(crate) status: Arc<PipelineStatus>,
    pub(crate) reserve: MemoryReserve,
    /// Cancelled when the source takes its records back; see [`Reader::watch_recall`].
    pub(crate) recalled: CancellationToken,
}

/// A reader, and the recall of its records.
struct OpenReader {
    reader: Box<dyn Reader>,
    recall: Recall,
}

/// Starts reading on a task, which ends when `ReaderHandle` is dropped.
pub(crate) fn start(what: ReaderTask) -> ReaderHandle {
    let (sender, batches) = mpsc::channel(1);
    let (confirmed, confirmed_here) = watch::channel(Position::START);
    let large_slot = Arc::new(Mutex::new(()));
    let slot = Arc::clone(&large_slot);
    let mut task = JoinSet::new();
    let reader = async move {
        if let Err(error) = read(what, &sender, confirmed_here, slot).await {
            // A closed channel means that the pipeline has ended.
            let _ = sender.send(Err(error)).await;
        }
    };
    task.spawn(reader.in_current_span());
    ReaderHandle { batches, large_slot, confirmed, _task: task }
}

impl ReaderTask {
    /// Opens a reader, and retries while that may help.
    async fn open(&self, retry: &mut Retry) -> Result<OpenReader> {
        loop {
            match self.source.open(&self.consumer, &self.partition, self.from.clone()).await {
                Ok(mut reader) => return Ok(OpenReader { recall: reader.watch_recall(), reader }),
                Err(error) if !error.is_retryable() && !is_refusal(&error) => return Err(error),
                Err(error) => self.back_off(retry, &error).await,
            }
        }
    }

    /// Waits after a failed read. A refused reader is replaced, because it need not be usable.
    async fn recover(
        &self,
        reader: OpenReader,
        retry: &mut Retry,
        error: &Error,
    ) -> Result<OpenReader> {
        self.back_off(retry, error).await;
        if !is_refusal(error) {
            return Ok(reader);
        }
        drop(reader);
        self.open(retry).await
    }

    /// Reads once, and passes checkpoints on meanwhile. Returns `None` after a recall.
    async fn read_next(
        &self,
        open: &mut OpenReader,
        confirmed: &mut watch::Receiver<Position>,
        large_slot: &Mutex<()>,
        reserved: &mut Option<Loan>,
    ) -> Option<Result<ReadOutcome>> {
        loop {
            let next = async {
                drop(large_slot.lock().await);
                open.reader.next(PAGE).await
            };
            tokio::select! {
                biased;
                () = &mut open.recall => return None,
                Ok(()) = confirmed.changed() => {
                    open.reader.confirmed(&confirmed.borrow_and_update());
                }
                // The read itself may have led to the recall.
                outcome = next => {
                    return (&mut open.recall).now_or_never().is_none().then_some(outcome);
                }
                () = async { self.clock.sleep(RESERVE_FOR).await }, if reserved.is_some() => {
                    *reserved = None;
                }
            }
        }
    }

    /// Reports a failure to the log and the status, and waits until the next attempt.
    async fn back_off(&self, retry: &mut Retry, error: &Error) {
        let now = self.clock.elapsed();
        let wait = retry.record_failure(error, now);
        self.status.record_failed_read(now, wait, error.to_notice());
        if is_refusal(error) {
            self.status.mark_reads_refused();
        }
        self.clock.sleep(wait).await;
    }
}

async fn read(
    mut what: ReaderTask,
    batches: &mpsc::Sender<Result<Page>>,
    mut confirmed: watch::Receiver<Position>,
    large_slot: Arc<Mutex<()>>,
) -> Result<()> {
    let mut retry =
        Retry::new("reading the source", BACKOFF).for_sink(&what.partition, &what.consumer);
    let mut open = what.open(&mut retry).await?;
    what.status.clear_failed_reads();
    // The room for a large event that was dropped and is now read again.
    let mut reserved: Option<Loan> = None;
    let mut is_second_read = false;
    loop {
        let next = what.read_next(&mut open, &mut confirmed, &large_slot, &mut reserved);
        let outcome = tokio::select! {
            biased;
            () = batches.closed() => return Ok(()),
            outcome = next => outcome,
        };
        let Some(outcome) = outcome else { break };
        let loan = reserved.take();
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) if error.is_retryable() || is_refusal(&error) => {
                drop(loan);
                open = what.recover(open, &mut retry, &error).await?;
                continue;
            }
            Err(error) => return Err(error),
        };
        retry.record_success();
        what.status.clear_failed_reads();
        let bytes = large_entry_bytes(&outcome);
        let loan = bytes.and_then(|bytes| loan.or_else(|| what.reserve.try_borrow(bytes)));
        let loan = match (bytes, loan) {
            (Some(bytes), None) if is_second_read => Some(what.reserve.borrow(bytes).await),
            (Some(bytes), None) => {
                // Waiting with the event in memory would hold one in every partition.
                drop(outcome);
                open = what.open(&mut retry).await?;
                reserved = Some(what.reserve.borrow(bytes).await);
                is_second_read = true;
                continue;
            }
            (_, loan) => loan,
        };
        is_second_read = false;
        let ended = matches!(outcome, ReadOutcome::Ended(_));
        if let ReadOutcome::Batch(batch) = &outcome {
            what.from = StartFrom::After(batch.position.clone());
        }
        let large = loan.map(|loan| LargeEventGuard::new(loan, &large_slot));
        let page = Page { outcome, large, is_at_barrier: open.reader.is_at_barrier() };
        tokio::select! {
            biased;
            () = &mut open.recall => break,
            sent = batches.send(Ok(page)) => if sent.is_err() || ended { return Ok(()) },
        }
    }
    // The source learns from the reader's end that the pipeline has stopped sending.
    what.recalled.cancel();
    batches.closed().await;
    Ok(())
}

/// Returns whether an operator has to act. The relay waits for that, and needs no restart.
fn is_refusal(error: &Error) -> bool {
    error.kind() == ErrorKind::Permanent
}

/// Returns the cost of an entry that is larger than a page. Such an entry always comes alone.
fn large_entry_bytes(outcome: &ReadOutcome) -> Option<usize> {
    let ReadOutcome::Batch(batch) = outcome else { return None };
    Some(batch.entries.first()?.cost_bytes()).filter(|bytes| *bytes > PAGE.bytes)
}
