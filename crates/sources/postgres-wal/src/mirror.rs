//! A copy of the checkpoints outside of the source's database.
//!
//! What lives here: when the copy is written, by whom and how far it is behind. What does not:
//! where it is put (`mirror/file.rs`, `mirror/database.rs`), and what follows from it at the next
//! start (`mirror/adopt.rs`).
//! Invariant: a copy says only what was durable in the source's database before; writing it holds
//! up no checkpoint and no sink, and failing at it ends neither.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use postrider_core::{Backoff, ConsumerName, Error, ErrorKind, HeldLease, Result, Retry};
use postrider_postgres_replication::Lsn;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use uuid::Uuid;

use crate::config::WalConfig;
use crate::history::{self, History};
use crate::ledger::Delivered;
use crate::shared::{Books, Wal};
use database::MirrorDatabase;
use facts::{Facts, Owner};
use file::MirrorFile;
use kept::{Kept, Seal, Update};

mod adopt;
mod database;
mod facts;
mod file;
mod kept;
mod report;
mod sealing;

pub(crate) use adopt::Beginning;
pub use report::{MirrorReport, MirroredConsumer};

/// The copy is written at most so often.
const EVERY: Duration = Duration::from_secs(1);
/// First and longest wait after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Longest time for one writing, or one reading.
const WITHIN: Duration = Duration::from_secs(10);
/// How long the end of a relay waits for the last writing.
const LAST_WITHIN: Duration = Duration::from_secs(3);

enum Target {
    File(Arc<MirrorFile>),
    Database(MirrorDatabase),
}

/// What is to be copied next.
struct Next {
    books: Arc<Books>,
    lease: Arc<HeldLease>,
    moves: u64,
    parks: u64,
}

/// What the source's database says to a seal.
struct Sealed {
    seal: Uuid,
    identity: String,
    database: String,
    written_ms: u64,
    /// All that was written before the seal lies below.
    logged: Lsn,
}

/// What is known of one consumer's copy.
struct Due {
    books: Arc<Books>,
    /// Under which its checkpoint was written last.
    lease: Option<Arc<HeldLease>>,
    /// Since when its checkpoint is further than the copy, and how often it moved.
    since: Option<Instant>,
    moves: u64,
    /// How often the checkpoint was about to pass dead letters, how many of these the copy knows,
    /// and where the log was when it did.
    parks: u64,
    parks_known: u64,
    parked_by: Lsn,
    /// The copy has one of these seals: the first is known to be written.
    seals: Vec<Uuid>,
    over: Option<Uuid>,
}

/// The copy of an outbox's checkpoints.
pub(crate) struct Mirror {
    target: Target,
    due: Mutex<HashMap<ConsumerName, Due>>,
    changed: Notify,
    /// One writing at a time; what it knows of timelines.
    writing: tokio::sync::Mutex<HashMap<u32, History>>,
}

impl Mirror {
    /// Returns `None` if the settings ask for no copy.
    ///
    /// # Errors
    /// `Permanent` for an address that is none.
    pub(crate) fn new(options: &WalConfig) -> Result<Option<Self>> {
        let target = match (&options.mirror_file, &options.mirror_database) {
            (Some(path), _) => Target::File(Arc::new(MirrorFile::new(path.clone()))),
            (None, Some(database)) => Target::Database(MirrorDatabase::new(database)?),
            (None, None) => return Ok(None),
        };
        let writing = tokio::sync::Mutex::new(HashMap::new());
        Ok(Some(Self { target, due: Mutex::default(), changed: Notify::new(), writing }))
    }

    fn due(&self) -> MutexGuard<'_, HashMap<ConsumerName, Due>> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where it is, without secrets.
    fn shown(&self) -> String {
        match &self.target {
            Target::File(file) => format!("the copy in {}", file.shown()),
            Target::Database(database) => format!("the copy in {}", database.shown()),
        }
    }

