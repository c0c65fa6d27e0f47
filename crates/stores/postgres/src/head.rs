//! Creates a tick when there may be new events, and wakes the readers that wait for one.
//!
//! A refresh asks the server for a new tick, and returns the newest one.
//! Invariant: the answer "nothing new" comes from a refresh that began after the caller asked. A
//! tick is committed before any reader learns of it.

use std::sync::Mutex as StdMutex;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use postrider_core::store::choose_probe_interval;
use postrider_core::{Error, ErrorKind, Notice, Result, lock};
use postrider_postgres_session::{CopyNumber, Frequency, Param, ReadCell, only_row};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::Instant;
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::commit_probe::CommitProbe;
use crate::stall::{StallCause, StallMonitor};

/// A `tick_interval` above this also paces the probes.
const PACING_INTERVAL: Duration = Duration::from_millis(20);
/// The shortest and the longest pause between two polls for a new tick. While probes watch for
/// commits, the pause is the longest. Otherwise it starts at the tick interval, and grows by half
/// after each poll that finds nothing.
const MIN_POLL_PAUSE: Duration = Duration::from_millis(5);
const MAX_POLL_PAUSE: Duration = Duration::from_secs(1);
/// For this long after a tick, the next event is so likely that a probe would usually only add a
/// statement to the next tick. So the relay asks for that tick instead.
const FLOWING_FOR: Duration = Duration::from_millis(40);
/// The pause before another attempt while a different session creates a tick. That session usually
/// commits within this time.
const TICK_LOCK_PAUSE: Duration = Duration::from_millis(3);
/// The most attempts to create one tick. They take at least 15 s, so the error of `StallMonitor`,
/// which names the blocking session, comes first.
const MAX_TICK_ATTEMPTS: u32 = 5_000;
/// If a request for a new tick fails after this long, the calls that were queued behind it fail
/// too. Otherwise each of them would wait as long again.
const SLOW_REFRESH: Duration = Duration::from_secs(5);

const TICK: &str = "SELECT newest, outcome, wait_ms FROM {schema}.{outbox_tick}($1)";

/// Tokio's timers fire up to this much too late, which would lengthen each tick interval.
const TIMER_SLACK: Duration = Duration::from_millis(2);

async fn sleep_exactly_until(due: Instant) {
    if due > Instant::now() + TIMER_SLACK {
        tokio::time::sleep_until(due - TIMER_SLACK).await;
    }
    let rest = due.saturating_duration_since(Instant::now());
    if !rest.is_zero() {
        // `spawn_blocking` fails only at shutdown. Waking early is harmless, because the server
        // also checks the interval.
        let _ = tokio::task::spawn_blocking(move || std::thread::sleep(rest)).await;
    }
}

/// The state of the waiting reader that polls for all readers.
#[derive(Default)]
struct Poller {
    /// The current pause between polls, for when probes cannot replace them.
    pause: Duration,
    probe: CommitProbe,
}

#[derive(Default)]
pub(crate) struct FeedHead {
    interval: Duration,
    interval_ms: i32,
    /// When this process requested the last tick that it created. Measuring from the answer instead
    /// would add the time of each commit to the interval.
    last_tick_at: StdMutex<Option<Instant>>,
    /// When this process last asked for a tick, whatever the answer was.
    last_asked_at: StdMutex<Option<Instant>>,
    /// The newest tick that this process knows to be committed, and how many failovers and restores
    /// this process had noticed by then.
    newest: watch::Sender<(CopyNumber, i64)>,
    /// Requests for a new tick are numbered. These are the last one that started and the last one
    /// that succeeded.
    last_started: AtomicU64,
    last_succeeded: AtomicU64,
    /// The stamp of the newest tick that the last successful refresh found.
    last_stamp: AtomicI64,
    /// Whether the last attempt to create a tick found that no event waits for one.
    is_quiet: AtomicBool,
    /// Held during a refresh. Its value is the time and the error of the last slow failure.
    refresh_lock: Mutex<Option<(Instant, Notice)>>,
    /// The waiting reader that holds this lock polls for all readers.
    poller: Mutex<Poller>,
    /// Notified when this process commits an append, so that the next poll happens at once.
    wakeup: Notify,
    stall: StallMonitor,
}

