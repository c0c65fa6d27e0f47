//! What the console keeps between requests.
//!
//! Invariant: all of this state is bounded. All browser tabs share one cache, so more tabs cause no
//! more queries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{DeadLetterFilter, DeadLetterState, GroupName, LeaseInfo, Position, Result};
use postrider_host::progress::sum_by_consumer;
use postrider_host::{ProgressSnapshot, RouteHandle, RunningRelay};
use postrider_telemetry::metrics::{self, Metrics};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::demo::Demo;
use crate::params::Params;
use crate::schema::views;
use crate::series::{Sample, Series, find_latency};

/// The most requests that may use the database at once. The relay needs the other connections.
const DATABASE_PERMITS: usize = 2;
/// The most concurrent requests. The listener needs its other connections for health checks.
const REQUEST_PERMITS: usize = 32;
/// The most concurrent requests for one member, so that requests for a member whose database hangs
/// cannot use up all of `REQUEST_PERMITS`.
const MEMBER_PERMITS: usize = 8;
/// How long the leases and the count of parked dead letters ([`GroupSnapshot`]) are cached. Reading
/// them takes two queries, so a page that refreshes itself costs one query a minute.
const GROUP_MAX_AGE: Duration = Duration::from_secs(120);
/// The timeout for the overview's queries. The overview must load even when the database hangs.
const GROUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a page waits for a new read of the consumers' checkpoints and counts before it shows
/// the cached ones.
const PROGRESS_WAIT: Duration = Duration::from_millis(100);
/// The shortest time between two reads of the consumers' checkpoints and counts that pages request.
const PROGRESS_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two samples for the charts. Each sample copies all metrics.
const READING_EVERY: Duration = Duration::from_secs(4);
/// How many results of operators' actions, and how many replays, are kept in memory.
pub(crate) const MAX_KEPT: usize = 20;

views! {
    /// The result of a change.
    #[derive(Clone)]
    struct Outcome {
        /// What was done, as readable text.
        message: String,
        /// How many dead letters or controls it concerns; for a replay, its id.
        count: u64,
        /// The path and query of the console's form that takes the change back, if there is one.
        undo: Option<String>,
    }

    /// One replay of this relay.
    #[derive(Clone, Default)]
    struct ReplayJob {
        id: u64,
        sink: String,
        from: String,
        to: String,
        key: Option<String>,
        /// Set if only this event is sent again.
        event_id: Option<String>,
        new_ids: bool,
        dry_run: bool,
        /// One of running, done, failed and cancelled.
        state: &'static str,
        /// Events read so far.
        read: u64,
        /// The events that match the filter so far.
        matching: u64,
        /// The count of the dry run before it, if there was one.
        expected: Option<u64>,
        published: u64,
        /// Published events that the broker discarded as duplicates.
        duplicates: u64,
        /// Why the sink may drop these events as duplicates, if it may.
        warning: Option<String>,
        /// Events that were not published.
        failures: u64,
        /// The reasons of the first failures.
        errors: Vec<String>,
        /// Events that the sink's filter leaves out. They do not count as matching.
        filtered: u64,
        /// Matching events that are left out because their keys have dead letters.
        blocked_events: u64,
        /// The number of those keys.
        blocked_keys: u64,
        /// The first of those keys.
        blocked: Vec<BlockedKey>,
    }

    #[derive(Clone)]
    struct BlockedKey {
        key: String,
        events: u64,
    }
}

/// The group's leases and its number of parked dead letters, cached from the database.
#[derive(Clone, Default)]
pub(crate) struct GroupSnapshot {
    pub(crate) leases: Vec<LeaseInfo>,
    pub(crate) parked: u64,
    /// The number of dead letters in any state when the last read was attempted.
    letters: u64,
    attempted_at: Option<Instant>,
}

/// The console's state that exists only in memory, and is lost at a restart.
#[derive(Default)]
pub(crate) struct MemoryState {
    pub(crate) series: Series,
    /// The replays, newest first. Each has its cancellation token, and its parameters with ages
    /// such as `2h` turned into absolute times.
    pub(crate) replays: VecDeque<(ReplayJob, CancellationToken, Params)>,
    /// The time that is shown as the end of the newest replay up to now, and the position at which
    /// that replay really ends. "Publish" repeats the time, and must end at the same position.
    pub(crate) replay_end: Option<(String, Position)>,
    /// The results of operators' recent actions, newest first. Each has a random id, which the
    /// redirect after the action carries, so that the next page can show the result.
    pub(crate) outcomes: VecDeque<(String, Outcome)>,
    tasks: JoinSet<()>,
}

/// The console of one route.
pub(crate) struct Console {
    pub(crate) demo: Option<Arc<Demo>>,
    pub(crate) database: Semaphore,
    pub(crate) requests: Arc<Semaphore>,
    memory: Mutex<MemoryState>,
    group: tokio::sync::Mutex<GroupSnapshot>,
    /// Asks the background task to read the consumers' checkpoints and counts. A member has no such
    /// task, because the task would keep the member's connections open.
    wants_progress: Option<Notify>,
}

impl Console {
    pub(crate) fn new(demo: Option<Arc<Demo>>) -> Self {
        Self {
            demo,
            database: Semaphore::new(DATABASE_PERMITS),
            requests: Arc::new(Semaphore::new(REQUEST_PERMITS)),
            memory: Mutex::default(),
            group: tokio::sync::Mutex::default(),
            wants_progress: Some(Notify::new()),
        }
    }

