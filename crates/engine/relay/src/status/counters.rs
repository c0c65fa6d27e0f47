//! What one sink is doing in one partition.
//!
//! Invariant: losing and retaking a lease does not count as progress.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use postrider_core::{Code, Error, ErrorKind, Notice, lock};

use crate::leases::trust::to_millis;
use crate::status::OldestFailure;
use crate::status::backlog::Backlog;

/// If events are pending without any progress for this long, delivery counts as stalled and the
/// relay is not ready.
pub const STALL_AFTER: Duration = Duration::from_secs(20);

/// If reads keep failing for this long, the relay is not ready. PostgreSQL's feed starts to fail
/// after 10 s without a new tick, so missing ticks are reported after 20 s in total.
const UNREADABLE_AFTER: Duration = Duration::from_secs(10);

/// A read that has not failed after this long counts as working, because a read of an idle source
/// does not return.
const READ_WORKS_AFTER: Duration = Duration::from_secs(5);

/// A read that fails after at most this long continues a series of slow failures, such as
/// time-outs.
const SLOWEST_READ: Duration = Duration::from_secs(120);

/// A series of failed reads. All times are from `Clock::elapsed`.
#[derive(Debug)]
struct FailedReads {
    since: Duration,
    /// When the last failed read is retried.
    retry_at: Duration,
    /// Whether the last attempt failed only after [`READ_WORKS_AFTER`].
    was_slow: bool,
    /// How long the next attempt may take to fail, in addition to [`READ_WORKS_AFTER`], and still
    /// belong to this series.
    extra_timeout: Duration,
    /// Whether the last error was permanent. Such an error makes the relay not ready at once.
    is_refused: bool,
    reason: Notice,
}

impl FailedReads {
    fn is_current(&self, now: Duration) -> bool {
        now < self.retry_at + self.extra_timeout + READ_WORKS_AFTER
    }
}

/// What one sink is doing in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum SinkState {
    /// Events are being delivered, or there are none.
    #[default]
    Flowing,
    /// The whole sink is failing. The relay probes it with one call at a time.
    Outage {
        /// The last error.
        reason: String,
    },
    /// The sink is stopped until a restart or a resume, because of `on_failure = "halt"` or damaged
    /// data.
    Halted {
        /// The error that halted the sink.
        reason: String,
    },
}

/// Counters of one sink in one partition.
#[derive(Debug, Default)]
pub(crate) struct PipelineStatus {
    pub(crate) published: AtomicU64,
    pub(crate) duplicates: AtomicU64,
    pub(crate) discarded: AtomicU64,
    pub(crate) parked: AtomicU64,
    pub(crate) filtered: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) calls: AtomicU64,
    pub(crate) outstanding: AtomicU64,
    pub(crate) in_flight_bytes: AtomicU64,
    /// When the pipeline last made progress, in milliseconds of `Clock::elapsed`.
    pub(crate) progress_ms: AtomicU64,
    /// When the next retry is due, in milliseconds of `Clock::elapsed`; 0 if no event waits for a
    /// retry.
    retry_ms: AtomicU64,
    /// Until when the status shows the sink as rate limited, in milliseconds of `Clock::elapsed`.
    limited_until_ms: AtomicU64,
    /// When the current outage began, until its end is logged. The value is kept across a reload or
    /// a pause.
    outage_since: Mutex<Option<Duration>>,
    /// Whether records were read that no checkpoint covers yet.
    pub(crate) has_uncovered: AtomicBool,
    pub(super) backlog: Mutex<Backlog>,
    /// If a restarted pipeline gets events before this second of `Clock::elapsed`, its time without
    /// progress goes on from the previous pipeline's, and does not start at zero.
    continues_until_s: AtomicU64,
    pub(super) running: AtomicBool,
    pub(super) paused: AtomicBool,
    state: Mutex<SinkState>,
    /// The last failure: its time in milliseconds of `Clock::elapsed`, its reason, and whether the
    /// sink asked for a long pause.
    failure: Mutex<Option<(u64, Notice, bool)>>,
    pub(crate) oldest_failure: Mutex<Option<OldestFailure>>,
    /// Since when an event waits because its destination is unsafe, and the sink's error.
    pub(crate) refusal: Mutex<Option<(Duration, Notice)>>,
    /// The time and the cause of the last halt.
    pub(super) halt: Mutex<(Duration, Option<&'static Code>)>,
    pub(super) is_halted_by_sink: AtomicBool,
    /// Since when writes to the source's database have been failing, by `Clock::elapsed`, and why.
    /// The second time is when the pipeline ended, if it has not written since.
    unwritten: Mutex<Option<(Duration, Notice, Option<Duration>)>>,
    failed_reads: Mutex<Option<FailedReads>>,
}

