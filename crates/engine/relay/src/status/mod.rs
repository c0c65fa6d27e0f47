//! What a relay is doing, for `/readyz`, `/metrics` and people.
//!
//! Invariant: ready means that events can flow: nothing is pending without progress for 20 s,
//! except behind an event that is itself at fault, and reads of the source do not keep failing.

mod backlog;
mod counters;
mod failures;
mod faults;
mod lease_losses;
pub(crate) mod log_limit;
mod outcomes;
pub(crate) mod parked_alarm;
pub(crate) mod pause;
mod stuck;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use postrider_core::{
    ActiveControl, Clock, ConsumerName, ConsumerProgress, Control, EventId, Notice, PartitionId,
    RelayId, codes, lock,
};
use tokio::sync::watch;

use crate::controls::{Controls, SharedControls};

pub(crate) use counters::PipelineStatus;
pub use counters::{STALL_AFTER, SinkState};
pub use failures::RecentFailure;
pub(crate) use failures::RecentFailures;
pub use faults::Fault;
use faults::{Pipelines, UNREAD, add_pipeline_faults, add_sink_fault};
use lease_losses::LeaseLosses;
pub(crate) use outcomes::RecentOutcomes;
pub use outcomes::{AttemptCounts, DeliveryLog, RecentDelivery};
pub(crate) use stuck::OldestFailure;
pub use stuck::StuckEvent;

/// How often a relay looks whether its paused sinks have finished their calls.
const DRAIN_POLL: Duration = Duration::from_millis(20);

/// A handle to a relay's status. It can be cloned and read at any time.
#[derive(Clone)]
pub struct RelayStatus {
    clock: Arc<dyn Clock>,
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    pipelines: Mutex<Pipelines>,
    sinks: Mutex<Vec<ConsumerName>>,
    failures: Mutex<BTreeMap<ConsumerName, RecentFailures>>,
    outcomes: Mutex<BTreeMap<ConsumerName, RecentOutcomes>>,
    controls: SharedControls,
    /// Since when and why the relay can't reach its database or share the partitions.
    group_problem: Mutex<Option<(Duration, Notice)>>,
    /// The problems that the source reports although it can be read, each with the time when it
    /// began.
    source_problems: Mutex<Vec<(Duration, Notice)>>,
    /// Since when and why some sinks are not known to work.
    sink_problems: Mutex<BTreeMap<ConsumerName, (Duration, Notice)>>,
    /// Since when a batch is being pruned without success, and the last error.
    pruning: Mutex<Option<(Duration, Option<Notice>)>>,
    /// Since when pruning is known to be far behind.
    pruning_behind: Mutex<Option<Duration>>,
    lease_losses: Mutex<LeaseLosses>,
    deliveries: Mutex<DeliveryLog>,
    is_aside: watch::Sender<bool>,
    /// Whether something compares this relay with its peers, and may set `is_aside`.
    is_compared: AtomicBool,
    /// The group's live relays, as last read.
    members: Mutex<Vec<RelayId>>,
    started: AtomicBool,
}

/// The status of a relay at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The partitions that this relay works on.
    pub partitions: Vec<PartitionId>,
    /// The status of each sink, summed over its partitions.
    pub sinks: Vec<SinkSnapshot>,
    /// Whether the relay can deliver events.
    pub ready: bool,
    /// The reasons why the relay is not ready, one sentence for each [`Fault`].
    pub reasons: Vec<String>,
}

/// The status of one sink at one moment. All counts begin at the relay's start.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SinkSnapshot {
    /// The sink's name.
    pub name: ConsumerName,
    /// The number of events that the sink confirmed.
    pub published: u64,
    /// The number of confirmed events that the broker already had.
    pub duplicates: u64,
    /// The number of confirmed events that the sink has discarded, as its settings allow.
    pub discarded: u64,
    /// The number of events that became dead letters.
    pub parked: u64,
    /// The number of events that the sink's filter left out.
    pub filtered: u64,
    /// Whether events have recently had to wait for the sink's rate limit.
    pub is_rate_limited: bool,
    /// The approximate time until the next retry, if a failed event is waiting.
    pub next_retry: Option<Duration>,
    /// The number of failed attempts.
    pub failures: u64,
    /// The number of calls to the sink.
    pub calls: u64,
    /// The number of events that were read and are not yet confirmed or parked.
    pub outstanding: u64,
    /// The size in bytes of the events that were read and are not yet confirmed or stored as dead
    /// letters.
    pub in_flight_bytes: u64,
    /// For how long writes of checkpoints or dead letters have been failing, in the worst
    /// partition. Zero while the writes succeed. The relay delivers only a limited number of events
    /// meanwhile, and delivers them again after a crash.
    pub unwritten: Duration,
    /// For how long events have been pending without progress, in the worst partition.
    pub since_progress: Duration,
    /// Whether reads of a partition keep failing, or do not return its pending events.
    pub is_source_stalled: bool,
    /// How many controls pause the sink: as a whole, in one partition, or for one key.
    pub pauses: u64,
    /// Whether the sink is paused as a whole, or in a partition. A paused key does not count.
    pub is_paused: bool,
    /// The worst state of the sink in any partition.
    pub state: SinkState,
}

