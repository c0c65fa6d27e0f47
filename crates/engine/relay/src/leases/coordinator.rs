//! Shares partitions among the live relays of a group.
//!
//! Invariant: a worker, the task that delivers one partition, runs only under a lease that is being
//! renewed, and a lease is released only after its worker has ended.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Acquired, Backoff, Clock, Error, ErrorKind, LaterEvents, LeaseInfo, Notice, PartitionId,
    RelayId, RelayStore, Result, Retry,
};
use tokio::task::{JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::controls::ControlReader;
use crate::leases::free_partition::FreePartitionMonitor;
use crate::leases::keeper::{ActiveLease, LatestNews, LeaseSet, RenewalContext};
use crate::leases::shares::{Share, find_drain};
use crate::leases::trust::Trust;
use crate::metrics::{self, Labels};
use crate::options::RelayOptions;
use crate::status::RelayStatus;
use crate::status::parked_alarm::ParkedAlarm;

/// How often a relay that holds all partitions checks the group.
const HOLDING_POLL: Duration = Duration::from_millis(250);
/// The wait after a permanent error of the database. It is long because an operator has to act, and
/// the server may log each attempt.
const REFUSED_POLL: Duration = Duration::from_secs(1);
/// The shortest time between two reads of the live relays.
const JOIN_AT_MOST_EVERY: Duration = Duration::from_millis(100);

/// A relay that holds every partition lists the partitions at least this often. It rarely needs to,
/// because new partitions appear only when a partition ends, and the relay notices that end.
const LIST_AT_LEAST_EVERY: Duration = Duration::from_secs(60);

/// Why the task that worked on a partition ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkExit {
    /// The lease may be released.
    Done,
    /// Another relay may hold the lease now.
    LeaseLost,
}

/// The work on partitions: a relay's or a subscription's.
#[async_trait]
pub(crate) trait Work: Send + Sync + 'static {
    /// Saves where the new consumers start. No partition is acquired before that has succeeded.
    async fn save_starts(&self) -> Result<()>;

    /// Returns the partitions that need a worker, in a stable order.
    async fn list_partitions(&self) -> Result<Vec<PartitionId>>;

    /// Returns whether every consumer has a checkpoint in each partition that it has to read. Until
    /// then the database does not know all consumers, and pruning could delete their events. Work
    /// that never prunes can keep the default.
    async fn has_begun(&self) -> Result<bool> {
        Ok(false)
    }

    /// Returns the source's delayed events, which wait for their `not_before` time, if the source
    /// supports them.
    fn later_events(&self) -> Option<Arc<dyn LaterEvents>>;

    /// Returns a number that changes when the list of partitions may have changed.
    fn revision(&self) -> u64 {
        0
    }

    /// Works on one partition until `stop` is cancelled or the lease ends. `partitions` is the
    /// number of all partitions.
    async fn run(&self, held: ActiveLease, partitions: usize, stop: CancellationToken) -> WorkExit;
}

pub(crate) struct Coordinator {
    store: RelayStore,
    clock: Arc<dyn Clock>,
    options: RelayOptions,
    work: Arc<dyn Work>,
    status: RelayStatus,
    lease_set: Arc<LeaseSet>,
    news: Arc<LatestNews>,
    workers: JoinSet<(PartitionId, WorkExit)>,
    stops: HashMap<PartitionId, CancellationToken>,
    members: Vec<RelayId>,
    partitions: Vec<PartitionId>,
    /// The value of [`Work::revision`] when the partitions were last listed.
    revision: u64,
    controls: ControlReader,
    share: Share,
    joined_at: Option<Duration>,
    /// When the last `join` was answered. A lease renewal from before that time may list a relay
    /// that has left.
    members_read_at: Duration,
    /// Whether startup is complete. After that, no error ends the relay.
    has_started: bool,
    has_saved_starts: bool,
    listed_at: Duration,
    /// When the leases are next read.
    poll_at: Duration,
    /// Partitions whose lease was just lost, and when they may be acquired again.
    cooldowns: HashMap<PartitionId, Duration>,
    retry: Retry,
    free_monitor: FreePartitionMonitor,
}

impl Coordinator {
    pub(crate) fn new(context: RenewalContext, work: Arc<dyn Work>) -> Self {
        let RenewalContext { status, store, clock, options, lease_set, news } = context;
        Self {
            controls: ControlReader::new(store.clone(), status.controls().clone()),
            share: Share::default(),
            revision: 0,
            store,
            clock,
            options,
            work,
            status,
            lease_set,
            news,
            workers: JoinSet::new(),
            stops: HashMap::new(),
            members: Vec::new(),
            partitions: Vec::new(),
            joined_at: None,
            members_read_at: Duration::ZERO,
            has_started: false,
            has_saved_starts: false,
            listed_at: Duration::ZERO,
            poll_at: Duration::ZERO,
            cooldowns: HashMap::new(),
            retry: Retry::new("database access", Backoff::fixed(HOLDING_POLL)),
            free_monitor: FreePartitionMonitor::default(),
        }
    }

