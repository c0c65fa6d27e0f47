//! What a relay is doing, for `/readyz`, `/metrics` and people.
//!
//! What lives here: counters that pipelines write and anyone reads. What does not: exporting them.
//! Invariant: ready means that events can flow: nothing is pending without progress for 20 s,
//! and reads of the source do not keep failing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use postrider_core::{Clock, ConsumerName, ConsumerProgress, PartitionId};

use crate::backlog::Backlog;

/// Outstanding work without any progress for this long is a stall.
pub(crate) const STALL_AFTER: Duration = Duration::from_secs(20);

/// The reason for a stall without an error.
const UNREAD: &str = "the source does not return its pending events; see postrider status";

/// Reads that keep failing for this long are a stall. PostgreSQL's feed starts to fail after 10 s
/// without a tick, so missing ticks show after 20 s.
const UNREADABLE_AFTER: Duration = Duration::from_secs(10);

/// A read that has not failed after this long counts as working: a quiet source does not answer.
const READ_WORKS_AFTER: Duration = Duration::from_secs(5);

/// The longest attempt that continues a series of slow failures, such as time-outs.
const SLOWEST_READ: Duration = Duration::from_secs(120);

/// A series of failed reads. Times are the clock's `elapsed`.
#[derive(Debug)]
struct FailedReads {
    since: Duration,
    /// When the last failed read is retried.
    retry_at: Duration,
    /// Whether the last attempt failed only after [`READ_WORKS_AFTER`].
    was_slow: bool,
    /// How much longer the next attempt may take to fail.
    patience: Duration,
    /// A refusal is a stall at once.
    is_refused: bool,
    reason: String,
}

impl FailedReads {
    fn is_current(&self, now: Duration) -> bool {
        now < self.retry_at + self.patience + READ_WORKS_AFTER
    }
}

/// What one sink is doing in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum SinkState {
    /// Events flow, or there are none.
    Flowing,
    /// The sink as a whole fails; one call at a time tries whether it is back.
    Outage {
        /// The last error.
        reason: String,
    },
    /// Stopped until a restart, because the policy or damaged data asks for a person.
    Halted {
        /// Why.
        reason: String,
    },
}

/// Counters of one sink in one partition.
#[derive(Debug)]
pub(crate) struct PipelineStatus {
    pub(crate) published: AtomicU64,
    pub(crate) duplicates: AtomicU64,
    pub(crate) parked: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) calls: AtomicU64,
    pub(crate) outstanding: AtomicU64,
    pub(crate) in_flight_bytes: AtomicU64,
    /// `elapsed` of the clock, in milliseconds, when something last moved.
    pub(crate) progress_ms: AtomicU64,
    /// Append time of the last record read.
    pub(crate) read_up_to_ms: AtomicU64,
    /// Whether records were read that no checkpoint covers yet.
    pub(crate) has_uncovered: AtomicBool,
    backlog: Mutex<Backlog>,
    /// Until this second of the clock, a new worker continues the stall of the one before it.
    continues_until_s: AtomicU64,
    running: AtomicBool,
    state: Mutex<SinkState>,
    /// The last failure's reason, and when it was, as `progress_ms`.
    failure: Mutex<Option<(u64, String)>>,
    /// Since when a checkpoint or a letter can't be written to the source's database, as
    /// `progress_ms`, and why.
    unwritten: Mutex<Option<(u64, String)>>,
    failed_reads: Mutex<Option<FailedReads>>,
}

impl PipelineStatus {
    fn new() -> Self {
        Self {
            published: AtomicU64::new(0),
            duplicates: AtomicU64::new(0),
            parked: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            outstanding: AtomicU64::new(0),
            in_flight_bytes: AtomicU64::new(0),
            progress_ms: AtomicU64::new(0),
            read_up_to_ms: AtomicU64::new(0),
            has_uncovered: AtomicBool::new(false),
            backlog: Mutex::default(),
            continues_until_s: AtomicU64::new(0),
            running: AtomicBool::new(false),
            state: Mutex::new(SinkState::Flowing),
            failure: Mutex::new(None),
            unwritten: Mutex::new(None),
            failed_reads: Mutex::new(None),
        }
    }

    /// Remembers why something was not taken, for whoever asks why nothing moves.
    pub(crate) fn failed(&self, now: Duration, reason: String) {
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = Some((now, reason));
    }

    /// The last failure's reason, if nothing moved after it.
    fn failure_since(&self, moved_ms: u64) -> Option<String> {
        let failure = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
        failure.as_ref().filter(|(at, _)| *at >= moved_ms).map(|(_, reason)| reason.clone())
    }

