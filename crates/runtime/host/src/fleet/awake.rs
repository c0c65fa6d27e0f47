//! One run of a member's relay, from waking to its end.
//!
//! Invariant: a run ends within a bounded time after it is asked to stop, so a relay that hangs
//! still frees its connections.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use postrider_adapter::LogStatus;
use postrider_core::{ActiveControl, Notice, codes};
use postrider_relay::{Fault, RelayStatus, SinkSnapshot, SinkState};
use tokio_util::sync::CancellationToken;

use super::board::Row;
use super::recount::recount_awake;
use super::schedule::Activity;
use super::summary::Counts;
use crate::error::to_notice;
use crate::handle::RouteHandle;
use crate::local_metrics::{LocalMetrics, capture};
use crate::progress::sum_by_consumer;
use crate::route::Route;
use crate::running::{ProgressSnapshot, RunningRelay};

/// The time after `drain_timeout` for releasing leases and closing sinks.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);
/// A fault is reported once it has lasted this long. The relay itself recovers from a shorter
/// fault, such as one lost connection.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// A database that neither answers nor fails counts as down after this long. It may only be slow,
/// and restarting the relay would add to its load.
const SILENT_FOR: Duration = Duration::from_secs(30);
/// A sink counts as behind once this much write-ahead log lies beyond its checkpoint. An idle
/// sink's checkpoint may lag by less.
const LONG_LOG_BYTES: u64 = 64 << 20;

/// The running relay of a member that is awake.
pub(super) struct AwakeRelay {
    pub(super) route: RouteHandle,
    pub(super) stop: CancellationToken,
    pub(super) metrics: Arc<LocalMetrics>,
    /// The relay's status. It is kept after the relay has ended, so that the final counts can be
    /// read.
    status: Option<RelayStatus>,
    /// The number of events that the relay had published at the last observation.
    published: u64,
}

/// What the fleet's event loop learns from one look at a member's running relay.
pub(super) struct Observation {
    pub(super) activity: Activity,
    /// Whether the relay as a whole cannot use its database.
    pub(super) is_disconnected: bool,
    /// The controls in force. `None` while the relay may not have read them yet.
    pub(super) controls: Option<Arc<[ActiveControl]>>,
}

impl AwakeRelay {
    /// Returns the relay's handle, and the future that delivers until `stop` is cancelled.
    pub(super) fn start(
        route: Route,
        metrics: Arc<LocalMetrics>,
    ) -> (Self, BoxFuture<'static, Result<(), Notice>>) {
        let stop = CancellationToken::new();
        let handle = route.handle();
        let run = capture(Some(Arc::clone(&metrics)), deliver(route, stop.clone()).boxed());
        (Self { route: handle, stop, metrics, status: None, published: 0 }, run)
    }

    /// Copies the relay's counts, lag and any lasting failure to `row`, the member's status.
    /// Returns `None` while the relay starts.
    pub(super) fn observe(&mut self, row: &mut Row) -> Option<Observation> {
        let started = self.route.started.borrow();
        let progress = match &*started {
            Ok(running) => {
                self.status = Some(running.status.clone());
                // A relay that stops gives up its partitions, and then reports no attempts.
                if !self.stop.is_cancelled() {
                    show_attempts(row, running);
                }
                if let Some(problems) = &*running.attention.borrow() {
                    row.source_problem = problems.first().cloned();
                }
                Some((running.progress.borrow().clone(), running.log.borrow().clone()))
            }
            Err(notice) => {
                // A `[[route]]` keeps retrying its source, and reports the error of each attempt.
                if started.has_changed() && !self.stop.is_cancelled() {
                    row.failure = Some(notice.clone());
                }
                None
            }
        };
        drop(started);
        let status = self.status.as_ref()?;
        let snapshot = status.snapshot();
        let sum = |count: fn(&SinkSnapshot) -> u64| snapshot.sinks.iter().map(count).sum::<u64>();
        let published = sum(|sink| sink.published);
        let before = std::mem::replace(&mut self.published, published);
        row.snapshot.published += published.saturating_sub(before);
        let (progress, log) = progress?;
        if let Some(log) = &log {
            row.slots = list_slots(log);
        }
        show_progress(&mut row.snapshot.counts, &progress, &snapshot.sinks);
        row.counted_at = progress.at.or(row.counted_at);
        let faults = status.list_faults();
        let lasting =
            faults.iter().find(|it| it.lasted >= REPORT_AFTER && it.code != codes::EVENT_STUCK);
        if let Some(Fault { code, cause, text, .. }) = lasting {
            row.failure = Some(cause.unwrap_or(code).notice(text.clone()));
        }
        let has_joined = faults.iter().all(|fault| fault.sink.is_some());
        if has_joined {
            row.snapshot.counts.pauses = sum(|sink| sink.pauses);
        }
        let is_counted = progress.at.is_some() || progress.error.is_some();
        let finished = published + sum(|sink| sink.parked + sink.filtered);
        let can_read = has_joined && faults.iter().all(|fault| fault.cause.is_none());
        let log = if can_read { log.as_ref() } else { None };
        let mut flowing = snapshot.sinks.iter().filter(|sink| sink.state == SinkState::Flowing);
        let stall = flowing.find_map(|sink| {
            find_failing_event(sink, &progress).or_else(|| find_unread_log(sink, &progress, log?))
        });
        let activity = Activity {
            finished,
            stall,
            is_joining: !has_joined,
            is_busy: sum(|sink| sink.outstanding) > 0 || !is_counted || !faults.is_empty(),
            has_fault: lasting.is_some() || (row.failure.is_some() && !faults.is_empty()),
            is_visited: Arc::strong_count(&row.visits) > 1,
        };
        let is_disconnected = lasting.is_some_and(|fault| {
            fault.sink.is_none() && (fault.cause.is_some() || fault.lasted >= SILENT_FOR)
        });
        let has_controls = has_joined || status.revision() > 0;
        let controls = has_controls.then(|| status.watch_controls().borrow().clone());
        Some(Observation { activity, is_disconnected, controls })
    }
}

