//! The work on one partition: a pipeline for each sink.
//!
//! Invariant: a sink's next pipeline starts only after its previous pipeline has ended, so it
//! continues at the checkpoint that the previous pipeline wrote.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    ActiveControl, Clock, ConsumerName, Control, LaterEvents, PartitionId, RelayStore, Result,
    Source,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use crate::controls::ControlWatch;
use crate::flow::reserve::MemoryReserve;
use crate::leases::coordinator::{Work, WorkExit};
use crate::leases::keeper::ActiveLease;
use crate::metrics::Labels;
use crate::options::RelayOptions;
use crate::pipeline::{self, Exit, PipelineContext};
use crate::shared::Budget;
use crate::sinks::{SinkEntry, SinkList};
use crate::start::Starter;
use crate::status::RelayStatus;
use crate::store::ops::StoreWriter;

/// A partition's share of a sink's budget is never below this.
const MIN_SHARE_BYTES: usize = 1024 * 1024;
/// How often a worker checks whether a sink that still reads the partition's predecessor has
/// finished it. Each check is one small query.
const ABSENT_SINK_POLL: Duration = Duration::from_secs(1);

pub(crate) struct RelayWork {
    pub(crate) source: Arc<dyn Source>,
    pub(crate) store: RelayStore,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) options: RelayOptions,
    pub(crate) sinks: watch::Receiver<SinkList>,
    pub(crate) status: RelayStatus,
    pub(crate) seeds: AtomicU64,
    /// How many pipelines have reached the end of their partition. Each such end may have added
    /// successor partitions.
    pub(crate) finished: AtomicU64,
}

impl RelayWork {
    fn list_sinks(&self) -> Vec<Arc<SinkEntry>> {
        self.sinks.borrow().entries.clone()
    }

    fn pipeline_context(
        &self,
        held: &ActiveLease,
        partitions: usize,
        entry: &SinkEntry,
    ) -> PipelineContext {
        let options = &entry.options;
        // With only one partition, the pipeline gets its own memory reserve for large events. It
        // then never waits for that memory, so its reader is never reopened. That matters for a
        // write-ahead log, which can only be opened at its checkpoint.
        let reserve = if partitions > 1 {
            entry.reserve.clone()
        } else {
            MemoryReserve::new(options.budget_bytes)
        };
        let share = options.budget_bytes / partitions.max(1);
        let share = share.max(MIN_SHARE_BYTES.min(options.budget_bytes));
        let status = self.status.pipeline(&options.name, held.lease.partition());
        PipelineContext {
            source: Arc::clone(&self.source),
            sink: Arc::clone(&entry.sink),
            writer: StoreWriter {
                store: self.store.clone(),
                clock: Arc::clone(&self.clock),
                lease: Arc::clone(&held.lease),
                consumer: options.name.clone(),
                status: Arc::clone(&status),
                rounds: entry.rounds.clone(),
            },
            trust: Arc::clone(&held.trust),
            news: Arc::clone(&held.news),
            controls: self.status.controls().subscribe(),
            options: options.clone(),
            limiter: entry.limiter.clone(),
            partitions,
            failures: self.status.failures(&options.name),
            outcomes: self.status.outcomes(&options.name),
            labels: Labels::new(&self.options),
            budget: Budget::claim(share, self.options.shared.clone()),
            reserve,
            outage: entry.outage.clone(),
            quota: entry.quota.clone(),
            drain_timeout: self.options.drain_timeout,
            checkpoint_every: self.options.checkpoint_every,
            status,
            relay: self.status.clone(),
            seed: self.seeds.fetch_add(1, Ordering::Relaxed),
        }
    }
}

#[async_trait]
impl Work for RelayWork {
    async fn save_starts(&self) -> Result<()> {
        let (source, clock, holder) = (&*self.source, &*self.clock, &self.options.relay);
        let starter = Starter { source, store: &self.store, clock, holder, idle_group: None };
        for entry in self.list_sinks() {
            starter.save(&entry.options.name, &entry.options.from).await?;
        }
        Ok(())
    }