impl RelayStatus {
    pub(crate) fn new(clock: Arc<dyn Clock>, sinks: Vec<ConsumerName>) -> Self {
        Self { clock, inner: Arc::new(Inner { sinks: Mutex::new(sinks), ..Inner::default() }) }
    }

    pub(crate) fn pipeline(
        &self,
        sink: &ConsumerName,
        partition: &PartitionId,
    ) -> Arc<PipelineStatus> {
        Arc::clone(
            lock(&self.inner.pipelines).entry((sink.clone(), partition.clone())).or_default(),
        )
    }

    pub(crate) fn failures(&self, sink: &ConsumerName) -> RecentFailures {
        lock(&self.inner.failures).entry(sink.clone()).or_default().clone()
    }

    /// Returns this relay's last 20 failed attempts at a sink, newest first.
    pub fn list_failures(&self, sink: &ConsumerName) -> Vec<RecentFailure> {
        lock(&self.inner.failures).get(sink).map(RecentFailures::list).unwrap_or_default()
    }

    pub(crate) fn outcomes(&self, sink: &ConsumerName) -> RecentOutcomes {
        let create = || RecentOutcomes::new(&lock(&self.inner.deliveries), sink);
        lock(&self.inner.outcomes).entry(sink.clone()).or_insert_with(create).clone()
    }

    /// Makes the relay continue an earlier relay's record. Call it before the relay runs.
    pub fn set_delivery_log(&self, log: DeliveryLog) {
        *lock(&self.inner.deliveries) = log;
    }

    /// Returns the switch that makes the relay leave all work to the others in its group. The relay
    /// itself turns it off when no other relay works.
    pub fn aside(&self) -> &watch::Sender<bool> {
        &self.inner.is_aside
    }

    /// Tells the relay that the caller makes it stand aside if it fails where a peer succeeds. The
    /// relay then gives the caller time for that before it parks one refused event after another.
    pub fn begin_comparing(&self) {
        self.inner.is_compared.store(true, Ordering::Relaxed);
    }

    /// Returns whether another relay could take over, if this one were at fault.
    pub(crate) fn can_give_way(&self) -> bool {
        self.inner.is_compared.load(Ordering::Relaxed) && lock(&self.inner.members).len() > 1
    }

    pub(crate) fn set_members(&self, members: &[RelayId]) {
        members.clone_into(&mut lock(&self.inner.members));
    }

    /// Returns the group's live relays, as this relay has last read them.
    pub fn list_members(&self) -> Vec<RelayId> {
        lock(&self.inner.members).clone()
    }

    /// Records that a sink confirms events to another relay, so that it has no outage.
    pub fn record_confirmed_elsewhere(&self, sink: &ConsumerName) {
        self.outcomes(sink).record_confirmed_elsewhere(self.clock.elapsed());
    }

    /// Records the sinks that are not known to work. The relay is not ready while there is one.
    pub fn record_sink_problems(&self, problems: Vec<(ConsumerName, Notice)>) {
        let mut known = lock(&self.inner.sink_problems);
        let add_time = |(sink, problem)| {
            let since = known.get(&sink).map_or_else(|| self.clock.elapsed(), |(since, _)| *since);
            (sink, (since, problem))
        };
        *known = problems.into_iter().map(add_time).collect();
    }

    /// Records that pruning has begun a batch, or has failed with `error`.
    pub(crate) fn record_pruning(&self, error: Option<Notice>) {
        let mut pruning = lock(&self.inner.pruning);
        let (_, known) = pruning.get_or_insert((self.clock.elapsed(), None));
        *known = error.or(known.take());
    }