impl FeedHead {
    pub(crate) fn new(interval: Duration) -> Self {
        let interval_ms = i32::try_from(interval.as_millis()).unwrap_or(i32::MAX);
        let probe = CommitProbe::new(choose_probe_interval(interval, PACING_INTERVAL));
        let poller = Mutex::new(Poller { pause: MIN_POLL_PAUSE, probe });
        Self { interval, interval_ms, poller, ..Self::default() }
    }

    /// Creates a tick if there may be new events, and returns the newest tick's stamp. Calls that
    /// arrive during a refresh share the next refresh.
    pub(crate) async fn refresh(&self, store: &PostgresStore) -> Result<i64> {
        let started_before = self.last_started.load(Ordering::SeqCst);
        let asked_at = Instant::now();
        let mut slow_failure = self.refresh_lock.lock().await;
        if self.last_succeeded.load(Ordering::SeqCst) > started_before {
            return Ok(self.last_stamp.load(Ordering::SeqCst));
        }
        if let Some((_, reason)) = slow_failure.as_ref().filter(|(at, _)| *at > asked_at) {
            return Err(reason.to_error(ErrorKind::Transient));
        }
        // Until the interval has passed, the server would only answer that it is too early. The
        // refresh begins after this wait, so it also serves the calls that arrive meanwhile.
        let last_tick_at = *lock(&self.last_tick_at);
        if let Some(due) = last_tick_at.and_then(|at| at.checked_add(self.interval)) {
            sleep_exactly_until(due).await;
        }
        let number = self.last_started.fetch_add(1, Ordering::SeqCst) + 1;
        let started_at = Instant::now();
        let newest = self.create_tick(store).await.inspect_err(|error| {
            if error.is_retryable() && started_at.elapsed() >= SLOW_REFRESH {
                *slow_failure = Some((Instant::now(), error.to_notice()));
            }
        })?;
        self.last_stamp.store(newest, Ordering::SeqCst);
        self.last_succeeded.store(number, Ordering::SeqCst);
        let copy = store.inner.connections.copies().number();
        self.newest.send_if_modified(|known| {
            // Refreshes run one at a time, so an older tick means that the tables were restored. It
            // replaces the known tick too.
            let moved = copy > known.0 || newest != known.1;
            if moved {
                *known = (copy, newest);
            }
            moved
        });
        Ok(newest)
    }

    /// Like [`Self::refresh`], for a reader that has read up to the end of tick `stamp`. It also
    /// accepts a newer tick from a refresh that was already running, because there is something to
    /// read in any case. Waiting for the next refresh would cost another interval.
    pub(crate) async fn refresh_beyond(&self, stamp: i64, store: &PostgresStore) -> Result<i64> {
        let mut newest = self.newest.subscribe();
        let is_newer = |known: &(CopyNumber, i64)| {
            // A tick from before a failover or restore may be missing from the database.
            known.0 == store.inner.connections.copies().number() && known.1 > stamp
        };
        tokio::select! {
            biased;
            Ok(known) = newest.wait_for(is_newer) => Ok(known.1),
            // This refresh is cancelled only if another one has just found a newer tick.
            found = self.refresh(store) => {
                let found = found?;
                if found <= stamp {
                    self.stall.check()?;
                }
                Ok(found)
            }
        }
    }

    /// Waits until a tick covers every row that is committed now. One new tick may not be enough in
    /// an adopted table: a tick there waits for open writers, and then covers only the rows from
    /// before that wait. The second tick from now has certainly begun its wait after this call.
    pub(crate) async fn wait_for_covering_tick(&self, store: &PostgresStore) -> Result<()> {
        let mut newest = self.refresh(store).await?;
        let mut ticks = 0;
        while ticks < 2 && !self.is_quiet.load(Ordering::SeqCst) {
            self.stall.check()?;
            tokio::time::sleep(self.interval.max(MIN_POLL_PAUSE)).await;
            let found = self.refresh(store).await?;
            ticks += u8::from(std::mem::replace(&mut newest, found) != found);
        }
        Ok(())
    }

