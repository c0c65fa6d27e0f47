//! Stores how far each named reader has come as checkpoints, which retention respects like those of
//! a sink. Each write holds a lease only for its own duration.
//!
//! Invariant: a checkpoint passes only events before a cursor that the reader has sent back, never
//! events that it has only received. A successor partition gets a checkpoint only after its parent
//! is acknowledged to the end.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Duration;

use postrider_core::{
    Acquired, ConsumerName, Error, ErrorKind, EventFilter, Feed, GroupName, HeldLease, PartitionId,
    PartitionState, Position, RelayId, RelayStore, Result, Successor, Tally, lock,
};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep};

use crate::config::ReaderConfig;
use crate::cursor::{Cursor, FeedPosition};
use crate::database::{Database, ONE_ENTRY};
use crate::problem::{ACK_REFUSED, ApiResult, PARENT_UNFINISHED, Problem, REDISCOVER};
use crate::sent_cursors::{Lane, Reach, SentCursors, find_slowest};
use crate::slice::Slice;

/// How long a server that dies during a write blocks the consumer's next write in that partition.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// How often a write asks again for a lease that another server has.
const LEASE_POLL: Duration = Duration::from_millis(50);

/// Reads and writes the checkpoints of one reader.
pub(crate) struct Consumer {
    name: ConsumerName,
    database: Arc<Database>,
    store: RelayStore,
    holder: RelayId,
    /// Makes the writes run one at a time. Acquiring a lease a second time would fence the write
    /// that holds the first.
    write_lock: Mutex<()>,
    sent: StdMutex<SentCursors>,
    /// Signals that `sent` has a cursor that is not saved yet.
    unsaved: Notify,
}

/// Makes retention wait for `readers` from now on, even if no server runs yet.
///
/// # Errors
/// The errors of the store.
pub async fn register_readers(
    feed: Arc<dyn Feed>,
    store: &RelayStore,
    readers: &[ReaderConfig],
) -> Result<()> {
    register_consumers(readers, &Arc::new(Database::new(feed)), store).await.map(drop)
}

/// Returns the consumers of `readers`. Retention waits for each of them from now on.
pub(crate) async fn register_consumers(
    readers: &[ReaderConfig],
    database: &Arc<Database>,
    store: &RelayStore,
) -> Result<HashMap<ConsumerName, Arc<Consumer>>> {
    let holder = RelayId::new(format!("serve-{}", uuid::Uuid::new_v4().simple()))?;
    let mut all = HashMap::new();
    for reader in readers {
        let Some(name) = reader.consumer() else { continue };
        let consumer = Consumer {
            name: name.clone(),
            database: Arc::clone(database),
            store: store.clone(),
            holder: holder.clone(),
            write_lock: Mutex::default(),
            sent: StdMutex::default(),
            unsaved: Notify::new(),
        };
        for partition in consumer.database.feed.partitions(&name).await? {
            consumer.register(&partition).await?;
        }
        all.insert(name, Arc::new(consumer));
    }
    Ok(all)
}

impl Consumer {
    /// Writes the first checkpoint in a partition, unless there is one.
    async fn register(&self, id: &PartitionId) -> Result<()> {
        let find = || self.store.checkpoints.checkpoint(&self.name, id);
        if find().await?.is_some() {
            return Ok(());
        }
        let write = async { self.advance(self.acquire(id).await?, &Position::START).await };
        let written: Result<()> = write.await;
        // A failed write is harmless if a checkpoint exists: another server may have registered
        // the consumer and advanced it.
        if find().await?.is_some() { Ok(()) } else { written }
    }

    /// Takes the lease for one write. A failure to release it is harmless, because it expires.
    async fn acquire(&self, partition: &PartitionId) -> Result<HeldLease> {
        let name = &self.name;
        let group = GroupName::new(name.as_str())?;
        let deadline = Instant::now() + 2 * LEASE_TTL;
        while Instant::now() < deadline {
            match self.store.leases.acquire(&group, partition, &self.holder, LEASE_TTL).await? {
                Acquired::Held(lease) => return Ok(lease),
                Acquired::Busy { .. } => sleep(LEASE_POLL).await,
            }
        }
        Err(Error::transient(format!(
            "cannot save the cursor of consumer {name}: another process holds its lease"
        )))
    }

    /// The checkpoint counts no events, because that would mean to read all of them again.
    async fn advance(&self, lease: HeldLease, to: &Position) -> Result<()> {
        let written =
            self.store.checkpoints.advance(&lease, &self.name, to, Tally::default()).await;
        let _ = self.store.release(&lease).await;
        written
    }