    pub(crate) fn clear_pruning(&self) {
        *lock(&self.inner.pruning) = None;
    }

    pub(crate) fn record_pruning_behind(&self) {
        lock(&self.inner.pruning_behind).get_or_insert(self.clock.elapsed());
    }

    pub(crate) fn clear_pruning_behind(&self) {
        *lock(&self.inner.pruning_behind) = None;
    }

    /// Returns whether this relay prunes, and is far behind.
    pub fn is_pruning_behind(&self) -> bool {
        lock(&self.inner.pruning_behind).is_some()
    }

    /// Returns the faults under which events flow all the same: pruning that keeps failing, hangs
    /// or is far behind, and leases that keep being lost.
    pub fn list_side_faults(&self) -> Vec<Fault> {
        let losses = lock(&self.inner.lease_losses).find_fault(self.clock.elapsed());
        losses.into_iter().chain(self.find_pruning_fault()).collect()
    }

    fn find_pruning_fault(&self) -> Option<Fault> {
        self.find_pruning_stall().or_else(|| {
            let lasted = self.clock.elapsed().saturating_sub((*lock(&self.inner.pruning_behind))?);
            let fault = Fault::new(lasted, "pruning is over an hour behind".to_owned().into());
            Some(Fault { code: codes::RETENTION_BEHIND, is_unready: false, ..fault })
        })
    }

    fn find_pruning_stall(&self) -> Option<Fault> {
        let (since, error) = lock(&self.inner.pruning).clone()?;
        let why = error.unwrap_or_else(|| "the database does not answer".to_owned().into());
        let lasted = self.clock.elapsed().saturating_sub(since);
        let fault = Fault::new(lasted, why.prefixed("old events are not being pruned: "));
        let code = codes::RETENTION_STALLED;
        (lasted >= STALL_AFTER).then_some(Fault { code, is_unready: false, ..fault })
    }

    /// Returns how this relay's attempts at a sink have ended.
    pub fn count_attempts(&self, sink: &ConsumerName) -> AttemptCounts {
        self.outcomes(sink).count(self.clock.elapsed())
    }

    /// Returns when a sink confirmed an event, if it is among this relay's last 8,192 deliveries to
    /// that sink.
    pub fn find_delivery(&self, sink: &ConsumerName, id: EventId) -> Option<RecentDelivery> {
        self.outcomes(sink).find_delivery(id)
    }

    pub(crate) fn controls(&self) -> &SharedControls {
        &self.inner.controls
    }

    /// Returns a receiver for the controls that this relay has read from the database. It makes no
    /// request of its own.
    pub fn watch_controls(&self) -> watch::Receiver<Arc<[ActiveControl]>> {
        self.inner.controls.latest.subscribe()
    }

    /// Returns a number that changes with each action in the history that this relay has noticed.
    pub fn revision(&self) -> u64 {
        self.inner.controls.revision.load(Ordering::Relaxed)
    }

    /// Applies the known controls under the sinks' names as they are pinned now.
    pub fn refresh_controls(&self) {
        self.inner.controls.publish();
    }

    /// Waits until the relay has read another version of what is wanted than `known`, and has
    /// stopped all that is paused. Returns that version. Cancel-safe.
    pub async fn wait_until_obeyed(&self, known: u64) -> u64 {
        let controls = &self.inner.controls;
        // The channel stays open, because `self` has its sender.
        let _ = controls.version.subscribe().wait_for(|it| *it != known && *it != 0).await;
        loop {
            let version = *controls.version.borrow();
            let latest = controls.latest.borrow().clone();
            let is_busy = lock(&self.inner.pipelines).iter().any(|((sink, partition), status)| {
                status.running.load(Ordering::Relaxed)
                    && latest.iter().any(|active| active.control.is_pause_of(sink, partition))
            });
            if !is_busy {
                return version;
            }
            self.clock.sleep(DRAIN_POLL).await;
        }
    }

    pub(crate) fn set_sinks(&self, sinks: Vec<ConsumerName>) {
        *lock(&self.inner.sinks) = sinks;
    }

    /// Forgets the halts and outages of a sink that was closed.
    pub(crate) fn clear_states(&self, sink: &ConsumerName) {
        self.outcomes(sink).forget_proof();
        let pipelines = lock(&self.inner.pipelines);
        let own = pipelines.iter().filter(|((name, _), _)| name == sink);
        own.for_each(|(_, status)| status.set_state(SinkState::Flowing));
    }

