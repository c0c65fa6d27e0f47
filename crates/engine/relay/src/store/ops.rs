//! Writes to the source's database, one at a time and in order.
//!
//! Invariant: writes take effect in the order in which they were queued, so a dead letter is
//! durable before the checkpoint passes it. Every write can be repeated after an unknown outcome.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fail::fail_point;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use futures_util::{FutureExt, TryFutureExt};
use postrider_core::store::CountedBy;
use postrider_core::{
    Advance, AttemptLog, Backoff, Clock, ConsumerName, Control, DeadLetterFilter, DeadLetterId,
    DeadLetterState, Error, ErrorKind, Evidence, FailedAttempt, HeldLease, Key, NewDeadLetter,
    Position, RelayStore, Result, Retry, Successor, Tally,
};
use tokio::sync::Mutex;

use crate::status::PipelineStatus;
use crate::store::repeats::Repeats;
use crate::store::rollback::RollbackWatch;
use crate::store::rounds::CheckpointRounds;
use crate::window::{self, Seq};

/// The waits after failed calls to the database. A wait that the database asks for is limited,
/// because the trust window would end during a longer wait.
pub(crate) const STORE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_secs(1))
        .max_requested(Duration::from_secs(4));
/// The most dead letters in one write.
pub(crate) const MAX_LETTERS: usize = 1_000;
/// The most bytes of failed attempts that may wait to be written with their dead letters. Above
/// this limit no call to the sink starts, because its failures would add more.
const MAX_LOG_BYTES: usize = 256 * 1024;
/// The approximate memory for one logged attempt, without the receiver's answer.
const ATTEMPT_BYTES: usize = 256;

/// Makes a permanent error retryable: an operator can fix a password or a privilege while the relay
/// runs.
pub(crate) fn allow_retry(error: Error) -> Error {
    if error.kind() == ErrorKind::Permanent {
        return Error::transient("the database rejected the request").with_source(error);
    }
    error
}

#[derive(Debug)]
pub(crate) enum StoreOp {
    /// Writes new dead letters. `seqs` are their records' numbers in the window, and `keys` are the
    /// keys that they block.
    Park { letters: Vec<NewDeadLetter>, seqs: Vec<Seq>, keys: Vec<Key> },
    /// Removes dead letters that were sent again and that the sink has confirmed.
    Resolve { ids: Vec<DeadLetterId> },
    /// Parks or skips a dead letter that was loaded to be sent again, but was not delivered.
    Refuse {
        id: DeadLetterId,
        state: DeadLetterState,
        reason: String,
        attempts: u32,
        /// The failed attempts since the dead letter was loaded to be sent again.
        log: AttemptLog,
    },
    /// Requeues a paused key's dead letters if the pause has ended meanwhile.
    ///
    /// The `resume` command ends the pause and then requeues. The relay parks and then checks the
    /// pause with this operation. So one of the two always requeues the dead letters.
    RequeueIfResumed { key: Key },
    /// Moves the checkpoint.
    Advance {
        to: Position,
        /// The sequence number of the first record that the new checkpoint does not cover.
        end: Seq,
        tally: Tally,
        /// Whether other partitions of the sink may write their checkpoints at the same time.
        is_in_round: bool,
    },
    /// Marks the partition as finished, and creates its successors' checkpoints.
    Finish { successors: Vec<Successor> },
}

/// Writes one pipeline's state to the store, under its lease.
#[derive(Clone)]
pub(crate) struct StoreWriter {
    pub(crate) store: RelayStore,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) lease: Arc<HeldLease>,
    pub(crate) consumer: ConsumerName,
    pub(crate) status: Arc<PipelineStatus>,
    pub(crate) rounds: CheckpointRounds,
}

/// The state that a pipeline's writes keep from one write to the next.
struct WriteMemory {
    watch: RollbackWatch,
    repeats: Repeats,
}