    /// Keeps this relay's share of the partitions until `stop` is cancelled, and then hands all
    /// partitions over.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<()> {
        let labels = Labels::new(&self.options);
        let mut exported_at = Duration::ZERO;
        let mut exported = self.status.snapshot();
        let mut parked_alarm = ParkedAlarm::default();
        while !stop.is_cancelled() {
            let wait = match self.rebalance(&stop).await {
                Ok(wait) => {
                    self.retry.record_success();
                    self.status.set_group_problem(self.explain_unready());
                    wait
                }
                Err(error) => self.handle_error(error)?,
            };
            let now = self.clock.elapsed();
            if now.saturating_sub(exported_at) >= Duration::from_secs(1) {
                exported_at = now;
                let snapshot = self.status.snapshot();
                let controls = self.controls.get();
                let drain = find_drain(&controls, &self.options.relay);
                metrics::export_group(&labels, self.members.len(), self.partitions.len(), drain);
                metrics::export(&labels, &snapshot);
                metrics::clear_removed_sinks(&labels, &exported, &snapshot);
                parked_alarm.check(&labels, &snapshot, now);
                exported = snapshot;
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                Some(ended) = self.workers.join_next(), if !self.workers.is_empty() => {
                    self.handle_worker_exit(ended);
                }
                () = self.clock.sleep(wait) => {}
            }
        }
        self.hand_over().await;
        metrics::export(&labels, &self.status.snapshot());
        Ok(())
    }

    fn explain_unready(&self) -> Option<Notice> {
        let controls = self.controls.get();
        let relay = &self.options.relay;
        let drain = find_drain(&controls, relay).map(|drain| {
            let origin = drain.describe_origin();
            Notice::from(format!("the relay was drained {origin}"))
                .with_remedy(format!("stop it, or run postrider resume --relay {relay}"))
        });
        let problem = drain.or_else(|| self.controls.problem.clone());
        problem.or_else(|| self.free_monitor.reason.clone())
    }

    /// Returns the wait before the next attempt. A permanent error during startup ends the relay.
    fn handle_error(&mut self, error: Error) -> Result<Duration> {
        let lasting = !error.is_retryable() && error.kind() != ErrorKind::Fenced;
        if lasting && !self.has_started && !self.options.wait_at_start {
            return Err(error);
        }
        self.free_monitor = FreePartitionMonitor::default();
        let reason = error.to_notice().prefixed("cannot use the database: ");
        self.status.set_group_problem(Some(reason));
        let wait = self.retry.record_failure(&error, self.clock.elapsed());
        Ok(if lasting { REFUSED_POLL } else { wait })
    }

    fn handle_worker_exit(&mut self, ended: Result<(PartitionId, WorkExit), JoinError>) {
        match ended {
            Ok((partition, exit)) => {
                self.stops.remove(&partition);
                if exit == WorkExit::LeaseLost {
                    // Wait before acquiring the lease again. A sink that is fenced again at once
                    // would otherwise cause a busy loop.
                    let again_at = self.clock.elapsed() + HOLDING_POLL;
                    self.cooldowns.insert(partition, again_at);
                }
                // A finished partition may have successors to work on.
                self.joined_at = None;
                self.poll_at = Duration::ZERO;
            }
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => {}
        }
    }

    /// Acquires or hands over partitions to reach this relay's share. Returns the wait until the
    /// next call.
    async fn rebalance(&mut self, stop: &CancellationToken) -> Result<Duration> {
        if !self.has_saved_starts {
            self.work.save_starts().await?;
            self.has_saved_starts = true;
        }
        let now = self.clock.elapsed();
        // A relay without a partition has nothing to pause, and may get no more `News`. If polls
        // are rare, it reads the controls with each poll.
        let is_idle = self.stops.is_empty() && !self.poll_at.is_zero();
        let reported = self.news.get(now).filter(|_| !is_idle).and_then(|news| news.revision);
        if (!is_idle || now >= self.poll_at)
            && self.controls.is_due(reported, now)
            && self.controls.poll(reported, now).await?
        {
            self.update_share();
        }
        let is_aside = *self.status.aside().borrow();
        if is_aside && self.stand_aside(now).await? {
            return Ok(HOLDING_POLL);
        }
        let due = self.joined_at.is_none_or(|at| now >= at + self.options.renew_every());
        let recent = self.recent_members(now);
        if let Some(members) = recent.filter(|members| due || *members != self.members) {
            self.update_members(members, now).await?;
        } else if due {
            self.join(now).await?;
        }
        if self.stops.len() >= self.partitions.len() {
            self.free_monitor = FreePartitionMonitor::default();
            return Ok(HOLDING_POLL);
        }
        if now < self.poll_at {
            return Ok(HOLDING_POLL.min(self.poll_at - now));
        }
        let leases = self.store.leases.leases(&self.options.group).await?;
        let mut free = self.list_free(&leases);
        let may_join = self.joined_at.is_none_or(|at| now >= at + JOIN_AT_MOST_EVERY);
        if !free.is_empty() && self.find_wanted(&free).is_none() && may_join {
            // Partitions are free, but this relay already has its share. Their last holder may have
            // left the group, which raises the share, so read the live relays again.
            self.join(now).await?;
            free = self.list_free(&leases);
        }
        if self.find_wanted(&free).is_some() {
            // The partition's last holder may have released it because of a control that this relay
            // has not seen yet.
            self.read_controls(now).await?;
        }
        while let Some(at) = self.find_wanted(&free)
            && !stop.is_cancelled()
        {
            self.acquire(free.remove(at), stop).await?;
        }
        self.release_extra();
        self.free_monitor.record(&free, &self.options, now);
        let shortest = self.store.leases.poll_interval();
        let wait = self.compute_idle_wait(&leases);
        if wait > shortest {
            self.poll_at = self.clock.elapsed() + wait;
        }
        Ok(shortest)
    }

    /// Hands all partitions over and stays out of the group, so that relays of every release raise
    /// their shares. Returns false, and ends that, if no other relay would do the work.
    async fn stand_aside(&mut self, now: Duration) -> Result<bool> {
        let options @ RelayOptions { group, relay, .. } = &self.options;
        if !self.members.is_empty() && now < self.members_read_at + options.renew_every() / 2 {
            return Ok(true);
        }
        self.members = self.store.leases.relays(group).await?;
        self.joined_at = None;
        let controls = self.controls.get();
        if self.members.iter().all(|one| one == relay || find_drain(&controls, one).is_some()) {
            self.status.aside().send_replace(false);
            return Ok(false);
        }
        self.stops.values().for_each(CancellationToken::cancel);
        // A renewal during the hand-over can put this relay on the list again.
        if self.members.contains(relay) {
            self.store.leases.leave(group, relay).await?;
        }
        self.members_read_at = self.clock.elapsed();
        self.free_monitor = FreePartitionMonitor::default();
        Ok(true)
    }

    /// Returns how long the leases need no poll: at most until the first of the others' expires.
    fn compute_idle_wait(&self, leases: &[LeaseInfo]) -> Duration {
        let others = self.partitions.iter().filter(|one| !self.stops.contains_key(*one));
        let remaining = others.map(|partition| {
            let lease = leases.iter().find(|lease| lease.partition == *partition);
            let foreign = lease.filter(|lease| lease.holder != self.options.relay);
            foreign.map_or(Duration::ZERO, |lease| lease.remaining)
        });
        let longest = self.store.leases.idle_poll_interval(self.options.lease_ttl);
        remaining.min().unwrap_or_default().min(longest)
    }

    async fn read_controls(&mut self, now: Duration) -> Result<()> {
        if self.controls.read(now).await? {
            self.update_share();
        }
        Ok(())
    }

    /// Returns the live relays that the last lease renewal reported, if that renewal is recent and
    /// lists this relay.
    fn recent_members(&self, now: Duration) -> Option<Vec<RelayId>> {
        let relays = self.news.get_since(self.members_read_at, now)?.relays;
        relays.contains(&self.options.relay).then_some(relays)
    }

    async fn join(&mut self, now: Duration) -> Result<()> {
        let options = &self.options;
        let members =
            self.store.leases.join(&options.group, &options.relay, options.lease_ttl).await?;
        self.members_read_at = self.clock.elapsed();
        self.update_members(members, now).await
    }

    async fn update_members(&mut self, members: Vec<RelayId>, now: Duration) -> Result<()> {
        self.status.set_members(&members);
        self.members = members;
        // A relay without partitions always lists them again, because it has no worker that would
        // notice a change.
        let settled = self.joined_at.is_some() && self.stops.len() >= self.partitions.len().max(1);
        let revision = self.work.revision();
        if !settled || revision != self.revision || now >= self.listed_at + LIST_AT_LEAST_EVERY {
            self.partitions = self.work.list_partitions().await?;
            self.revision = revision;
            self.listed_at = now;
        }
        self.joined_at = Some(now);
        self.has_started = true;
        self.update_share();
        Ok(())
    }

    /// Returns the partitions that no relay holds, in reverse order of preference.
    fn list_free(&self, leases: &[LeaseInfo]) -> Vec<PartitionId> {
        let held = |partition: &PartitionId| {
            let lease = leases.iter().find(|lease| lease.partition == *partition);
            lease.is_some_and(|lease| {
                !lease.remaining.is_zero() && lease.holder != self.options.relay
            })
        };
        let ours = |partition: &PartitionId| self.stops.contains_key(partition);
        let now = self.clock.elapsed();
        let is_cooling_down =
            |partition: &PartitionId| self.cooldowns.get(partition).is_some_and(|at| now < *at);
        let wanted = self.partitions.iter().rev();
        let free = |partition: &&PartitionId| {
            !ours(partition) && !held(partition) && !is_cooling_down(partition)
        };
        wanted.filter(free).cloned().collect()
    }

    /// Returns the index of the next free partition that this relay should acquire.
    fn find_wanted(&self, free: &[PartitionId]) -> Option<usize> {
        free.iter().rposition(|partition| self.share.is_wanted(partition, self.stops.keys()))
    }

    fn update_share(&mut self) {
        let controls = self.controls.get();
        self.share =
            Share::compute(&self.options.relay, &self.members, &self.partitions, &controls);
        self.release_extra();
    }

    /// Stops the workers of partitions beyond this relay's share.
    fn release_extra(&self) {
        for partition in self.share.list_extra(self.stops.keys()) {
            self.stops[partition].cancel();
        }
    }

    async fn acquire(&mut self, partition: PartitionId, stop: &CancellationToken) -> Result<()> {
        let options @ RelayOptions { group, relay, lease_ttl, .. } = &self.options;
        let asked_at = self.clock.elapsed();
        let answer = self.store.leases.acquire(group, &partition, relay, *lease_ttl).await?;
        let Acquired::Held(lease) = answer else { return Ok(()) };
        let is_quiet = options.is_quiet;
        if !is_quiet {
            tracing::info!(
                event = "lease_acquired",
                %partition, epoch = lease.epoch().get(), "lease acquired"
            );
        }
        self.lease_set.warn_if_slow(asked_at, self.clock.elapsed(), options.lease_ttl);
        let trust = Arc::new(Trust::new(asked_at + options.trust_window()));
        let held = ActiveLease { lease: Arc::new(lease), trust, news: Arc::clone(&self.news) };
        self.lease_set.add(held.clone());
        // With a child token, a stop reaches the worker even while the coordinator waits for the
        // database.
        let stop = stop.child_token();
        self.stops.insert(partition.clone(), stop.clone());
        let work = Arc::clone(&self.work);
        let store = self.store.clone();
        let lease_set = Arc::clone(&self.lease_set);
        let count = self.partitions.len();
        let (status, lease_ttl) = (self.status.clone(), *lease_ttl);
        let worker = async move {
            let exit = work.run(held.clone(), count, stop).await;
            lease_set.remove(&partition);
            if exit == WorkExit::LeaseLost {
                status.record_lost_lease(&partition, lease_ttl);
            }
            if exit == WorkExit::Done
                && let Err(error) = store.release(&held.lease).await
            {
                tracing::warn!(
                    event = "lease_release_failed",
                    %partition, error = %error.chain(), code = error.code_id(),
                    "cannot release the lease; it will expire by itself"
                );
            }
            if !is_quiet {
                tracing::info!(
                    event = "worker_ended",
                    %partition, epoch = held.lease.epoch().get(), ?exit, "worker ended"
                );
            }
            (partition, exit)
        };
        self.workers.spawn(worker.in_current_span());
        Ok(())
    }

    /// Leaves the group, so that other relays raise their shares, and releases each partition as
    /// soon as it is drained. The relay's stop has already reached the workers.
    async fn hand_over(&mut self) {
        let Self { store, options, workers, .. } = self;
        let leave = async {
            if let Err(error) = store.leases.leave(&options.group, &options.relay).await {
                tracing::warn!(
                    event = "group_leave_failed",
                    error = %error.chain(), code = error.code_id(),
                    "cannot leave the group; this relay's membership will expire by itself"
                );
            }
        };
        let drained = async {
            while let Some(ended) = workers.join_next().await {
                if let Err(error) = ended
                    && error.is_panic()
                {
                    std::panic::resume_unwind(error.into_panic());
                }
            }
        };
        tokio::join!(leave, drained);
    }
}