    /// Says that a write to the source's database has failed and is tried again.
    pub(crate) fn unwritten(&self, now: Duration, reason: &str) {
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let mut unwritten = self.unwritten.lock().unwrap_or_else(PoisonError::into_inner);
        let since = unwritten.as_ref().map_or(now, |(since, _)| *since);
        *unwritten = Some((since, reason.to_owned()));
    }

    /// Says that the last write is done, or is tried no more.
    pub(crate) fn written(&self) {
        *self.unwritten.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// For how long no write to the source's database was done, and why.
    fn unwritten_for(&self, now: Duration) -> Option<(Duration, String)> {
        let unwritten = self.unwritten.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, reason) = unwritten.as_ref()?;
        Some((now.saturating_sub(Duration::from_millis(*since)), reason.clone()))
    }

    /// Records a failed read of the source, which is retried after `wait`.
    pub(crate) fn record_failed_read(&self, now: Duration, wait: Duration, reason: String) {
        let mut reads = self.failed_reads.lock().unwrap_or_else(PoisonError::into_inner);
        let mut new = FailedReads {
            since: now,
            retry_at: now + wait,
            was_slow: false,
            is_refused: false,
            patience: Duration::ZERO,
            reason,
        };
        if let Some(old) = reads.take() {
            let took = now.saturating_sub(old.retry_at);
            new.was_slow = (READ_WORKS_AFTER..=SLOWEST_READ).contains(&took);
            // One late failure may follow a quiet time in which reads worked. Two are a series.
            if new.was_slow && old.was_slow {
                new.patience = took;
            }
            if old.is_current(now) || !new.patience.is_zero() {
                new.since = old.since;
            }
        }
        *reads = Some(new);
    }

    /// Marks the last failed read as a refusal.
    pub(crate) fn mark_reads_refused(&self) {
        let mut reads = self.failed_reads.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(reads) = reads.as_mut() {
            reads.is_refused = true;
        }
    }