impl StoreWriter {
    async fn write_once(&self, op: &StoreOp, memory: &Mutex<WriteMemory>) -> Result<()> {
        // Only one write runs at a time, so the lock is always free.
        let WriteMemory { watch, repeats } = &mut *memory.lock().await;
        let Self { store, lease, consumer, .. } = self;
        match op {
            StoreOp::Park { letters, seqs, .. } => {
                fail_point!("relay::before_park");
                let added = store.dead_letters.park(lease, consumer, letters).await?;
                fail_point!("relay::after_park");
                watch.record_parking();
                repeats.record(self, (letters, seqs), added).await
            }
            StoreOp::Resolve { ids } => {
                fail_point!("relay::before_resolve");
                store.dead_letters.resolve(lease, consumer, ids, CountedBy::Removal).await
            }
            StoreOp::Refuse { id, state, reason, attempts, log } => {
                let letters = &store.dead_letters;
                let mut all = letters.attempt_log(*id).await?;
                all.merge(log);
                letters.refuse(lease, *id, *state, reason, *attempts, &all).await
            }
            StoreOp::RequeueIfResumed { key } => {
                let pause = Control::PauseKey { sink: consumer.clone(), key: key.clone() };
                let controls = store.read_controls().await?;
                if controls.iter().any(|active| active.control == pause) {
                    return Ok(());
                }
                let filter = DeadLetterFilter {
                    ids: Vec::new(),
                    consumer: Some(consumer.clone()),
                    key: Some(key.clone()),
                    state: Some(DeadLetterState::Parked),
                };
                store.dead_letters.requeue(&filter).await.map(drop)
            }
            StoreOp::Advance { to, end, tally, is_in_round } => {
                watch.check(self).await?;
                fail_point!("relay::before_checkpoint");
                let removed = repeats.remove_below(self, *end).await?;
                let parked = tally.parked.saturating_sub(removed);
                let tally = Tally { published: tally.published + removed, parked, ..*tally };
                let lease = Arc::clone(lease);
                let advance = Advance { lease, to: to.clone(), tally };
                if *is_in_round {
                    self.rounds.write_together(self, &advance).await?;
                } else {
                    self.rounds.write_alone(self, &advance).await?;
                }
                repeats.record_checkpoint(*end);
                fail_point!("relay::after_checkpoint");
                watch.check(self).await
            }
            StoreOp::Finish { successors } => {
                watch.check(self).await?;
                store.checkpoints.finish(lease, consumer, successors).await
            }
        }
    }

    /// Retries a write until it succeeds, or fails with an error that no retry can fix.
    async fn write(self, op: StoreOp, memory: Arc<Mutex<WriteMemory>>) -> (StoreOp, Result<()>) {
        // A write that hangs gives no error, so its time counts from its start.
        self.status.record_write_failure(self.clock.elapsed(), String::new().into());
        let note = |error: &Error| {
            self.status.record_write_failure(self.clock.elapsed(), error.to_notice());
            Ok(())
        };
        let mut retry = self.retry("writing to the database", STORE_BACKOFF);
        let write = || self.write_once(&op, &memory).map_err(allow_retry);
        let result = retry.run(&*self.clock, write, note).await;
        self.status.clear_write_failure();
        (op, result)
    }

    /// Repeats a read until it succeeds, cannot succeed, or `may_go_on` fails.
    pub(crate) async fn read<T, F: Future<Output = Result<T>>>(
        &self,
        action: &'static str,
        call: impl Fn() -> F,
        may_go_on: impl Fn() -> Result<()>,
    ) -> Result<T> {
        let note = |error: &Error| {
            self.status.record_failed_read(self.clock.elapsed(), Duration::ZERO, error);
            may_go_on()
        };
        let mut retry = self.retry(action, STORE_BACKOFF);
        retry.run(&*self.clock, || call().map_err(allow_retry), note).await
    }

    /// Returns a `Retry` whose log lines name this partition and sink.
    pub(crate) fn retry(&self, action: &'static str, backoff: Backoff) -> Retry {
        Retry::new(action, backoff).for_sink(self.lease.partition(), &self.consumer)
    }
}

