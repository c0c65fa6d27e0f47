//! Reads the source ahead of a pipeline, in a task of its own.
//!
//! Invariant: the task reads at most two pages ahead: one waits in the channel, and the task holds
//! the other. An event larger than a page must borrow its memory from the sink's `MemoryReserve`,
//! and no later event is read until that loan is repaid.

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

/// The size of one read: large enough that the fixed cost of a read hardly counts, and small enough
/// that partitions can share a memory budget.
pub(crate) const PAGE: BatchLimit = BatchLimit { records: 1_024, bytes: 1024 * 1024 };
/// The waits after failed reads.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// How long a reader keeps borrowed memory for a large event that it dropped for lack of memory and
/// is reading again. The event may never arrive, because its row may have been deleted.
const RESERVE_FOR: Duration = Duration::from_secs(10);

/// What one read returned.
pub(crate) struct Page {
    pub(crate) outcome: ReadOutcome,
    /// Holds the borrowed memory and pauses the reader, if the batch's only event is larger than
    /// `PAGE`.
    pub(crate) large: Option<LargeEventGuard>,
    /// See [`Reader::is_at_barrier`].
    pub(crate) is_at_barrier: bool,
}

/// Holds the memory that a large event has borrowed from the sink's reserve, and pauses the event's
/// reader, until the guard is dropped.
pub(crate) struct LargeEventGuard {
    // The loan is dropped before the lock, so that its memory is free when the reader resumes.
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
    /// The reader is paused while a [`LargeEventGuard`] holds this lock.
    large_slot: Arc<Mutex<()>>,
    confirmed: watch::Sender<Position>,
    _task: JoinSet<()>,
}

impl ReaderHandle {
    /// Returns whether this reader is paused for a large event, whose [`LargeEventGuard`] has not
    /// been dropped yet.
    pub(crate) fn has_loan(&self) -> bool {
        // The handle and the task have one reference each, so a third belongs to a guard.
        Arc::strong_count(&self.large_slot) > 2
    }

    /// Tells the source that the checkpoint at `position` is durable.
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
    /// Cancelled when the records read so far must not be sent, because the source's settings have
    /// changed; see [`Reader::watch_recall`].
    pub(crate) recalled: CancellationToken,
}

/// An open reader, and the future that ends when a change of the source's settings makes the
/// reader's records outdated.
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
    /// Opens a reader. It retries after transient errors, and after errors that an operator can
    /// fix.
    async fn open(&self, retry: &mut Retry) -> Result<OpenReader> {
        loop {
            match self.source.open(&self.consumer, &self.partition, self.from.clone()).await {
                Ok(mut reader) => return Ok(OpenReader { recall: reader.watch_recall(), reader }),
                Err(error) if !error.is_retryable() && !is_refusal(&error) => return Err(error),
                Err(error) => self.back_off(retry, &error).await,
            }
        }
    }

    /// Waits after a failed read. After a permanent error it also opens a new reader, because the
    /// old reader may no longer be usable.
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

    /// Reads one page, and reports new checkpoints to the reader while it waits. Returns `None` if
    /// a change of the source's settings has made the reader's records outdated.
    async fn read_next(
        &self,
        open: &mut OpenReader,
        confirmed: &mut watch::Receiver<Position>,
        large_slot: &Mutex<()>,
        reserved: &mut Option<Loan>,
    ) -> Option<Result<ReadOutcome>> {
        let needs_confirmations = open.reader.needs_confirmations();
        loop {
            let next = async {
                drop(large_slot.lock().await);
                open.reader.next(PAGE).await
            };
            tokio::select! {
                biased;
                () = &mut open.recall => return None,
                Ok(()) = confirmed.changed(), if needs_confirmations => {
                    open.reader.confirmed(&confirmed.borrow_and_update());
                }
                // The read itself may have shown the source that its records are outdated, so check
                // `recall` again.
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
        self.status.record_failed_read(now, wait, error);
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
    // The memory that is borrowed for a large event that was dropped and is being read again.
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
                // The reserve has no room, so drop the event and read it again later. If each
                // reader kept its event while it waits, every partition could hold a large event.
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
    // Keep the reader until the pipeline closes the channel. Dropping the reader tells the source
    // that the pipeline has stopped sending the outdated records.
    what.recalled.cancel();
    batches.closed().await;
    Ok(())
}

/// Returns whether only an operator can fix the error. The reader keeps retrying meanwhile, so the
/// relay needs no restart.
fn is_refusal(error: &Error) -> bool {
    error.kind() == ErrorKind::Permanent
}

/// Returns the size of the batch's entry if it is larger than a page. Such an entry is always alone
/// in its batch.
fn large_entry_bytes(outcome: &ReadOutcome) -> Option<usize> {
    let ReadOutcome::Batch(batch) = outcome else { return None };
    Some(batch.entries.first()?.cost_bytes()).filter(|bytes| *bytes > PAGE.bytes)
}