    pub(crate) fn for_member() -> Self {
        let requests = Arc::new(Semaphore::new(MEMBER_PERMITS));
        Self { requests, wants_progress: None, ..Self::new(None) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, MemoryState> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Spawns work that must continue even if the client disconnects.
    pub(crate) fn spawn(&self, work: BoxFuture<'static, ()>) {
        let tasks = &mut self.lock().tasks;
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    /// Records samples for the charts when the relay has read the consumers' checkpoints and
    /// counts. Also starts such a read when a page asks for one.
    pub(crate) async fn follow_progress(&self, route: &RouteHandle, metrics: &Metrics) {
        let mut started = route.started.clone();
        loop {
            // The error is ignored, because the last value stays readable after its sender is
            // dropped.
            drop(started.wait_for(Result::is_ok).await);
            let Ok(running) = started.borrow_and_update().clone() else { return };
            tokio::select! {
                () = self.follow_relay(route, &running, metrics) => return,
                // The demo replaces a relay that it has killed.
                Ok(()) = started.changed() => {}
            }
        }
    }

    async fn follow_relay(&self, route: &RouteHandle, running: &RunningRelay, metrics: &Metrics) {
        let mut progress = running.progress.subscribe();
        let mut next_reading = Instant::now();
        progress.mark_changed();
        let read_on_demand = async {
            while let Some(wanted) = &self.wants_progress {
                wanted.notified().await;
                // A failed read stores its error in `progress`, where the pages find it.
                let _ = running.read_progress().await;
                tokio::time::sleep(PROGRESS_PAUSE).await;
            }
        };
        let record = async {
            while progress.changed().await.is_ok() {
                let latest = progress.borrow().clone();
                if latest.at.is_some() && latest.error.is_none() && Instant::now() >= next_reading {
                    next_reading = Instant::now() + READING_EVERY;
                    self.record_readings(route, &latest, &metrics.list_series());
                }
            }
        };
        tokio::join!(read_on_demand, record);
    }

    pub(crate) fn record_readings(
        &self,
        route: &RouteHandle,
        progress: &ProgressSnapshot,
        series: &[metrics::Series],
    ) {
        let config = route.config.borrow().clone();
        let at = progress.at.unwrap_or_default();
        let mut totals = sum_by_consumer(&progress.rows);
        let mut readings = BTreeMap::new();
        for sink in &config.sinks {
            let name = sink.options.name.as_str();
            let total = totals.remove(&sink.options.name).unwrap_or_default();
            let published = postrider_host::to_f64(total.published);
            let lag_seconds = total.lag(at).as_secs_f64();
            let latency = find_latency(series, config.route(), name);
            readings.insert(name.to_owned(), Sample { at, published, lag_seconds, latency });
        }
        let started = route.started.borrow().clone();
        let mut memory = self.lock();
        memory.series.record(readings);
        let Ok(running) = started else { return };
        for name in config.sinks.iter().map(|sink| &sink.options.name) {
            let counts = running.status.count_attempts(name);
            memory.series.record_failures(name.as_str(), counts.refusals, counts.retries);
        }
    }

    /// Asks for a new read of the consumers' checkpoints and counts. Returns its result if it
    /// arrives in time, or else the cached one.
    pub(crate) async fn refresh_progress(&self, running: &RunningRelay) -> ProgressSnapshot {
        let mut progress = running.progress.subscribe();
        if let Some(wanted) = &self.wants_progress {
            wanted.notify_one();
            let _ = timeout(PROGRESS_WAIT, progress.changed()).await;
        } else {
            let _ = timeout(GROUP_TIMEOUT, running.read_progress()).await;
        }
        progress.borrow().clone()
    }

    /// Returns the leases and the number of parked dead letters. If they can't be read, returns the
    /// cached values.
    pub(crate) async fn read_group(
        &self,
        running: &RunningRelay,
        group: &GroupName,
        may_be_old: bool,
    ) -> GroupSnapshot {
        let requested_at = Instant::now();
        let mut cached = self.group.lock().await;
        let letters = running.progress.borrow().rows.iter().map(|row| row.parked).sum();
        // Bypass the cache if it has no parked dead letter but new dead letters have appeared, so
        // that the first parked one is reported at once.
        let may_be_old = may_be_old && (cached.parked > 0 || letters <= cached.letters);
        let max_age = if may_be_old { GROUP_MAX_AGE } else { Duration::ZERO };
        // A request that waited for the lock reuses the result that the lock's holder has read.
        if cached.attempted_at.is_some_and(|attempted_at| attempted_at + max_age > requested_at) {
            return cached.clone();
        }
        let store = &running.opened.store;
        let parked = select_parked();
        let read = async {
            tokio::try_join!(store.leases.leases(group), store.dead_letters.count(&parked))
        };
        if let Ok(Ok((leases, parked))) = timeout(GROUP_TIMEOUT, read).await {
            (cached.leases, cached.parked) = (leases, parked);
        }
        (cached.letters, cached.attempted_at) = (letters, Some(Instant::now()));
        cached.clone()
    }
}

/// Returns the filter for all parked dead letters.
pub(crate) fn select_parked() -> DeadLetterFilter {
    DeadLetterFilter { state: Some(DeadLetterState::Parked), ..DeadLetterFilter::default() }
}
