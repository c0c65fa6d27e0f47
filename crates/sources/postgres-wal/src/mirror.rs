//! Keeps one copy of the checkpoints outside of the source's database.
//!
//! Invariant: a mirror holds only checkpoints that the source's database has stored. A slow or
//! failing mirror delays no checkpoint, no sink and no other mirror.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{Backoff, ConsumerName, Error, ErrorKind, HeldLease, Notice, Result, Retry};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use crate::config::MirrorTarget;
use crate::history::{self, History};
use crate::shared::{SharedTracker, Wal};
use entry::{MirrorEntry, MirrorTag, MirrorUpdate};
use facts::{Owner, SourceInfo};
use target::{MirrorStorage, report_timeout, with_timeout};

mod adopt;
mod database;
mod entry;
mod facts;
mod file;
mod report;
mod sealing;
mod set;
mod target;

pub(crate) use adopt::StartMode;
pub use report::{MirrorReport, MirrorState, MirroredConsumer};
pub(crate) use set::Mirrors;

/// The shortest time between two writes to a mirror.
const EVERY: Duration = Duration::from_secs(1);
/// First and longest wait after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// How long a stopping relay waits for its last write to a mirror.
const LAST_WITHIN: Duration = Duration::from_secs(3);

/// What is needed to mirror one consumer's current checkpoint.
struct NextWrite {
    tracker: Arc<SharedTracker>,
    lease: Arc<HeldLease>,
    move_count: u64,
}

/// A consumer's checkpoint that is ready to be written to the mirror: its seal is already in the
/// source's database.
struct PendingWrite {
    consumer: ConsumerName,
    tracker: Arc<SharedTracker>,
    move_count: u64,
    began: Instant,
    owner: Owner,
    entry: MirrorEntry,
}

/// Which checkpoint in the mirror a write may replace even if it is ahead of the new checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReplacePolicy {
    Nothing,
    /// The mirrored checkpoint that has this seal.
    Sealed(Uuid),
    /// Any mirrored checkpoint of the consumer, because the mirror could not be read when the
    /// reader started.
    Unread,
}

/// What this process knows about one consumer's checkpoint in a mirror.
struct ConsumerState {
    tracker: Arc<SharedTracker>,
    /// The lease under which the consumer's last checkpoint was written.
    lease: Option<Arc<HeldLease>>,
    /// When the checkpoint got ahead of the mirror; `None` while the mirror is up to date.
    behind_since: Option<Instant>,
    /// How often the checkpoint has moved. It shows whether it moved again during a write.
    move_count: u64,
    /// The seals that the checkpoint in the mirror may have: first the seal that the mirror was
    /// last known to hold, then those of writes with an unknown outcome.
    seals: Vec<Uuid>,
    replace: ReplacePolicy,
}

/// One copy of an outbox's checkpoints.
struct Mirror {
    name: String,
    /// The file's path or the database's hosts, without secrets.
    location: String,
    target: MirrorStorage,
    tag: MirrorTag,
    /// The prefixes that identify the other mirrors' seals. When this mirror stores its own seals
    /// in the source's database, it leaves those in place.
    other_tags: Vec<String>,
    consumers: Mutex<HashMap<ConsumerName, ConsumerState>>,
    /// Why the last check or write of the mirror's file or database failed.
    failure: Mutex<Option<Notice>>,
    changed: Notify,
    /// Held during each write, so that writes do not overlap.
    writing: tokio::sync::Mutex<()>,
    /// A cache of each timeline's history. It is locked while seals are written, but never while
    /// the mirror's file or database is accessed.
    histories: tokio::sync::Mutex<HashMap<u32, History>>,
}

impl Mirror {
    /// Creates a mirror. `tags` are the prefixes that identify the seals of each of the outbox's
    /// mirrors.
    fn new(name: String, config: MirrorTarget, tags: &[MirrorTag]) -> Result<Self> {
        let (target, location) = MirrorStorage::new(config)?;
        let tag = MirrorTag::from_name(&name);
        let others = tags.iter().filter(|other| **other != tag);
        Ok(Self {
            name,
            location,
            target,
            tag,
            other_tags: others.map(|other| other.to_hex()).collect(),
            consumers: Mutex::default(),
            failure: Mutex::default(),
            changed: Notify::new(),
            writing: tokio::sync::Mutex::default(),
            histories: tokio::sync::Mutex::default(),
        })
    }