impl PipelineStatus {
    pub(crate) fn begin_outage(&self, since: Duration) {
        lock(&self.outage_since).get_or_insert(since);
    }

    /// Returns how long the outage has lasted, if there was one.
    pub(crate) fn end_outage(&self, now: Duration) -> Option<Duration> {
        let since = lock(&self.outage_since).take()?;
        Some(now.saturating_sub(since))
    }

    pub(crate) fn set_next_retry(&self, at: Option<Duration>) {
        self.retry_ms.store(at.map_or(0, to_millis), Ordering::Relaxed);
    }

    pub(super) fn next_retry(&self, now: Duration) -> Option<Duration> {
        let at = self.retry_ms.load(Ordering::Relaxed);
        (at > 0).then(|| Duration::from_millis(at).saturating_sub(now))
    }

    /// Records that the sink is rate limited `until` this time, and subtracts `excused` from the
    /// time without progress.
    pub(crate) fn record_rate_wait(&self, excused: Duration, until: Duration, now: Duration) {
        let moved = Duration::from_millis(self.progress_ms.load(Ordering::Relaxed));
        self.record_progress(now.min(moved + excused));
        self.limited_until_ms.store(to_millis(until), Ordering::Relaxed);
    }

    pub(super) fn is_rate_limited(&self, now: Duration) -> bool {
        to_millis(now) < self.limited_until_ms.load(Ordering::Relaxed)
    }

    /// Records why a delivery failed, so that the status can say why there is no progress.
    pub(crate) fn record_failure(&self, now: Duration, reason: Notice, is_pause: bool) {
        let now = to_millis(now);
        *lock(&self.failure) = Some((now, reason, is_pause));
    }

    /// Returns the last failure and whether the sink asked for a long pause, unless that failure
    /// came before `moved_ms`, the time of the last progress.
    pub(super) fn failure_since(&self, moved_ms: u64) -> Option<(Notice, bool)> {
        let failure = lock(&self.failure);
        let (at, reason, is_pause) = failure.as_ref()?;
        (*at >= moved_ms).then(|| (reason.clone(), *is_pause))
    }

    /// Records that the coming halt is caused by an error of the sink, not of the database.
    pub(crate) fn blame_sink(&self) {
        self.is_halted_by_sink.store(true, Ordering::Relaxed);
    }

    pub(crate) fn record_halt(&self, now: Duration, error: &Error) {
        *lock(&self.halt) = (now, error.code());
        self.set_state(SinkState::Halted { reason: error.chain() });
    }

    /// Records that a write to the source's database has failed and is being retried. An empty
    /// `reason` says that it has only begun.
    pub(crate) fn record_write_failure(&self, now: Duration, reason: Notice) {
        let since = self.find_write(now).map_or(now, |(since, ..)| since);
        *lock(&self.unwritten) = Some((since, reason, None));
    }

    /// Records that the last write has succeeded or was given up.
    pub(crate) fn clear_write_failure(&self) {
        *lock(&self.unwritten) = None;
    }

    /// Returns for how long writes to the source's database have been failing or hanging, and why.
    pub(super) fn write_failure(&self, now: Duration) -> Option<(Duration, Notice)> {
        let (since, reason, ended_at) = self.find_write(now)?;
        let lasted = ended_at.unwrap_or(now).saturating_sub(since);
        (!reason.is_empty() || lasted >= STALL_AFTER).then_some((lasted, reason))
    }

    /// An unfinished write outlives its pipeline for a while. The lock that blocks it may also
    /// block the lease's renewal, and losing and retaking a lease is not progress.
    fn find_write(&self, now: Duration) -> Option<(Duration, Notice, Option<Duration>)> {
        let unwritten = lock(&self.unwritten).clone();
        unwritten.filter(|(.., ended_at)| ended_at.is_none_or(|at| now < at + STALL_AFTER / 2))
    }

