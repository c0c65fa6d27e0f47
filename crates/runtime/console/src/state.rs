//! What the console keeps between requests.
//!
//! What lives here: caches, the rings, replays and the results of changes. What does not: pages.
//! Invariant: all of it is bounded. Open tabs share one cache, so their number costs no query.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{DeadLetterFilter, DeadLetterState, GroupName, LeaseInfo, Result};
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

/// Requests that may use the database at once. The relay needs the other connections.
const DATABASE_PERMITS: usize = 2;
/// Requests that may be open at once. The listener needs its other connections for probes.
const REQUEST_PERMITS: usize = 32;
/// The part of them that one member may take, in case its database hangs.
const MEMBER_PERMITS: usize = 8;
/// A page that refreshes itself makes two queries this often: one a minute.
const GROUP_MAX_AGE: Duration = Duration::from_secs(120);
/// The overview must show even when the database hangs.
const GROUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a page waits for new progress before it shows the previous one.
const PROGRESS_WAIT: Duration = Duration::from_millis(100);
/// The pause after a read of progress that a page has asked for.
const PROGRESS_PAUSE: Duration = Duration::from_millis(500);
/// The shortest time between two readings for the rings; each copies the metrics.
const READING_EVERY: Duration = Duration::from_secs(4);
/// How many results of changes, and how many replays, are kept.
pub(crate) const KEPT: usize = 20;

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

/// What only a query can tell about the group.
#[derive(Clone, Default)]
pub(crate) struct GroupSnapshot {
    pub(crate) leases: Vec<LeaseInfo>,
    pub(crate) parked: u64,
    /// The number of all dead letters at the last try.
    letters: u64,
    tried: Option<Instant>,
}

/// What is kept in memory alone.
#[derive(Default)]
pub(crate) struct MemoryState {
    pub(crate) series: Series,
    /// Newest first, each with its cancellation token, and its parameters with fixed times.
    pub(crate) replays: VecDeque<(ReplayJob, CancellationToken, Params)>,
    /// Newest first, each with a random name.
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
    /// `None` for a member: a task that read for it would keep its connections open.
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

    /// Runs work that must go on when its client goes away.
    pub(crate) fn spawn(&self, work: BoxFuture<'static, ()>) {
        let tasks = &mut self.lock().tasks;
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    /// Fills the rings from each read of progress, and reads it when a page asks for that.
    pub(crate) async fn follow_progress(&self, route: &RouteHandle, metrics: &Metrics) {
        let mut started = route.started.clone();
        loop {
            // The value stays readable even if its sender is gone.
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
                // Pages find an error in `progress`.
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
        self.lock().series.record(readings);
    }

    /// Asks for new progress, and returns it if it comes soon, or else the previous one.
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

    /// Returns the leases and the number of parked dead letters. If they can't be read, they stay
    /// old.
    pub(crate) async fn read_group(
        &self,
        running: &RunningRelay,
        group: &GroupName,
        may_be_old: bool,
    ) -> GroupSnapshot {
        let asked = Instant::now();
        let mut facts = self.group.lock().await;
        let letters = running.progress.borrow().rows.iter().map(|row| row.parked).sum();
        // The first parked dead letter must not wait for the cache.
        let may_be_old = may_be_old && (facts.parked > 0 || letters <= facts.letters);
        let max_age = if may_be_old { GROUP_MAX_AGE } else { Duration::ZERO };
        // Requests that waited for the lock share the read of its holder.
        if facts.tried.is_some_and(|tried| tried + max_age > asked) {
            return facts.clone();
        }
        let store = &running.opened.store;
        let state = Some(DeadLetterState::Parked);
        let parked = DeadLetterFilter { state, ..DeadLetterFilter::default() };
        let read = async {
            tokio::try_join!(store.leases.leases(group), store.dead_letters.count(&parked))
        };
        if let Ok(Ok((leases, parked))) = timeout(GROUP_TIMEOUT, read).await {
            (facts.leases, facts.parked) = (leases, parked);
        }
        (facts.letters, facts.tried) = (letters, Some(Instant::now()));
        facts.clone()
    }
}