    fn consumers(&self) -> MutexGuard<'_, HashMap<ConsumerName, ConsumerState>> {
        self.consumers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn failure(&self) -> MutexGuard<'_, Option<Notice>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_failing(&self) -> bool {
        self.failure().is_some()
    }

    /// Records the outcome of an access to the mirror's file or database. After a failure,
    /// [`serve`] checks it again.
    fn record(&self, outcome: &Result<()>) {
        *self.failure() = outcome.as_ref().err().map(Error::to_notice);
        self.changed.notify_one();
    }

    /// Returns the mirror's name and location, without secrets.
    fn describe(&self) -> String {
        format!("mirror {} ({})", self.name, self.location)
    }

    /// Removes the consumer's checkpoint from the mirror, and returns whether there was one.
    async fn forget(&self, owner: Owner, consumer: &ConsumerName) -> Result<bool> {
        let _alone = self.writing.lock().await;
        self.consumers().remove(consumer);
        self.target.forget(owner, consumer.as_str().to_owned()).await
    }

    /// Discards the pending writes after a failover or a restore, because their checkpoints belong
    /// to the replaced database.
    async fn discard_pending(&self) {
        self.histories.lock().await.clear();
        self.consumers().values_mut().for_each(|state| state.behind_since = None);
    }

    /// Records that the consumer's stored checkpoint has moved.
    fn record_checkpoint(
        &self,
        consumer: &ConsumerName,
        tracker: &Arc<SharedTracker>,
        lease: &HeldLease,
    ) {
        let mut all = self.consumers();
        let Some(state) = find_state(&mut all, consumer, tracker) else { return };
        if state.lease.as_deref() != Some(lease) {
            let group = lease.group().clone();
            let partition = lease.partition().clone();
            let own = HeldLease::granted(group, partition, lease.holder().clone(), lease.epoch());
            state.lease = Some(Arc::new(own));
        }
        state.move_count += 1;
        state.behind_since.get_or_insert_with(Instant::now);
        drop(all);
        self.changed.notify_one();
    }

    /// Returns how far the mirror is behind, for each consumer of this process.
    fn measure_lag(&self) -> Vec<(ConsumerName, Duration)> {
        let all = self.consumers();
        let lag = |since: Option<Instant>| since.map_or(Duration::ZERO, |since| since.elapsed());
        all.iter().map(|(consumer, state)| (consumer.clone(), lag(state.behind_since))).collect()
    }

    fn is_due(&self) -> bool {
        self.consumers().values().any(|state| state.behind_since.is_some())
    }

    /// Writes to the mirror each stored checkpoint that it does not have yet.
    ///
    /// # Cancellation
    /// The next call writes whatever a dropped call has left out.
    fn write<'a>(&'a self, wal: &'a Wal) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let _alone = self.writing.lock().await;
            if self.is_failing() {
                // A mirror that was unreachable at startup may still lack its table. The check
                // creates it.
                let checked = self.target.check(&SourceInfo::read(wal, "").await?).await;
                self.record(&checked);
                checked?;
            }
            let pending = with_timeout(self.seal_due(wal)).await?;
            let written = self.put(&pending).await;
            written.inspect_err(|error| *self.failure() = Some(error.to_notice()))
        })
    }

    /// Writes a seal to the source's database for each checkpoint that the mirror does not have
    /// yet.
    async fn seal_due(&self, wal: &Wal) -> Result<Vec<PendingWrite>> {
        let mut histories = self.histories.lock().await;
        let mut pending = Vec::new();
        for consumer in self.list_due() {
            let Some(NextWrite { tracker, lease, move_count }) = self.next_write(&consumer) else {
                continue;
            };
            let delivered = tracker.lock().delivered().clone();
            let Some(checkpoint) = delivered.checkpoint else { continue };
            let history = match histories.entry(checkpoint.timeline) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => free.insert(history::read(wal, checkpoint.timeline).await?),
            };
            let Some(entry) = MirrorEntry::from_delivered(&delivered, history, self.tag) else {
                continue;
            };
            let began = Instant::now();
            match self.write_seal(wal, &consumer, &tracker, &lease, &entry).await {
                Ok((seal, owner)) => {
                    let entry = entry.complete(seal);
                    let write = PendingWrite { consumer, tracker, move_count, began, owner, entry };
                    pending.push(write);
                }
                // Another relay holds the lease now, and mirrors this consumer's checkpoints
                // itself.
                Err(error) if error.kind() == ErrorKind::Fenced => {
                    self.abandon_write(&consumer, &tracker)
                }
                Err(error) => return Err(error),
            }
        }
        Ok(pending)
    }

    async fn put(&self, pending: &[PendingWrite]) -> Result<()> {
        let Some(first) = pending.first() else { return Ok(()) };
        let mut entries = Vec::new();
        for one in pending {
            let consumer = one.consumer.as_str().to_owned();
            let replaces = self.find_replaceable(one).await?;
            entries.push(MirrorUpdate { consumer, entry: one.entry.clone(), replaces });
        }
        let refused = self.target.write(first.owner.clone(), entries).await?;
        for (_, one) in pending.iter().enumerate().filter(|(at, _)| !refused.contains(at)) {
            self.finish_write(one);
        }
        match refused.first().and_then(|at| pending.get(*at)) {
            None => Ok(()),
            Some(one) => Err(Error::permanent(format!(
                "the mirror has a newer checkpoint for {} than this relay; another relay wrote to \
                 the mirror",
                one.consumer
            ))),
        }
    }

    /// Returns the seal of the checkpoint in the mirror that `new` may replace even if that
    /// checkpoint is ahead of `new`.
    async fn find_replaceable(&self, new: &PendingWrite) -> Result<Option<Uuid>> {
        let replace = self.consumers().get(&new.consumer).map(|state| state.replace);
        Ok(match replace {
            None | Some(ReplacePolicy::Nothing) => None,
            Some(ReplacePolicy::Sealed(seal)) => Some(seal),
            Some(ReplacePolicy::Unread) => {
                let mut stored = self.target.list(&new.owner).await?.into_iter();
                let own = stored.find(|(name, entry)| {
                    name == new.consumer.as_str() && entry.system == new.entry.system
                });
                own.map(|(_, entry)| entry.seal)
            }
        })
    }

    fn list_due(&self) -> Vec<ConsumerName> {
        let all = self.consumers();
        let behind = all.iter().filter(|(_, state)| state.behind_since.is_some());
        behind.map(|(consumer, _)| consumer.clone()).collect()
    }

    fn next_write(&self, consumer: &ConsumerName) -> Option<NextWrite> {
        let all = self.consumers();
        let state = all.get(consumer)?;
        let tracker = Arc::clone(&state.tracker);
        let lease = Arc::clone(state.lease.as_ref()?);
        Some(NextWrite { tracker, lease, move_count: state.move_count })
    }

    fn abandon_write(&self, consumer: &ConsumerName, tracker: &Arc<SharedTracker>) {
        if let Some(state) = find_state(&mut self.consumers(), consumer, tracker) {
            state.behind_since = None;
        }
    }

    fn finish_write(&self, written: &PendingWrite) {
        let PendingWrite { consumer, tracker, move_count, began, entry, .. } = written;
        if let Some(state) = find_state(&mut self.consumers(), consumer, tracker) {
            // The mirror is still behind if the checkpoint moved during the write, unless
            // `discard_pending` was called meanwhile.
            state.behind_since =
                state.behind_since.and((state.move_count != *move_count).then_some(*began));
            state.seals = vec![entry.seal];
            state.replace = ReplacePolicy::Nothing;
        }
    }

    /// Writes the pending checkpoints before the relay stops, and logs a failure or a timeout.
    async fn finish(&self, wal: &Wal) {
        if !self.is_due() {
            return;
        }
        let written = timeout(LAST_WITHIN, self.write(wal)).await;
        if let Err(error) = written.unwrap_or_else(|_| Err(report_timeout())) {
            tracing::warn!(
                event = "wal_mirror_behind",
                error = error.chain(),
                code = error.code_id(),
                "{} is behind the checkpoints: the relay could not update it before stopping",
                self.describe()
            );
        }
    }
}

/// Returns the consumer's state, unless it belongs to a newer reader of the consumer than the one
/// that owns `tracker`.
fn find_state<'a>(
    all: &'a mut HashMap<ConsumerName, ConsumerState>,
    consumer: &ConsumerName,
    tracker: &Arc<SharedTracker>,
) -> Option<&'a mut ConsumerState> {
    all.get_mut(consumer).filter(|state| Arc::ptr_eq(&state.tracker, tracker))
}

/// Keeps the mirror up to date until the task is cancelled.
async fn serve(wal: Arc<Wal>, mirror: Arc<Mirror>) {
    let mut retry = Retry::new(format!("writing {}", mirror.describe()), BACKOFF);
    let started = Instant::now();
    loop {
        while !mirror.is_due() && !mirror.is_failing() {
            mirror.changed.notified().await;
        }
        let began = Instant::now();
        match mirror.write(&wal).await {
            Ok(()) => {
                retry.record_success();
                sleep_until(began + EVERY).await;
            }
            Err(error) => sleep(retry.record_failure(&error, started.elapsed())).await,
        }
    }
}