    pub(crate) fn set_group_problem(&self, problem: Option<Notice>) {
        if problem.is_none() {
            self.inner.started.store(true, Ordering::Relaxed);
        }
        let mut known = lock(&self.inner.group_problem);
        let since = known.as_ref().map_or_else(|| self.clock.elapsed(), |(since, _)| *since);
        *known = problem.map(|problem| (since, problem));
    }

    /// Reports a lost lease as the reason why the relay is not ready, because a database that hangs
    /// gives no error. If the database did give an error, that error stays the reason.
    pub(crate) fn record_lost_lease(&self, partition: &PartitionId, lease_ttl: Duration) {
        lock(&self.inner.lease_losses).record(lease_ttl, self.clock.elapsed());
        let text = format!(
            "the lease of partition {partition} was lost, and the database has not answered since"
        );
        let mut known = lock(&self.inner.group_problem);
        known.get_or_insert((self.clock.elapsed(), text.into()));
    }

    /// Records the problems that the source has although it can be read, one sentence for each. The
    /// relay keeps delivering, but is not ready until a later call passes an empty list.
    pub fn record_source_problems(&self, problems: Vec<Notice>) {
        let mut known = lock(&self.inner.source_problems);
        let add_time = |problem: Notice| {
            let same = known.iter().find(|(_, old)| old.code == problem.code);
            (same.map_or_else(|| self.clock.elapsed(), |(since, _)| *since), problem)
        };
        *known = problems.into_iter().map(add_time).collect();
    }

    /// Records a row of [`postrider_core::Checkpoints::progress`], and returns for how long this
    /// relay has made no progress for that row's sink and partition.
    ///
    /// Call this about every ten seconds. The relay then stops being ready if pending events never
    /// reach it, even though no read fails.
    pub fn record_progress(&self, progress: &ConsumerProgress) -> Duration {
        let now = self.clock.elapsed();
        let key = (progress.consumer.clone(), progress.partition.clone());
        let pipelines = lock(&self.inner.pipelines);
        let Some(status) = pipelines.get(&key) else { return Duration::ZERO };
        let pending = if status.is_waiting_for_source() { progress.pending } else { 0 };
        let before = status.measure_stall(now);
        let mut backlog = lock(&status.backlog);
        backlog.record(pending, status.count_finished(), now);
        drop(backlog);
        let stall = status.measure_stall(now);
        if before < STALL_AFTER && stall >= STALL_AFTER {
            tracing::warn!(
                event = "source_stalled",
                partition = %key.1, sink = %key.0, pending, "{UNREAD}"
            );
        }
        stall
    }

    /// Returns what keeps events from flowing: one fault for each cause. The call is cheap.
    pub fn list_faults(&self) -> Vec<Fault> {
        let Inner { pipelines, group_problem, source_problems, started, .. } = &*self.inner;
        let now = self.clock.elapsed();
        let mut group = lock(group_problem).clone();
        if !started.load(Ordering::Relaxed) {
            group.get_or_insert((now, "the relay has not joined its group yet".to_owned().into()));
        }
        let source = lock(source_problems).clone();
        let to_fault = |(since, problem)| Fault::new(now.saturating_sub(since), problem);
        let mut faults = group.into_iter().chain(source).map(to_fault).collect();
        let pipelines = lock(pipelines);
        add_pipeline_faults(&mut faults, &pipelines, &|sink| self.outcomes(sink), now);
        for (sink, problem) in lock(&self.inner.sink_problems).iter() {
            add_sink_fault(&mut faults, sink, to_fault(problem.clone()));
        }
        faults
    }

    /// Returns the relay's current status. The call is cheap.
    pub fn snapshot(&self) -> Snapshot {
        let now = self.clock.elapsed();
        let pipelines = lock(&self.inner.pipelines).clone();
        let unready = self.list_faults().into_iter().filter(|fault| fault.is_unready);
        let reasons: Vec<_> = unready.map(|fault| fault.text).collect();
        let mut partitions: Vec<PartitionId> = Vec::new();
        for ((_, partition), status) in &pipelines {
            let is_held = [&status.running, &status.paused].map(|on| on.load(Ordering::Relaxed));
            if is_held.contains(&true) && !partitions.contains(partition) {
                partitions.push(partition.clone());
            }
        }
        let names = lock(&self.inner.sinks).clone();
        let controls = self.inner.controls.latest.borrow().clone();
        let sinks = names.iter().map(|name| sum(name, &pipelines, &controls, now)).collect();
        Snapshot { partitions, sinks, ready: reasons.is_empty(), reasons }
    }
}