pub(crate) struct StoreOps {
    writer: StoreWriter,
    memory: Arc<Mutex<WriteMemory>>,
    queue: VecDeque<StoreOp>,
    writing: Fuse<BoxFuture<'static, (StoreOp, Result<()>)>>,
    /// The size of the dead letters that are queued or being written. It counts towards the
    /// pipeline's memory budget.
    pub(crate) bytes: usize,
    log_bytes: usize,
    /// How many records the queued checkpoints and the checkpoint being written cover.
    records: u64,
}

fn cost_bytes(op: &StoreOp) -> usize {
    let StoreOp::Park { letters, .. } = op else { return 0 };
    letters.iter().map(|letter| letter.entry.cost_bytes()).sum()
}

/// Estimates how many bytes of memory an attempt log takes.
pub(crate) fn measure_log(log: &AttemptLog) -> usize {
    let answer = |one: &FailedAttempt| one.evidence.as_ref().map_or("", Evidence::answer).len();
    log.as_slice().iter().map(|one| ATTEMPT_BYTES + answer(one)).sum()
}

fn measure_logs(op: &StoreOp) -> usize {
    match op {
        StoreOp::Park { letters, .. } => {
            letters.iter().map(|letter| measure_log(&letter.log)).sum()
        }
        StoreOp::Refuse { log, .. } => measure_log(log),
        _ => 0,
    }
}

/// Counts the records that a checkpoint write covers.
fn covered_records(op: &StoreOp) -> u64 {
    let StoreOp::Advance { tally, .. } = op else { return 0 };
    window::count_records(tally)
}

impl StoreOps {
    /// Creates an empty queue. `blocking` is the stored number of dead letters that block keys.
    pub(crate) fn new(writer: StoreWriter, blocking: u64) -> Self {
        let memory =
            WriteMemory { watch: RollbackWatch::default(), repeats: Repeats::new(blocking) };
        Self {
            writer,
            memory: Arc::new(Mutex::new(memory)),
            queue: VecDeque::new(),
            writing: Fuse::terminated(),
            bytes: 0,
            log_bytes: 0,
            records: 0,
        }
    }

    /// Queues a write. If the last queued write is of the same kind, the two are merged where
    /// possible.
    pub(crate) fn push(&mut self, op: StoreOp) {
        self.bytes += cost_bytes(&op);
        self.log_bytes += measure_logs(&op);
        self.records += covered_records(&op);
        match (self.queue.back_mut(), op) {
            (
                Some(StoreOp::Park { letters, seqs, keys }),
                StoreOp::Park { letters: more, seqs: more_seqs, keys: more_keys },
            ) if letters.len() + more.len() <= MAX_LETTERS => {
                letters.extend(more);
                seqs.extend(more_seqs);
                keys.extend(more_keys);
            }
            (Some(StoreOp::Resolve { ids }), StoreOp::Resolve { ids: more })
                if ids.len() + more.len() <= MAX_LETTERS =>
            {
                ids.extend(more);
            }
            (
                Some(StoreOp::Advance { to, end, tally, .. }),
                StoreOp::Advance { to: further, end: later, tally: more, .. },
            ) => {
                *to = further;
                *end = later;
                tally.published += more.published;
                tally.parked += more.parked;
                tally.filtered += more.filtered;
            }
            (_, op) => self.queue.push_back(op),
        }
    }

    /// Waits for the current write to complete; never returns if there is none. Cancel-safe.
    pub(crate) async fn wait_for_write(&mut self) -> (StoreOp, Result<()>) {
        if self.writing.is_terminated() {
            let Some(op) = self.queue.pop_front() else { return std::future::pending().await };
            self.writing = self.writer.clone().write(op, Arc::clone(&self.memory)).boxed().fuse();
        }
        let done = (&mut self.writing).await;
        self.bytes -= cost_bytes(&done.0);
        self.log_bytes -= measure_logs(&done.0);
        self.records -= covered_records(&done.0);
        done
    }

    /// Counts the records whose checkpoint is queued or being written.
    pub(crate) fn records(&self) -> usize {
        usize::try_from(self.records).unwrap_or(usize::MAX)
    }

    pub(crate) fn has_room_for_logs(&self) -> bool {
        self.log_bytes < MAX_LOG_BYTES
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.writing.is_terminated() && self.queue.is_empty()
    }
}