    /// Records a failed read of the source, which is retried after `wait`.
    pub(crate) fn record_failed_read(&self, now: Duration, wait: Duration, error: &Error) {
        let mut reads = lock(&self.failed_reads);
        let mut new = FailedReads {
            since: now,
            retry_at: now + wait,
            was_slow: false,
            is_refused: error.kind() == ErrorKind::Permanent,
            extra_timeout: Duration::ZERO,
            reason: error.to_notice(),
        };
        if let Some(old) = reads.take() {
            let took = now.saturating_sub(old.retry_at);
            new.was_slow = (READ_WORKS_AFTER..=SLOWEST_READ).contains(&took);
            // A single slow failure may follow an idle time in which reads worked. Only two slow
            // failures in a row count as a series.
            if new.was_slow && old.was_slow {
                new.extra_timeout = took;
            }
            if old.is_current(now) || !new.extra_timeout.is_zero() {
                new.since = old.since;
            }
        }
        *reads = Some(new);
    }

    pub(crate) fn clear_failed_reads(&self) {
        *lock(&self.failed_reads) = None;
    }

    /// Returns for how long and why reads have been failing, after a permanent error or once they
    /// have failed for [`UNREADABLE_AFTER`].
    pub(super) fn find_read_stall(&self, now: Duration) -> Option<(Duration, Notice)> {
        let reads = lock(&self.failed_reads);
        let reads = reads.as_ref().filter(|reads| reads.is_current(now))?;
        let has_lasted = now.min(reads.retry_at) >= reads.since + UNREADABLE_AFTER;
        (reads.is_refused || has_lasted)
            .then(|| (now.saturating_sub(reads.since), reads.reason.clone()))
    }

    /// Sets the number of unfinished events. The time without progress starts when the first event
    /// arrives. It does not start again if the previous pipeline has just left unfinished events,
    /// because losing and retaking a lease is not progress.
    pub(crate) fn set_outstanding(&self, count: u64, now: Duration) {
        let was_idle = self.outstanding.load(Ordering::Relaxed) == 0;
        if was_idle && now.as_secs() >= self.continues_until_s.load(Ordering::Relaxed) {
            self.record_progress(now);
        }
        if count > 0 {
            self.continues_until_s.store((now + STALL_AFTER).as_secs(), Ordering::Relaxed);
        } else if !was_idle {
            self.continues_until_s.store(0, Ordering::Relaxed);
        }
        self.outstanding.store(count, Ordering::Relaxed);
    }

    pub(super) fn count_finished(&self) -> u64 {
        let counters = [&self.published, &self.parked, &self.filtered];
        counters.iter().map(|counter| counter.load(Ordering::Relaxed)).sum()
    }

    pub(super) fn is_waiting_for_source(&self) -> bool {
        self.running.load(Ordering::Relaxed)
            && !self.has_uncovered.load(Ordering::Relaxed)
            && self.outstanding.load(Ordering::Relaxed) == 0
    }

    /// Returns for how long events, read or not, have been pending without progress.
    pub(super) fn measure_stall(&self, now: Duration) -> Duration {
        if self.outstanding.load(Ordering::Relaxed) > 0 {
            now.saturating_sub(Duration::from_millis(self.progress_ms.load(Ordering::Relaxed)))
        } else if self.is_waiting_for_source() {
            let backlog = lock(&self.backlog);
            backlog.measure_stall(self.count_finished())
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn set_state(&self, state: SinkState) {
        *lock(&self.state) = state;
    }

    pub(super) fn state(&self) -> SinkState {
        lock(&self.state).clone()
    }

    pub(crate) fn set_running(&self, running: bool, now: Duration) {
        self.running.store(running, Ordering::Relaxed);
        if running {
            self.is_halted_by_sink.store(false, Ordering::Relaxed);
        } else {
            self.set_next_retry(None);
            *lock(&self.oldest_failure) = None;
            *lock(&self.refusal) = None;
            if let Some((.., ended_at)) = &mut *lock(&self.unwritten) {
                ended_at.get_or_insert(now);
            }
            self.has_uncovered.store(false, Ordering::Relaxed);
            self.clear_failed_reads();
            self.outstanding.store(0, Ordering::Relaxed);
            self.in_flight_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Records whether the sink is paused. A pause also ends a halt, because the sink starts again
    /// when it is resumed.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Ordering::Relaxed);
        if paused {
            self.set_state(SinkState::Flowing);
            self.continues_until_s.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn record_progress(&self, now: Duration) {
        let now = to_millis(now);
        self.progress_ms.store(now, Ordering::Relaxed);
    }
}