fn sum(
    name: &ConsumerName,
    pipelines: &Pipelines,
    controls: &Controls,
    now: Duration,
) -> SinkSnapshot {
    let pauses = controls.iter().filter(|active| {
        active.control.sink() == Some(name) && !matches!(active.control, Control::Skip { .. })
    });
    let own = pipelines.iter().filter(|((sink, _), _)| sink == name);
    let own: Vec<&PipelineStatus> = own.map(|(_, status)| &**status).collect();
    let total = |counter: fn(&PipelineStatus) -> &AtomicU64| -> u64 {
        own.iter().map(|status| counter(status).load(Ordering::Relaxed)).sum()
    };
    let write_failures = own.iter().filter_map(|status| status.write_failure(now));
    let stalls = own.iter().map(|status| status.measure_stall(now));
    SinkSnapshot {
        name: name.clone(),
        published: total(|status| &status.published),
        duplicates: total(|status| &status.duplicates),
        discarded: total(|status| &status.discarded),
        parked: total(|status| &status.parked),
        filtered: total(|status| &status.filtered),
        is_rate_limited: own.iter().any(|status| status.is_rate_limited(now)),
        next_retry: own.iter().filter_map(|status| status.next_retry(now)).min(),
        failures: total(|status| &status.failures),
        calls: total(|status| &status.calls),
        outstanding: total(|status| &status.outstanding),
        in_flight_bytes: total(|status| &status.in_flight_bytes),
        unwritten: write_failures.map(|(lasted, _)| lasted).max().unwrap_or_default(),
        since_progress: stalls.max().unwrap_or_default(),
        is_source_stalled: own.iter().any(|status| {
            status.find_read_stall(now).is_some()
                || (status.measure_stall(now) >= STALL_AFTER && status.is_waiting_for_source())
        }),
        is_paused: pauses.clone().any(|active| !matches!(active.control, Control::PauseKey { .. })),
        pauses: pauses.count() as u64,
        state: own.iter().fold(SinkState::Flowing, |worst, status| {
            // Show an outage only if its pipeline is running. A pipeline whose partition has moved
            // to another relay never records the end of the outage.
            let is_running = status.running.load(Ordering::Relaxed);
            match (worst, status.state()) {
                (_, halted @ SinkState::Halted { .. }) => halted,
                (SinkState::Flowing, outage @ SinkState::Outage { .. }) if is_running => outage,
                (worst, _) => worst,
            }
        }),
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::Error;

    use super::*;

    #[test]
    fn reads_that_keep_timing_out_are_a_stall() {
        let at = Duration::from_secs;
        let status = PipelineStatus::default();
        for (second, is_stalled) in [(30, false), (61, false), (92, true), (123, true)] {
            status.record_failed_read(at(second), at(1), &Error::transient("time-out"));
            for later in [0, 30] {
                assert_eq!(status.find_read_stall(at(second + later)).is_some(), is_stalled);
            }
        }
        assert_eq!(status.find_read_stall(at(160)), None);
    }

    #[test]
    fn a_write_that_fails_counts_from_its_first_failure_until_it_is_done() {
        let at = Duration::from_secs;
        let status = PipelineStatus::default();
        assert_eq!(status.write_failure(at(9)), None);
        status.record_write_failure(at(1), "locked".to_owned().into());
        status.record_write_failure(at(5), "gone".to_owned().into());
        assert_eq!(status.write_failure(at(31)), Some((at(30), "gone".to_owned().into())));
        status.clear_write_failure();
        assert_eq!(status.write_failure(at(32)), None);
    }

    #[test]
    fn a_hanging_write_counts_across_lost_leases_and_ends_with_the_last() {
        let at = Duration::from_secs;
        let status = PipelineStatus::default();
        for start in [0, 6, 12, 18] {
            assert_eq!(status.write_failure(at(start)), None);
            status.record_write_failure(at(start), String::new().into());
            status.set_running(false, at(start + 5));
        }
        assert_eq!(status.write_failure(at(25)).map(|(lasted, _)| lasted), Some(at(23)));
        assert_eq!(status.write_failure(at(33)), None);
        status.record_write_failure(at(40), String::new().into());
        assert_eq!(status.write_failure(at(41)), None);
    }
}