    async fn finish(&self, id: &PartitionId, successors: &[Successor]) -> Result<()> {
        let lease = self.acquire(id).await?;
        let written = self.store.checkpoints.finish(&lease, &self.name, successors).await;
        let _ = self.store.release(&lease).await;
        written
    }

    async fn read(&self, id: &PartitionId) -> ApiResult<FeedPosition> {
        let found = self.store.checkpoints.checkpoint(&self.name, id).await;
        let found = found.map_err(|error| self.database.report(&error))?;
        let position = found.map_or(Position::START, |checkpoint| checkpoint.position);
        Ok(FeedPosition { partition: id.clone(), position })
    }

    /// Returns the partitions that the consumer has to read now.
    async fn list_current(&self) -> ApiResult<Vec<PartitionId>> {
        let listed = self.database.feed.partitions(&self.name).await;
        listed.map_err(|error| self.database.report(&error))
    }

    /// Moves the consumer on to the successors of each ended partition in which it has nothing left
    /// to read. Returns the partitions that the consumer has to read afterwards.
    async fn finish_ended_partitions(&self) -> ApiResult<Vec<PartitionId>> {
        let listing = self.database.list_known().await?;
        let mut current = self.list_current().await?;
        for ended in listing.iter().filter(|listed| listed.state != PartitionState::Open) {
            if !current.contains(&ended.id) {
                continue;
            }
            let page = self.database.read(&self.read(&ended.id).await?, ONE_ENTRY).await?;
            if page.entries.is_empty()
                && let Some(successors) = page.ended
            {
                let finished = self.finish(&ended.id, &successors).await;
                finished.map_err(|error| self.database.report(&error))?;
                current = self.list_current().await?;
            }
        }
        Ok(current)
    }

    /// Returns whether the consumer has finished a partition. Fails if the consumer has not
    /// finished the partition's ancestors yet.
    async fn is_finished(&self, id: &PartitionId) -> ApiResult<bool> {
        let current = self.finish_ended_partitions().await?;
        if current.contains(id) {
            return Ok(false);
        }
        let listing = self.database.list_recent().await?;
        let listed = listing.iter().find(|listed| listed.id == *id).ok_or(REDISCOVER)?;
        if listed.list_ancestors(&listing).any(|ancestor| current.contains(&ancestor.id)) {
            return Err(PARENT_UNFINISHED);
        }
        // If the listing does not show the partition as closed, it was split, and the reader must
        // repeat the discovery.
        (listed.state == PartitionState::Closed).then_some(true).ok_or(REDISCOVER)
    }

    /// Returns the cursor after all that the consumer has acknowledged in a partition.
    pub(crate) async fn find(&self, id: &PartitionId) -> ApiResult<Cursor> {
        let _lock = self.write_lock.lock().await;
        let is_end = self.is_finished(id).await?;
        Ok(Cursor { is_end, is_kept: true, ..Cursor::new([self.read(id).await?]) })
    }

    /// Returns the partitions whose checkpoints an acknowledgement in partition `id` moves. That is
    /// `id` itself, or its children if it was split while the reader handled the page, or none if
    /// the consumer has finished it.
    async fn list_targets(&self, id: &PartitionId) -> ApiResult<Vec<PartitionId>> {
        if self.list_current().await?.contains(id) {
            return Ok(vec![id.clone()]);
        }
        let listing = self.database.list_since(Instant::now()).await?;
        if !listing.iter().any(|listed| listed.id == *id && listed.state == PartitionState::Split) {
            let is_finished = self.is_finished(id).await?;
            return Ok(Vec::from_iter((!is_finished).then(|| id.clone())));
        }
        let current = self.finish_ended_partitions().await?;
        let children = listing.iter().filter(|listed| {
            current.contains(&listed.id) && listed.list_ancestors(&listing).any(|a| a.id == *id)
        });
        Ok(children.map(|listed| listed.id.clone()).collect())
    }

    /// Returns whether the checkpoint of a partition already covers `position`.
    async fn has_passed(&self, id: &PartitionId, position: &Position) -> ApiResult<bool> {
        let kept = self.read(id).await?.position;
        let feed = &self.database.feed;
        // On Cosmos DB, a position after the same events can tell of a later, empty read.
        let is_behind =
            feed.is_at_or_after(&kept, position) && !feed.is_at_or_after(position, &kept);
        Ok(is_behind || kept == *position)
    }