/// Detects a sink that confirms some events and keeps failing others. Returns a hash of the sink's
/// checkpoint that is furthest behind, to recognise a later run that is stuck at the same place.
fn find_failing_event(sink: &SinkSnapshot, progress: &ProgressSnapshot) -> Option<u64> {
    let is_retrying = sink.failures > 0 && sink.published > 0 && sink.outstanding > 0;
    let rows = progress.rows.iter().filter(|row| is_retrying && row.consumer == sink.name);
    let row = rows.min_by_key(|row| (row.pending == 0, row.oldest_pending_at))?;
    Some(hash((row.partition.as_str(), &row.checkpoint.position)))
}

/// Detects a sink that is behind in the write-ahead log and has not been given an event yet.
/// Returns a hash of the sink's position in that log, to recognise a later run that is stuck at the
/// same place.
fn find_unread_log(
    sink: &SinkSnapshot,
    progress: &ProgressSnapshot,
    log: &LogStatus,
) -> Option<u64> {
    let own = log.consumers.iter().find(|one| one.name == sink.name.as_str())?;
    let is_behind = own.lag_bytes >= Some(LONG_LOG_BYTES)
        || progress.rows.iter().any(|row| row.consumer == sink.name && row.pending > 0);
    (is_behind && sink.calls + sink.outstanding + sink.parked == 0 && !sink.is_paused)
        .then(|| hash(&own.place))
}

fn list_slots(log: &LogStatus) -> Vec<String> {
    let own = log.consumers.iter().filter_map(|one| Some(one.slot.as_ref()?.name.clone()));
    let own = Vec::from_iter(own);
    if own.is_empty() { vec![log.slot.clone()] } else { own }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

/// Updates the failing sinks. Each wake of a member starts a new relay, so a sink keeps its mark
/// until that relay has tried it.
fn show_attempts(row: &mut Row, running: &RunningRelay) {
    let is_member = row.spec.as_ref().is_some_and(|spec| spec.member().is_some());
    let attempts = running.list_attempts();
    let before = std::mem::take(&mut row.failing_sinks);
    for sink in running.status.snapshot().sinks {
        let recent = attempts.get(&sink.name).copied().unwrap_or_default();
        let is_untried = is_member && recent.all == 0 && sink.published == 0;
        if recent.is_failing() || (is_untried && before.contains(&sink.name)) {
            row.failing_sinks.insert(sink.name);
        }
    }
}

fn show_progress(counts: &mut Counts, progress: &ProgressSnapshot, sinks: &[SinkSnapshot]) {
    let Some(at) = progress.at else { return };
    let totals = sum_by_consumer(&progress.rows);
    let own = || sinks.iter().filter_map(|sink| Some((sink, totals.get(&sink.name)?)));
    counts.pending = own().map(|(sink, total)| total.pending.max(sink.outstanding)).sum();
    counts.dead_letters = own().map(|(_, total)| total.parked).sum();
    let lags = own().map(|(sink, total)| total.lag(at).max(sink.since_progress));
    counts.lag = lags.max().unwrap_or_default();
}

async fn deliver(mut route: Route, stop: CancellationToken) -> Result<(), Notice> {
    let limit = route.handle().config.borrow().relay.drain_timeout + CLOSE_WITHIN;
    let Some(prepared) = stop.run_until_cancelled(route.prepare()).await else { return Ok(()) };
    prepared.map_err(|error| to_notice(&error))?;
    let recount = recount_awake(route.handle());
    tokio::select! {
        never = recount => match never {},
        result = route.run(stop.clone()) => result.map_err(|error| to_notice(&error)),
        // Dropping the relay acts like a crash: its leases expire, and the next run starts at the
        // checkpoints.
        () = stop.cancelled().then(|()| tokio::time::sleep(limit)) => Err(codes::NET_CONNECT
            .notice("the relay did not stop in time; its database or a sink does not answer")),
    }
}
