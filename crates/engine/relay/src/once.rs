//! A relay that delivers what is pending, and then ends.
//!
//! At the start, a watcher takes a mark for each partition: the end of its committed events. The
//! relay then runs as usual, until the stored checkpoints have passed the marks. So it does not
//! matter which relay delivers, and busy writers cannot prolong the run.
//!
//! Invariant: nothing counts as delivered before its checkpoint is stored.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    ActiveControl, Backoff, BatchLimit, Clock, ConsumerName, DeadLetterId, Duty, DutyTurn, Error,
    PartitionId, Position, RelayStore, Result, Retry, Source,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::duties::Agenda;
use crate::relay::Relay;
use crate::status::{RelayStatus, STALL_AFTER};

/// The shortest wait between two checks of what is left to deliver. The wait is a tenth of the time
/// since the run began.
const MIN_POLL: Duration = Duration::from_millis(20);
/// The longest wait between two checks of what is left to deliver.
const MAX_POLL: Duration = Duration::from_secs(1);
/// How long the last check of what is left to deliver may take. That check follows the drain.
/// The duties get as long once the run is stopped.
const LAST_POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a run waits for other events while a destination is unsafe. Only an operator can end
/// that wait.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// What is left after [`Relay::run_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Remaining {
    /// Every event that was pending at the start has been delivered.
    Nothing,
    /// Only dead letters are left. They wait for an operator.
    DeadLetters,
    /// Some events are still pending, and the next run goes on with them.
    Events,
}

/// The result of [`Relay::run_once`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct OnceReport {
    /// What is left to deliver.
    pub remaining: Remaining,
    /// The events that this run has published, summed over its sinks.
    pub published: u64,
    /// How many of those events a sink has discarded, as its settings allow.
    pub discarded: u64,
    /// The reasons why events are still pending, one sentence for each reason.
    pub reasons: Vec<String>,
    /// The duties besides delivery that the run has left undone, such as retention, one sentence
    /// for each, and the possible losses that no operator has cleared. The run was complete only
    /// if this list is empty too.
    pub undone: Vec<String>,
}

impl Relay {
    /// Delivers the events that are committed or due now, releases its leases, and does a steady
    /// relay's other duties, such as pruning. It ends early at `stop`, or when delivery has made no
    /// progress for `lease_ttl` plus the longest `publish_timeout`, which counts as at least 20 s.
    /// With [`has_deadline`](crate::RelayOptions::has_deadline), only `stop` ends it early. A run
    /// does not wait for events whose sink is paused, or whose destination is unsafe.
    ///
    /// A run may overlap with other runs, and with a relay that runs continuously.
    ///
    /// # Errors
    /// Fails like [`run`](Self::run), and if the source cannot give its [`Source::mark`].
    ///
    /// # Cancellation
    /// Dropping the future is like a crash, as it is for [`run`](Self::run).
    pub async fn run_once(mut self, stop: CancellationToken) -> Result<OnceReport> {
        let status = self.status();
        let mut watcher = Watcher::new(&mut self);
        // The marks, the positions that this run must reach, are taken before the relay starts. The
        // relay's own first commits then move a write-ahead log past its mark, even if nobody else
        // writes.
        if let Some(Err(error)) = watcher.run_step(&stop, Watcher::take_marks).await
            && !error.is_retryable()
        {
            self.sinks().close().await;
            return Err(error);
        }
        let drain = stop.child_token();
        let mut faults = Vec::new();
        let watching = async {
            let remaining = watcher.wait(&drain).await;
            faults = status.list_faults();
            drain.cancel();
            remaining
        };
        let (ended, mut remaining) = tokio::join!(self.run(drain.clone()), watching);
        ended?;
        if remaining == Remaining::Events {
            remaining = watcher.poll_after_drain().await;
        }
        watcher.finish_duties(remaining, &stop).await;
        if !watcher.agenda.is_done(Duty::MoveDueEvents) {
            remaining = Remaining::Events;
        }
        let mut undone = watcher.agenda.list_undone();
        undone.extend(watcher.list_losses().await);
        let mut reasons = Vec::new();
        if remaining == Remaining::Events {
            reasons.extend(faults.into_iter().map(|fault| fault.text));
            reasons.extend(watcher.list_reasons());
            reasons.extend(undone.clone());
        }
        let sinks = status.snapshot().sinks;
        let published = sinks.iter().map(|sink| sink.published).sum();
        let discarded = sinks.iter().map(|sink| sink.discarded).sum();
        Ok(OnceReport { remaining, published, discarded, reasons, undone })
    }
}

type SinkPartition = (ConsumerName, PartitionId);