    /// Whether the copy can be read and written.
    ///
    /// # Errors
    /// `Permanent`, with where it is and what to do: nobody asked for a copy that is not made.
    pub(crate) fn ready<'a>(&'a self, wal: &'a Wal) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let facts = Facts::of(wal, "").await?;
            let owner = facts.owner;
            let looked = async {
                match &self.target {
                    Target::File(file) => on_disk(file, move |file| file.ready(&owner)).await,
                    Target::Database(database) => database.ready(&owner, facts.system).await,
                }
            };
            in_time(looked).await.map_err(|error| {
                Error::permanent(format!(
                    "{} can't be used: {}; put that right, or take the mirror out of [source]",
                    self.shown(),
                    error.chain()
                ))
            })
        })
    }

    fn list<'a>(&'a self, owner: &'a Owner) -> BoxFuture<'a, Result<Vec<(String, Kept)>>> {
        Box::pin(async move {
            let listed = async {
                let owner = owner.clone();
                match &self.target {
                    Target::File(file) => on_disk(file, move |file| file.list(&owner)).await,
                    Target::Database(database) => database.list(&owner).await,
                }
            };
            in_time(listed).await
        })
    }

    /// Whether it had a copy of the consumer, which is gone now.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) async fn forget(&self, wal: &Wal, consumer: &ConsumerName) -> Result<bool> {
        let owner = Facts::of(wal, "").await?.owner;
        let _alone = self.writing.lock().await;
        self.due().remove(consumer);
        let name = consumer.as_str().to_owned();
        let forgotten = async {
            match &self.target {
                Target::File(file) => on_disk(file, move |file| file.forget(&owner, &name)).await,
                Target::Database(database) => database.forget(&owner, &name).await,
            }
        };
        in_time(forgotten).await
    }

    /// The consumer's checkpoint is about to pass dead letters, which are durable.
    pub(crate) fn passes_letters(&self, consumer: &ConsumerName) {
        if let Some(due) = self.due().get_mut(consumer) {
            due.parks += 1;
        }
    }

    /// Another copy of the database answers: what is due was durable in the one before.
    pub(crate) async fn met_another(&self) {
        self.writing.lock().await.clear();
        self.due().values_mut().for_each(|due| due.since = None);
    }

    /// The consumer's checkpoint has moved, durably.
    pub(crate) fn moved(&self, consumer: &ConsumerName, books: &Arc<Books>, lease: &HeldLease) {
        {
            let mut all = self.due();
            let Some(due) = all.get_mut(consumer).filter(|due| Arc::ptr_eq(&due.books, books))
            else {
                return;
            };
            if due.lease.as_deref() != Some(lease) {
                let (group, partition) = (lease.group().clone(), lease.partition().clone());
                let (holder, epoch) = (lease.holder().clone(), lease.epoch());
                let own = HeldLease::granted(group, partition, holder, epoch);
                due.lease = Some(Arc::new(own));
            }
            due.moves += 1;
            due.since.get_or_insert_with(Instant::now);
        }
        self.changed.notify_one();
    }

    /// How far the copy is behind each consumer that this process serves.
    pub(crate) fn behind(&self) -> Vec<(ConsumerName, Duration)> {
        let all = self.due();
        let behind = |due: &Due| due.since.map_or(Duration::ZERO, |since| since.elapsed());
        all.iter().map(|(consumer, due)| (consumer.clone(), behind(due))).collect()
    }

    fn is_due(&self) -> bool {
        self.due().values().any(|due| due.since.is_some())
    }

    /// Writes what is durable now, of all consumers whose copy is behind.
    ///
    /// # Cancellation
    /// What was not done is done by the next call.
    fn write<'a>(&'a self, wal: &'a Wal) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut histories = self.writing.lock().await;
            let (mut entries, mut written, mut owner) = (Vec::new(), Vec::new(), None);
            for consumer in self.all_due() {
                let Some(Next { books, lease, moves, parks }) = self.next_of(&consumer) else {
                    continue;
                };
                let delivered = books.ledger().delivered().clone();
                let Some(place) = delivered.place else { continue };
                let history = match histories.entry(place.timeline) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(free) => free.insert(history::read(wal, place.timeline).await?),
                };
                let began = Instant::now();
                match self.seal(wal, &consumer, &books, &lease, &place).await {
                    Ok(sealed) => {
                        let Sealed { seal, identity, database, written_ms, logged } = sealed;
                        let parked_by = self.parked_by(&consumer, &books, parks, logged);
                        let seal = Seal { identity, seal, written_ms, history, parked_by };
                        entries.extend(self.entry(&consumer, &delivered, seal));
                        owner = Some(Owner::of(wal, &database));
                        written.push((consumer, books, moves, began));
                    }
                    // Another relay's checkpoints are that one's to copy.
                    Err(error) if error.kind() == ErrorKind::Fenced => {
                        self.given_up(&consumer, &books)
                    }
                    Err(error) => return Err(error),
                }
            }
            let Some(owner) = owner else { return Ok(()) };
            let left = self.put(owner, entries.clone()).await?;
            for (at, (consumer, books, moves, began)) in written.into_iter().enumerate() {
                if let (false, Some(entry)) = (left.contains(&at), entries.get(at)) {
                    self.done(&consumer, &books, entry.kept.seal, moves, began);
                }
            }
            match left.first().and_then(|at| entries.get(*at)) {
                None => Ok(()),
                Some(entry) => Err(Error::permanent(format!(
                    "what is there of {} is further than its checkpoint: another relay has \
                     written it",
                    entry.consumer
                ))),
            }
        })
    }

    fn all_due(&self) -> Vec<ConsumerName> {
        let all = self.due();
        let behind = all.iter().filter(|(_, due)| due.since.is_some());
        behind.map(|(consumer, _)| consumer.clone()).collect()
    }

    fn next_of(&self, consumer: &ConsumerName) -> Option<Next> {
        let all = self.due();
        let due = all.get(consumer)?;
        let (books, lease) = (Arc::clone(&due.books), Arc::clone(due.lease.as_ref()?));
        Some(Next { books, lease, moves: due.moves, parks: due.parks })
    }

    fn entry(
        &self,
        consumer: &ConsumerName,
        delivered: &Delivered,
        seal: Seal<'_>,
    ) -> Option<Update> {
        let over = self.due().get(consumer).and_then(|due| due.over);
        let kept = Kept::of(delivered, seal)?;
        Some(Update { consumer: consumer.as_str().to_owned(), kept, over })
    }

    async fn put(&self, owner: Owner, entries: Vec<Update>) -> Result<Vec<usize>> {
        match &self.target {
            Target::File(file) => on_disk(file, move |file| file.write(&owner, &entries)).await,
            Target::Database(database) => database.write(&owner, &entries).await,
        }
    }

    fn given_up(&self, consumer: &ConsumerName, books: &Arc<Books>) {
        let mut all = self.due();
        if let Some(due) = all.get_mut(consumer).filter(|due| Arc::ptr_eq(&due.books, books)) {
            due.since = None;
        }
    }

    fn done(
        &self,
        consumer: &ConsumerName,
        books: &Arc<Books>,
        seal: Uuid,
        moves: u64,
        began: Instant,
    ) {
        let mut all = self.due();
        if let Some(due) = all.get_mut(consumer).filter(|due| Arc::ptr_eq(&due.books, books)) {
            due.since = (due.moves != moves).then_some(began);
            due.seals = vec![seal];
            due.over = None;
        }
    }

    /// Writes the last of it, within a while: the relay is about to leave.
    pub(crate) async fn finish(&self, wal: &Wal) {
        if !self.is_due() {
            return;
        }
        let late = || Err(Error::transient("it was not written in time"));
        let written = timeout(LAST_WITHIN, self.write(wal)).await.unwrap_or_else(|_| late());
        if let Err(error) = written {
            tracing::warn!(
                error = error.chain(),
                "{} is behind the checkpoints at the end",
                self.shown()
            );
        }
    }
}