    pub(crate) fn clear_failed_reads(&self) {
        *self.failed_reads.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Returns the last error if reads are refused, or have been failing for [`UNREADABLE_AFTER`].
    fn find_read_stall(&self, now: Duration) -> Option<String> {
        let reads = self.failed_reads.lock().unwrap_or_else(PoisonError::into_inner);
        let reads = reads.as_ref().filter(|reads| reads.is_current(now))?;
        let has_lasted = now.min(reads.retry_at) >= reads.since + UNREADABLE_AFTER;
        (reads.is_refused || has_lasted).then(|| reads.reason.clone())
    }

    /// Sets the number of unfinished events. The time without progress starts with the first one,
    /// unless a worker has just left some: losing and retaking a lease is not progress.
    pub(crate) fn set_outstanding(&self, count: u64, now: Duration) {
        let was_idle = self.outstanding.load(Ordering::Relaxed) == 0;
        if was_idle && now.as_secs() >= self.continues_until_s.load(Ordering::Relaxed) {
            self.moved(now);
        }
        if count > 0 {
            self.continues_until_s.store((now + STALL_AFTER).as_secs(), Ordering::Relaxed);
        } else if !was_idle {
            self.continues_until_s.store(0, Ordering::Relaxed);
        }
        self.outstanding.store(count, Ordering::Relaxed);
    }

    fn count_finished(&self) -> u64 {
        self.published.load(Ordering::Relaxed) + self.parked.load(Ordering::Relaxed)
    }

    fn is_waiting_for_source(&self) -> bool {
        self.running.load(Ordering::Relaxed)
            && !self.has_uncovered.load(Ordering::Relaxed)
            && self.outstanding.load(Ordering::Relaxed) == 0
    }

    /// Returns for how long events, read or not, have been pending without progress.
    fn measure_stall(&self, now: Duration) -> Duration {
        if self.outstanding.load(Ordering::Relaxed) > 0 {
            now.saturating_sub(Duration::from_millis(self.progress_ms.load(Ordering::Relaxed)))
        } else if self.is_waiting_for_source() {
            let backlog = self.backlog.lock().unwrap_or_else(PoisonError::into_inner);
            backlog.measure_stall(self.count_finished())
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn set_state(&self, state: SinkState) {
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    fn state(&self) -> SinkState {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_running(&self, running: bool) {
        self.running.store(running, Ordering::Relaxed);
        if !running {
            self.written();
            self.has_uncovered.store(false, Ordering::Relaxed);
            self.clear_failed_reads();
            self.outstanding.store(0, Ordering::Relaxed);
            self.in_flight_bytes.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn moved(&self, now: Duration) {
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        self.progress_ms.store(now, Ordering::Relaxed);
    }
}

type Pipelines = BTreeMap<(ConsumerName, PartitionId), Arc<PipelineStatus>>;

/// A view of a relay that can be cloned and read at any time, also while it runs.
#[derive(Clone)]
pub struct RelayStatus {
    inner: Arc<Inner>,
}

struct Inner {
    clock: Arc<dyn Clock>,
    pipelines: Mutex<Pipelines>,
    sinks: Vec<ConsumerName>,
    /// Why the relay can't reach its database or share the partitions, while it can't.
    group_trouble: Mutex<Option<String>>,
    started: AtomicBool,
}

/// One moment of a relay.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Snapshot {
    /// Partitions that this relay works on.
    pub partitions: Vec<PartitionId>,
    /// Each sink, its partitions taken together.
    pub sinks: Vec<SinkSnapshot>,
    /// Whether events can flow.
    pub ready: bool,
    /// Why not, one sentence for each reason.
    pub reasons: Vec<String>,
}

/// One moment of one sink, since the relay started.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SinkSnapshot {
    /// The sink.
    pub name: ConsumerName,
    /// Events confirmed.
    pub published: u64,
    /// Confirmed events that the broker already had.
    pub duplicates: u64,
    /// Events written to the dead letters.
    pub parked: u64,
    /// Failed attempts.
    pub failures: u64,
    /// Calls made.
    pub calls: u64,
    /// Events read and not yet finished.
    pub outstanding: u64,
    /// Bytes read and not yet finished.
    pub in_flight_bytes: u64,
    /// For how long checkpoints and dead letters can't be written to the source's database, in
    /// the partition where that has lasted longest; zero while they can. Meanwhile what is
    /// confirmed and unwritten is bounded, and comes again after a crash.
    pub unwritten: Duration,
    /// For how long events have been pending without progress, in the worst partition.
    pub since_progress: Duration,
    /// Whether reads of a partition keep failing, or do not return its pending events.
    pub is_source_stalled: bool,
    /// The worst state over its partitions.
    pub state: SinkState,
}

impl RelayStatus {
    pub(crate) fn new(clock: Arc<dyn Clock>, sinks: Vec<ConsumerName>) -> Self {
        Self {
            inner: Arc::new(Inner {
                clock,
                pipelines: Mutex::new(Pipelines::new()),
                sinks,
                group_trouble: Mutex::new(None),
                started: AtomicBool::new(false),
            }),
        }
    }

    pub(crate) fn pipeline(
        &self,
        sink: &ConsumerName,
        partition: &PartitionId,
    ) -> Arc<PipelineStatus> {
        let mut pipelines = self.inner.pipelines.lock().unwrap_or_else(PoisonError::into_inner);
        let place = pipelines.entry((sink.clone(), partition.clone()));
        Arc::clone(place.or_insert_with(|| Arc::new(PipelineStatus::new())))
    }

    pub(crate) fn set_group_trouble(&self, trouble: Option<String>) {
        if trouble.is_none() {
            self.inner.started.store(true, Ordering::Relaxed);
        }
        *self.inner.group_trouble.lock().unwrap_or_else(PoisonError::into_inner) = trouble;
    }

    /// Takes a row of [`postrider_core::Checkpoints::progress`], and returns for how long this
    /// relay has made no progress there. Call it about every ten seconds: the relay is then not
    /// ready if pending events never arrive, even though no read fails.
    pub fn record_progress(&self, progress: &ConsumerProgress) -> Duration {
        let now = self.inner.clock.elapsed();
        let key = (progress.consumer.clone(), progress.partition.clone());
        let pipelines = self.inner.pipelines.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(status) = pipelines.get(&key) else { return Duration::ZERO };
        let pending = if status.is_waiting_for_source() { progress.pending } else { 0 };
        let before = status.measure_stall(now);
        let mut backlog = status.backlog.lock().unwrap_or_else(PoisonError::into_inner);
        backlog.record(pending, status.count_finished(), now);
        drop(backlog);
        let stall = status.measure_stall(now);
        if before < STALL_AFTER && stall >= STALL_AFTER {
            tracing::warn!(partition = %key.1, sink = %key.0, pending, "{UNREAD}");
        }
        stall
    }

    /// What the relay is doing now. Cheap.
    pub fn snapshot(&self) -> Snapshot {
        let now = self.inner.clock.elapsed();
        let pipelines = self.inner.pipelines.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let trouble =
            self.inner.group_trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut reasons: Vec<String> = trouble.into_iter().collect();
        if !self.inner.started.load(Ordering::Relaxed) && reasons.is_empty() {
            reasons.push("the relay has not joined its group yet".into());
        }
        let mut partitions: Vec<PartitionId> = Vec::new();
        for ((sink, partition), status) in &pipelines {
            if status.running.load(Ordering::Relaxed) && !partitions.contains(partition) {
                partitions.push(partition.clone());
            }
            reasons.extend(trouble_of(sink, partition, status, now));
            let unwritten = status.unwritten_for(now);
            reasons
                .extend(unwritten.filter(|(time, _)| *time >= STALL_AFTER).map(|(time, why)| {
                format!(
                    "the checkpoint of sink {sink} in partition {partition} can't be written for \
                     {} s: {why}",
                    time.as_secs()
                )
            }));
        }
        let sinks = self.inner.sinks.iter().map(|name| sum(name, &pipelines, now)).collect();
        Snapshot { partitions, sinks, ready: reasons.is_empty(), reasons }
    }
}

fn trouble_of(
    sink: &ConsumerName,
    partition: &PartitionId,
    status: &PipelineStatus,
    now: Duration,
) -> Option<String> {
    match status.state() {
        SinkState::Halted { reason } => {
            return Some(format!("sink {sink} is halted in partition {partition}: {reason}"));
        }
        SinkState::Flowing | SinkState::Outage { .. } => {}
    }
    if let Some(reason) = status.find_read_stall(now) {
        return Some(format!("sink {sink} can't read partition {partition}: {reason}"));
    }
    let moved_ms = status.progress_ms.load(Ordering::Relaxed);
    let stall = status.measure_stall(now);
    (stall >= STALL_AFTER).then(|| {
        let reason = match status.state() {
            _ if status.is_waiting_for_source() => format!(": {UNREAD}"),
            SinkState::Outage { reason } => format!(": {reason}"),
            SinkState::Flowing | SinkState::Halted { .. } => {
                status.failure_since(moved_ms).map(|text| format!(": {text}")).unwrap_or_default()
            }
        };
        format!(
            "sink {sink} made no progress in partition {partition} for {} s{reason}",
            stall.as_secs()
        )
    })
}

fn sum(name: &ConsumerName, pipelines: &Pipelines, now: Duration) -> SinkSnapshot {
    let mut total = SinkSnapshot {
        name: name.clone(),
        published: 0,
        duplicates: 0,
        parked: 0,
        failures: 0,
        calls: 0,
        outstanding: 0,
        in_flight_bytes: 0,
        unwritten: Duration::ZERO,
        since_progress: Duration::ZERO,
        is_source_stalled: false,
        state: SinkState::Flowing,
    };
    for (_, status) in pipelines.iter().filter(|((sink, _), _)| sink == name) {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        total.published += read(&status.published);
        total.duplicates += read(&status.duplicates);
        total.parked += read(&status.parked);
        total.failures += read(&status.failures);
        total.calls += read(&status.calls);
        total.outstanding += read(&status.outstanding);
        total.in_flight_bytes += read(&status.in_flight_bytes);
        let unwritten = status.unwritten_for(now).unwrap_or_default().0;
        total.unwritten = total.unwritten.max(unwritten);
        let stall = status.measure_stall(now);
        total.since_progress = total.since_progress.max(stall);
        total.is_source_stalled |= status.find_read_stall(now).is_some()
            || (stall >= STALL_AFTER && status.is_waiting_for_source());
        let worse = match (&total.state, status.state()) {
            (_, halted @ SinkState::Halted { .. }) => Some(halted),
            // A partition that went to another relay never hears that the outage is over.
            (SinkState::Flowing, outage @ SinkState::Outage { .. }) => {
                status.running.load(Ordering::Relaxed).then_some(outage)
            }
            (_, SinkState::Flowing | SinkState::Outage { .. }) => None,
        };
        total.state = worse.unwrap_or(total.state);
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_that_keep_timing_out_are_a_stall() {
        let at = Duration::from_secs;
        let status = PipelineStatus::new();
        for (second, is_stalled) in [(30, false), (61, false), (92, true), (123, true)] {
            status.record_failed_read(at(second), at(1), "time-out".to_owned());
            for later in [0, 30] {
                assert_eq!(status.find_read_stall(at(second + later)).is_some(), is_stalled);
            }
        }
        assert_eq!(status.find_read_stall(at(160)), None);
    }

    #[test]
    fn a_write_that_fails_counts_from_its_first_failure_until_it_is_done() {
        let at = Duration::from_secs;
        let status = PipelineStatus::new();
        assert_eq!(status.unwritten_for(at(9)), None);
        status.unwritten(at(1), "locked");
        status.unwritten(at(5), "gone");
        assert_eq!(status.unwritten_for(at(31)), Some((at(30), "gone".to_owned())));
        status.written();
        assert_eq!(status.unwritten_for(at(32)), None);
    }
}