    async fn list_partitions(&self) -> Result<Vec<PartitionId>> {
        let mut all = Vec::new();
        for entry in self.list_sinks() {
            for partition in self.source.partitions(&entry.options.name).await? {
                if !all.contains(&partition) {
                    all.push(partition);
                }
            }
        }
        Ok(all)
    }

    async fn has_begun(&self) -> Result<bool> {
        for entry in self.list_sinks() {
            let name = &entry.options.name;
            for partition in self.source.partitions(name).await? {
                if self.store.checkpoints.checkpoint(name, &partition).await?.is_none() {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.source.later_events()
    }

    fn revision(&self) -> u64 {
        self.sinks.borrow().revision + self.finished.load(Ordering::Relaxed)
    }

    async fn run(&self, held: ActiveLease, partitions: usize, stop: CancellationToken) -> WorkExit {
        let mut worker = Worker {
            work: self,
            held,
            partitions,
            stop,
            sinks: self.sinks.clone(),
            controls: self.status.controls().subscribe(),
            slots: BTreeMap::new(),
            running: JoinSet::new(),
        };
        let exit = worker.run().await;
        worker.slots.keys().for_each(|sink| worker.set_paused(sink, false));
        exit
    }
}

/// The state of a sink in a worker's partition. A sink has no such state while it still reads the
/// partition's predecessor.
enum SinkSlot {
    Running(Arc<SinkEntry>, CancellationToken),
    /// The sink is paused, or waits until the sink that it replaces is closed.
    Paused,
    /// The sink is halted. The number is that of the newest skip control at the time of the halt. A
    /// newer skip may remove the cause, so it restarts the sink.
    Halted(Arc<SinkEntry>, u64),
    Finished,
}

struct Worker<'a> {
    work: &'a RelayWork,
    held: ActiveLease,
    partitions: usize,
    stop: CancellationToken,
    sinks: watch::Receiver<SinkList>,
    controls: ControlWatch,
    slots: BTreeMap<ConsumerName, SinkSlot>,
    running: JoinSet<(Arc<SinkEntry>, Exit)>,
}

impl Worker<'_> {
    async fn run(&mut self) -> WorkExit {
        let stop = self.stop.clone();
        let clock = Arc::clone(&self.work.clock);
        let mut exit = WorkExit::Done;
        loop {
            let left = self.held.trust.remaining(clock.elapsed());
            let goes_on = exit == WorkExit::Done && left.is_some() && !stop.is_cancelled();
            self.sinks.mark_unchanged();
            self.controls.latest.mark_unchanged();
            let mut has_absent = false;
            if goes_on {
                self.free_slots();
                tokio::select! {
                    biased;
                    () = stop.cancelled() => continue,
                    absent = self.fill_slots() => has_absent = absent,
                }
            }
            // The worker keeps the partition after a halt or a pause, because another relay would
            // only halt or pause too.
            let is_kept = |slot: &SinkSlot| matches!(slot, SinkSlot::Paused | SinkSlot::Halted(..));
            let is_kept = self.slots.values().any(is_kept);
            if self.running.is_empty() && !(is_kept && goes_on) {
                return if left.is_none() && is_kept { WorkExit::LeaseLost } else { exit };
            }
            let wait = left.unwrap_or(ABSENT_SINK_POLL);
            let wait = if has_absent { wait.min(ABSENT_SINK_POLL) } else { wait };
            tokio::select! {
                biased;
                Some(ended) = self.running.join_next(), if !self.running.is_empty() => match ended {
                    Ok((_, Exit::LeaseLost)) => exit = WorkExit::LeaseLost,
                    Ok((entry, ended)) => self.record_exit(entry, &ended),
                    Err(error) if error.is_panic() => {
                        std::panic::resume_unwind(error.into_panic());
                    }
                    Err(_) => exit = WorkExit::LeaseLost,
                },
                () = stop.cancelled(), if !stop.is_cancelled() => {}
                Ok(()) = self.sinks.changed() => {}
                () = self.controls.wait_for_change() => {}
                () = clock.sleep(wait) => {}
            }
        }
    }

    fn record_exit(&mut self, entry: Arc<SinkEntry>, exit: &Exit) {
        let name = entry.options.name.clone();
        match exit {
            Exit::Drained | Exit::LeaseLost => self.slots.remove(&name),
            Exit::Finished => {
                self.work.finished.fetch_add(1, Ordering::Relaxed);
                self.slots.insert(name, SinkSlot::Finished)
            }
            Exit::Halted(_) => {
                let slot = SinkSlot::Halted(entry, self.find_newest_skip(&name));
                self.slots.insert(name, slot)
            }
        };
    }

    /// Drains the pipelines that may no longer run, and forgets the state of each paused or halted
    /// sink that may start again.
    fn free_slots(&mut self) {
        let sinks = self.work.list_sinks();
        let mut slots = std::mem::take(&mut self.slots);
        slots.retain(|name, slot| match slot {
            SinkSlot::Running(entry, drain) => {
                if !self.can_run(entry) {
                    drain.cancel();
                }
                true
            }
            SinkSlot::Paused => {
                let entry = sinks.iter().find(|entry| entry.options.name == *name);
                let is_paused = entry.is_some_and(|entry| !self.can_run(entry));
                self.set_paused(name, is_paused);
                is_paused
            }
            SinkSlot::Halted(entry, skip) => {
                self.can_run(entry) && self.find_newest_skip(name) <= *skip
            }
            SinkSlot::Finished => true,
        });
        self.slots = slots;
    }

    /// Starts the sinks that have reached this partition, and returns whether any sink has not. A
    /// sink that still reads the partition's predecessor must not start, or it would break key
    /// order.
    async fn fill_slots(&mut self) -> bool {
        let partition = self.held.lease.partition().clone();
        let mut has_absent = false;
        for entry in self.work.list_sinks() {
            let name = &entry.options.name;
            if self.slots.contains_key(name) {
                continue;
            }
            match self.work.source.partitions(name).await {
                Ok(partitions) if partitions.contains(&partition) => self.start(entry),
                Ok(_) => has_absent = true,
                Err(error) => {
                    tracing::warn!(
                        event = "partition_listing_failed",
                        %partition, sink = %name, error = %error.chain(),
                        code = error.code_id(),
                        "listing the source's partitions failed; retrying"
                    );
                    has_absent = true;
                }
            }
        }
        has_absent
    }

    fn start(&mut self, entry: Arc<SinkEntry>) {
        let name = entry.options.name.clone();
        // Subscribe before `can_run` is checked. A concurrent replacement of the sink then either
        // waits for this pipeline, or keeps it from starting.
        let user = entry.users.subscribe();
        if !self.can_run(&entry) {
            self.set_paused(&name, true);
            self.slots.insert(name, SinkSlot::Paused);
            return;
        }
        let drain = self.stop.child_token();
        let context = self.work.pipeline_context(&self.held, self.partitions, &entry);
        self.slots.insert(name, SinkSlot::Running(Arc::clone(&entry), drain.clone()));
        let pipeline = async move {
            let exit = pipeline::run(context, drain).await;
            drop(user);
            (entry, exit)
        };
        self.running.spawn(pipeline.in_current_span());
    }

    fn can_run(&self, entry: &Arc<SinkEntry>) -> bool {
        let name = &entry.options.name;
        let partition = self.held.lease.partition();
        let is_pause = |one: &ActiveControl| one.control.is_pause_of(name, partition);
        self.sinks.borrow().is_usable(entry) && !self.controls.latest.borrow().iter().any(is_pause)
    }

    fn find_newest_skip(&self, name: &ConsumerName) -> u64 {
        let controls = self.controls.latest.borrow();
        let skips = controls.iter().filter(|active| {
            matches!(&active.control, Control::Skip { sink, partition, .. }
                if sink == name && partition == self.held.lease.partition())
        });
        skips.map(|active| active.number).max().unwrap_or(0)
    }

    fn set_paused(&self, sink: &ConsumerName, is_paused: bool) {
        self.work.status.pipeline(sink, self.held.lease.partition()).set_paused(is_paused);
    }
}