/// Keeps the copy for ever; ends with the task.
pub(crate) async fn serve(wal: Arc<Wal>, mirror: Arc<Mirror>) {
    let mut retry = Retry::new(format!("writing {}", mirror.shown()), BACKOFF);
    let started = Instant::now();
    loop {
        while !mirror.is_due() {
            mirror.changed.notified().await;
        }
        let began = Instant::now();
        match in_time(mirror.write(&wal)).await {
            Ok(()) => {
                retry.record_success();
                sleep_until(began + EVERY).await;
            }
            Err(error) => sleep(retry.record_failure(&error, started.elapsed())).await,
        }
    }
}

async fn in_time<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = || Error::transient("no answer in time");
    timeout(WITHIN, work).await.unwrap_or_else(|_| Err(late()))
}

/// Runs on a thread that may wait for a disk.
async fn on_disk<T: Send + 'static>(
    file: &Arc<MirrorFile>,
    work: impl FnOnce(&MirrorFile) -> Result<T> + Send + 'static,
) -> Result<T> {
    let file = Arc::clone(file);
    let done = tokio::task::spawn_blocking(move || {
        // A disk that does not come back is not asked a second time, nor may it write late.
        let Ok(_alone) = file.alone.try_lock() else {
            return Err(Error::transient("the disk has not answered yet"));
        };
        work(&file)
    });
    done.await.unwrap_or_else(|error| Err(Error::transient("the disk").with_source(error)))
}