/// Where a sink's undelivered events begin in one partition. Any change of this value counts as
/// progress.
#[derive(PartialEq, Eq)]
enum Next {
    After(Option<Position>),
    DeadLetter(DeadLetterId),
}

struct Watcher {
    source: Arc<dyn Source>,
    store: RelayStore,
    clock: Arc<dyn Clock>,
    sinks: Vec<ConsumerName>,
    status: RelayStatus,
    controls: watch::Receiver<Arc<[ActiveControl]>>,
    /// The run ends after this long without progress. It is longer than `lease_ttl`, so that the
    /// leases of a killed relay expire first, and leaves time for one call of the slowest sink.
    stall_timeout: Duration,
    /// Whether only the caller ends a run without progress.
    has_deadline: bool,
    moved_at: Duration,
    agenda: Agenda,
    /// Whether the duties that precede the delivery are done or given up.
    is_prepared: bool,
    marks: HashMap<PartitionId, Position>,
    behind: HashMap<SinkPartition, Next>,
    done: HashSet<SinkPartition>,
    has_dead_letters: bool,
    /// The error of the latest poll, if that poll failed.
    error: Option<Error>,
}

impl Watcher {
    fn new(relay: &mut Relay) -> Self {
        let entries = relay.sinks().subscribe().borrow().entries.clone();
        let timeouts = entries.iter().map(|entry| entry.options.publish_timeout);
        Self {
            source: Arc::clone(&relay.source),
            store: relay.store.clone(),
            clock: Arc::clone(&relay.clock),
            sinks: entries.iter().map(|entry| entry.options.name.clone()).collect(),
            status: relay.status(),
            controls: relay.status().watch_controls(),
            stall_timeout: relay
                .options
                .lease_ttl
                .saturating_add(timeouts.fold(STALL_AFTER, Ord::max)),
            has_deadline: relay.options.has_deadline,
            moved_at: relay.clock.elapsed(),
            agenda: Agenda::take_from(relay),
            is_prepared: false,
            marks: HashMap::new(),
            behind: HashMap::new(),
            done: HashSet::new(),
            has_dead_letters: false,
            error: None,
        }
    }

    /// Runs `step`, and fails if it takes longer than `stall_timeout`. Returns `None` if `stop` is
    /// cancelled first.
    async fn run_step<T>(
        &mut self,
        stop: &CancellationToken,
        step: impl AsyncFnOnce(&mut Self) -> Result<T>,
    ) -> Option<Result<T>> {
        let clock = Arc::clone(&self.clock);
        let timeout = self.stall_timeout;
        let step = pin!(step(self));
        tokio::select! {
            biased;
            () = stop.cancelled() => None,
            result = step => Some(result),
            () = clock.sleep(timeout) => {
                Some(Err(Error::transient("the database does not answer")))
            }
        }
    }

    /// Polls until the sinks are done, paused or stalled, or until `stop` is cancelled.
    async fn wait(&mut self, stop: &CancellationToken) -> Remaining {
        let began = self.clock.elapsed();
        let mut retry = Retry::new("looking for pending events", Backoff::new(MIN_POLL, MAX_POLL));
        while let Some(result) = self.run_step(stop, Self::poll).await {
            let now = self.clock.elapsed();
            let mut wait = (now.saturating_sub(began) / 10).clamp(MIN_POLL, MAX_POLL);
            match &result {
                Ok(Remaining::Events) => retry.record_success(),
                Ok(remaining) => return *remaining,
                Err(error) => wait = retry.record_failure(error, now),
            }
            self.error = result.err();
            let needs_operator =
                |pair| self.is_paused(pair) || self.status.is_only_refused(pair, REFUSAL_TIMEOUT);
            let is_all_held = !self.behind.is_empty() && self.behind.keys().all(needs_operator);
            let is_stalled = now.saturating_sub(self.moved_at) >= self.stall_timeout;
            let is_hopeless = !self.has_deadline
                || self.error.as_ref().is_some_and(|error| !error.is_retryable());
            if is_all_held || is_stalled && is_hopeless {
                break;
            }
            stop.run_until_cancelled(self.clock.sleep(wait)).await;
        }
        Remaining::Events
    }

    /// Polls one last time, because the drain may have delivered the remaining events.
    async fn poll_after_drain(&mut self) -> Remaining {
        let clock = Arc::clone(&self.clock);
        let result = tokio::select! {
            biased;
            result = self.poll() => result,
            () = clock.sleep(LAST_POLL_TIMEOUT) => Err(Error::transient(
                "the last check for pending events did not finish: the database is slow, or a \
                 replication slot has not moved yet",
            )),
        };
        result.unwrap_or_else(|error| {
            self.error.get_or_insert(error);
            Remaining::Events
        })
    }