    async fn create_tick(&self, store: &PostgresStore) -> Result<i64> {
        for _ in 0..MAX_TICK_ATTEMPTS {
            let params: [Param<'_>; 1] = [(&self.interval_ms, Type::INT4)];
            let asked_at = Instant::now();
            *lock(&self.last_asked_at) = Some(asked_at);
            let rows = store.query_with("create a tick", TICK, &params, Frequency::Often).await?;
            let row = only_row(&rows)?;
            let newest: i64 = row.cell(0)?;
            let outcome: &str = row.cell(1)?;
            let wait_ms: i32 = row.cell(2)?;
            let cause = match outcome {
                "busy" => Some(StallCause::TickLock),
                "quiet" if wait_ms > 0 => Some(StallCause::OpenWriter),
                _ => None,
            };
            self.is_quiet.store(outcome == "quiet" && cause.is_none(), Ordering::SeqCst);
            self.stall.record(newest, cause, store).await?;
            match outcome {
                "made" => {
                    *lock(&self.last_tick_at) = Some(asked_at);
                    return Ok(newest);
                }
                "quiet" => return Ok(newest),
                "early" => {
                    let wait_ms = u64::try_from(wait_ms).unwrap_or(1);
                    tokio::time::sleep(Duration::from_millis(wait_ms)).await;
                }
                _ => {
                    self.stall.check()?;
                    tokio::time::sleep(TICK_LOCK_PAUSE).await;
                }
            }
        }
        Err(Error::transient("create a tick: other sessions kept holding the tick lock; retrying"))
    }

    /// Waits until there is a tick after `stamp`. One waiting reader polls for all, and probes for
    /// commits between the polls. Returns early if a poll fails; the caller's next read then
    /// reports the error.
    pub(crate) async fn wait_beyond(&self, stamp: i64, store: &PostgresStore) {
        let mut newest = self.newest.subscribe();
        let mut poller = tokio::select! {
            biased;
            _ = newest.wait_for(|(_, newest)| *newest > stamp) => return,
            poller = self.poller.lock() => poller,
        };
        let Poller { pause, probe } = &mut *poller;
        *pause = self.interval.clamp(*pause, MAX_POLL_PAUSE);
        probe.restart();
        probe.record_newest(newest.borrow().1);
        loop {
            // An adopted table's next tick may wait for writers that no snapshot lists.
            let can_rely_on_probes = probe.is_usable() && self.is_quiet.load(Ordering::SeqCst);
            let longest = if can_rely_on_probes { MAX_POLL_PAUSE } else { *pause };
            let wait = async {
                if probe.measure_silence() < FLOWING_FOR {
                    self.wait_for_next_poll().await;
                } else {
                    probe.wait_for_commit(longest, store).await;
                }
            };
            tokio::select! {
                biased;
                // Another reader's refresh has found a newer tick.
                _ = newest.wait_for(|(_, newest)| *newest > stamp) => break,
                () = self.wakeup.notified() => *pause = MIN_POLL_PAUSE,
                () = wait => {}
            }
            // Readers at the head read no chunk, so nothing else frees those of a backlog.
            store.inner.chunks.drop_expired();
            let found = self.refresh(store).await;
            if found.as_ref().is_ok_and(|found| *found > stamp) {
                break;
            }
            *pause = (*pause * 3 / 2).min(MAX_POLL_PAUSE);
            if found.is_err() || self.stall.check().is_err() {
                return;
            }
        }
        *pause = MIN_POLL_PAUSE;
    }

    /// Waits after a request that found nothing, for twice the tick interval. The time counts from
    /// the latest request, which may be that of another reader.
    async fn wait_for_next_poll(&self) {
        let pause = (2 * self.interval).clamp(MIN_POLL_PAUSE, self.interval.max(PACING_INTERVAL));
        let find_due = || lock(&self.last_asked_at).map(|asked_at| asked_at + pause);
        while let Some(due) = find_due().filter(|due| *due > Instant::now()) {
            tokio::time::sleep_until(due).await;
        }
    }

    /// Makes the reader that polls for new ticks poll at once.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }
}