    async fn write(&self, id: &PartitionId, to: &Position) -> ApiResult<()> {
        // A failure to get the lease says nothing about the cursor, so it is reported as temporary
        // and not as `ACK_REFUSED`.
        let lease = self.acquire(id).await.map_err(|error| self.database.report(&error))?;
        self.advance(lease, to).await.map_err(|error| {
            let problem = self.database.report(&error);
            if error.kind() == ErrorKind::Permanent { ACK_REFUSED } else { problem }
        })
    }

    /// Moves the consumer's checkpoint to a position of one partition. Repeating an acknowledgement
    /// changes nothing.
    pub(crate) async fn acknowledge(&self, to: &FeedPosition) -> ApiResult<()> {
        lock(&self.sent).record_explicit();
        let _lock = self.write_lock.lock().await;
        let targets = self.list_targets(&to.partition).await?;
        if targets.is_empty() || self.has_passed(&to.partition, &to.position).await? {
            return Ok(());
        }
        // Check that the cursor is still valid. After a restore it may be ahead of the feed, and a
        // checkpoint there would skip new events.
        let next = self.database.read(to, ONE_ENTRY).await?;
        for id in &targets {
            self.write(id, &to.position).await?;
        }
        if next.ended.is_some() {
            self.database.find_ended_state(&to.partition).await?;
            self.finish_ended_partitions().await?;
        }
        Ok(())
    }

    /// Acknowledges a cursor of the whole feed in each of the consumer's partitions.
    pub(crate) async fn acknowledge_whole(&self, cursor: &Cursor) -> ApiResult<()> {
        lock(&self.sent).record_explicit();
        // After a restore, the cursor may be ahead of events that the reader has not seen.
        for position in &cursor.positions {
            self.database.read(position, ONE_ENTRY).await?;
        }
        self.save(&[Lane::from_whole(cursor)]).await
    }

    /// Notes the cursor of a request, once a read has accepted it.
    pub(crate) fn record_sent(&self, filter: &EventFilter, slice: Option<Slice>, cursor: &Cursor) {
        if lock(&self.sent).record(filter, slice, cursor) {
            self.unsaved.notify_one();
        }
    }

    /// Saves the cursors that the reader has sent, at most once in each `interval`. No request
    /// waits for that, and a cursor that is lost in a stop only delays retention.
    pub(crate) async fn keep_saving(&self, interval: Duration) {
        loop {
            self.unsaved.notified().await;
            // The pause comes first, so that a new server meets all of the reader's lanes.
            sleep(interval).await;
            let lanes = lock(&self.sent).list_lanes();
            if self.save(&lanes).await.is_err_and(Problem::is_temporary) {
                self.unsaved.notify_one();
            }
        }
    }

    /// Moves each checkpoint to the slowest of `lanes`, and on into the successors of partitions
    /// that end there.
    async fn save(&self, lanes: &[Lane]) -> ApiResult<()> {
        let _lock = self.write_lock.lock().await;
        let listing = self.database.list_since(Instant::now()).await?;
        let mut visited = HashSet::new();
        loop {
            let mut current = self.finish_ended_partitions().await?;
            current.retain(|id| visited.insert(id.clone()));
            let mut has_ended = false;
            for listed in listing.iter().filter(|listed| current.contains(&listed.id)) {
                has_ended |= listed.state != PartitionState::Open;
                if let Some(reach) = find_slowest(lanes, listed, &listing, &*self.database.feed) {
                    self.save_reach(&listed.id, reach).await?;
                }
            }
            if !has_ended {
                return Ok(());
            }
        }
    }

    async fn save_reach(&self, id: &PartitionId, reach: Reach<'_>) -> ApiResult<()> {
        let find_head = || self.database.find_head(id, Instant::now());
        let position = match reach {
            Reach::End => find_head().await?.position,
            Reach::At(position) if self.has_passed(id, position).await? => return Ok(()),
            // A position of the whole feed can be beyond a partition's head.
            Reach::At(position) if self.database.feed.whole().is_some() => {
                let head = find_head().await?.position;
                if position.as_bytes() > head.as_bytes() { head } else { position.clone() }
            }
            Reach::At(position) => position.clone(),
        };
        let to = FeedPosition { partition: id.clone(), position };
        if self.has_passed(id, &to.position).await? {
            return Ok(());
        }
        // The database may have been restored since the reader sent this position.
        self.database.read(&to, ONE_ENTRY).await?;
        self.write(id, &to.position).await
    }
}