    /// Works on the duties that add events. Then it takes a mark, the end of the committed events,
    /// for each partition that has none. Returns the sinks' partitions, or `None` while such a duty
    /// is under way.
    async fn take_marks(&mut self) -> Result<Option<Vec<SinkPartition>>> {
        if !self.is_prepared {
            let turn = self.agenda.prepare().await;
            let now = self.clock.elapsed();
            // A duty that stays stuck must not end the run before the other events are delivered.
            let must_wait = self.has_deadline && !self.agenda.is_done(Duty::MoveDueEvents);
            let is_stuck = !must_wait && now >= self.moved_at + STALL_AFTER;
            match turn {
                DutyTurn::Advanced => self.moved_at = now,
                DutyTurn::Waiting => self.is_prepared = is_stuck,
                DutyTurn::Done => self.is_prepared = true,
            }
            if !self.is_prepared {
                return Ok(None);
            }
        }
        let mut pairs = Vec::new();
        for sink in &self.sinks {
            for partition in self.source.partitions(sink).await? {
                if !self.marks.contains_key(&partition) {
                    self.marks.insert(partition.clone(), self.source.mark(&partition).await?);
                }
                pairs.push((sink.clone(), partition));
            }
        }
        Ok(Some(pairs))
    }

    async fn poll(&mut self) -> Result<Remaining> {
        let Some(pairs) = self.take_marks().await? else { return Ok(Remaining::Events) };
        self.behind.retain(|pair, _| pairs.contains(pair));
        for pair in pairs {
            if self.done.contains(&pair) {
                continue;
            }
            let next = self.find_next(&pair).await?;
            if self.behind.get(&pair) != next.as_ref() {
                self.moved_at = self.clock.elapsed();
            }
            if let Some(next) = next {
                self.behind.insert(pair, next);
            } else {
                self.behind.remove(&pair);
                self.done.insert(pair);
            }
        }
        Ok(if !self.behind.is_empty() {
            Remaining::Events
        } else if self.has_dead_letters {
            Remaining::DeadLetters
        } else {
            Remaining::Nothing
        })
    }

    /// Returns what the sink has to deliver next in the partition, or `None` if nothing is left.
    async fn find_next(&mut self, (sink, partition): &SinkPartition) -> Result<Option<Next>> {
        let Some(checkpoint) = self.store.checkpoints.checkpoint(sink, partition).await? else {
            return Ok(Some(Next::After(None)));
        };
        let mark = &self.marks[partition];
        if !self.source.has_passed(sink, partition, &checkpoint.position, mark).await? {
            return Ok(Some(Next::After(Some(checkpoint.position))));
        }
        // A dead letter is written before the checkpoint passes its event. The checkpoint was read
        // first, so this read misses no dead letter that the checkpoint covers.
        let letters = &self.store.dead_letters;
        let released = letters.released(sink, partition, None, BatchLimit { records: 1, bytes: 1 });
        if let Some(first) = released.await?.first() {
            return Ok(Some(Next::DeadLetter(first.id)));
        }
        self.has_dead_letters |= letters.count_blocking(sink, partition).await? > 0;
        Ok(None)
    }

    fn is_paused(&self, (sink, partition): &SinkPartition) -> bool {
        self.controls.borrow().iter().any(|active| active.control.is_pause_of(sink, partition))
    }

    fn list_reasons(&self) -> Vec<String> {
        let behind = self.sinks.iter().filter_map(|sink| {
            let mut own = self.behind.keys().filter(|(name, _)| name == sink).peekable();
            own.peek()?;
            let is_paused = own.any(|pair| self.is_paused(pair));
            let state = if is_paused { "is paused" } else { "has pending events" };
            Some(format!("sink {:?} {state}", sink.as_str()))
        });
        self.error.iter().map(Error::chain).chain(behind).collect()
    }

    async fn list_losses(&self) -> Vec<String> {
        let listed = tokio::select! {
            biased;
            listed = self.store.checkpoints.list_losses() => listed,
            () = self.clock.sleep(STALL_AFTER) => Err(Error::transient("the time ran out")),
        };
        listed.unwrap_or_else(|error| vec![format!("could not look for losses: {}", error.chain())])
    }

    /// Does the duties that follow the delivery, until shortly after `stop` is cancelled.
    async fn finish_duties(&mut self, remaining: Remaining, stop: &CancellationToken) {
        let limit = async {
            stop.cancelled().await;
            self.clock.sleep(LAST_POLL_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = self.agenda.finish(remaining != Remaining::Events) => {}
            () = limit => {}
        }
    }
}
