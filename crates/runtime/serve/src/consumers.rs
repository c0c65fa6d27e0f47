//! Stores the cursors of readers with `keep_cursor` as checkpoints, which retention respects like
//! those of a sink. Each write holds a lease only for its own duration.
//!
//! Invariant: a checkpoint never moves back. A successor partition gets a checkpoint only after its
//! parent is acknowledged to the end.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{
    Acquired, BatchLimit, ConsumerName, Error, ErrorKind, GroupName, HeldLease, PartitionId,
    PartitionState, Position, RelayId, RelayStore, Result, Successor, Tally,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::config::ReaderConfig;
use crate::cursor::{Cursor, FeedPosition};
use crate::database::{Database, ONE_ENTRY};
use crate::problem::{ACK_REFUSED, ApiResult, PARENT_UNFINISHED, REDISCOVER};

/// How long a server that dies during a write blocks the consumer's next write in that partition.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// How often a write asks again for a lease that another server has.
const LEASE_POLL: Duration = Duration::from_millis(50);
/// The pages in which acknowledged events are counted. Small pages read little beyond the cursor.
const COUNTED_PAGE: BatchLimit = BatchLimit { records: 128, bytes: 1 << 20 };

/// Reads and writes the checkpoints of one reader that has `keep_cursor`.
pub(crate) struct Consumer {
    name: ConsumerName,
    database: Arc<Database>,
    store: RelayStore,
    holder: RelayId,
    /// Makes the writes run one at a time. Acquiring a lease a second time would fence the write
    /// that holds the first.
    write_lock: Mutex<()>,
}

/// Returns the consumers of `readers`. Retention waits for each of them from now on.
pub(crate) async fn register_consumers(
    readers: &[ReaderConfig],
    database: &Arc<Database>,
    store: &RelayStore,
) -> Result<HashMap<ConsumerName, Consumer>> {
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
        };
        for partition in consumer.database.feed.partitions(&name).await? {
            consumer.register(&partition).await?;
        }
        all.insert(name, consumer);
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
        let write = async { self.advance(self.acquire(id).await?, &Position::START, 0).await };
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

    async fn advance(&self, lease: HeldLease, to: &Position, published: u64) -> Result<()> {
        let tally = Tally { published, ..Tally::default() };
        let written = self.store.checkpoints.advance(&lease, &self.name, to, tally).await;
        let _ = self.store.release(&lease).await;
        written
    }

    async fn finish(&self, id: &PartitionId, successors: &[Successor]) -> Result<()> {
        let lease = self.acquire(id).await?;
        let written = self.store.checkpoints.finish(&lease, &self.name, successors).await;
        let _ = self.store.release(&lease).await;
        written
    }

    async fn read(&self, id: &PartitionId) -> ApiResult<Cursor> {
        let found = self.store.checkpoints.checkpoint(&self.name, id).await;
        let (position, count) = match found.map_err(|error| self.database.report(&error))? {
            Some(checkpoint) => (checkpoint.position, checkpoint.published),
            None => (Position::START, 0),
        };
        let at = FeedPosition { partition: id.clone(), position };
        Ok(Cursor { count: Some(count), ..Cursor::new([at]) })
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
            let cursor = self.read(&ended.id).await?;
            let page = self.database.read(&cursor.positions[0], ONE_ENTRY).await?;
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
        Ok(Cursor { is_end, ..self.read(id).await? })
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

    /// Acknowledges a cursor of the whole feed in each of the consumer's partitions.
    pub(crate) async fn acknowledge_whole(&self, cursor: &Cursor) -> ApiResult<()> {
        // After a restore, the cursor may be ahead of events that the reader has not seen.
        for position in &cursor.positions {
            self.database.read(position, ONE_ENTRY).await?;
        }
        let listing = self.database.list_since(Instant::now()).await?;
        let whole = self.database.feed.whole();
        let find = |id: &PartitionId| {
            let mut positions = cursor.positions.iter();
            positions.find(|at| at.partition == *id || Some(&at.partition) == whole.as_ref())
        };
        // Parents are listed first, so they are finished before their successors begin.
        for listed in listing.iter() {
            let end = find(&listed.id);
            let mut entered = listing.iter().filter(|other| find(&other.id).is_some());
            let is_reached = end.is_some()
                || listed.state == PartitionState::Closed
                    && entered.any(|one| one.list_ancestors(&listing).any(|a| a.id == listed.id));
            let done = match end {
                // Cosmos DB's positions have no order, so its events cannot be counted.
                Some(end) if listed.id.to_numbers().is_none() => {
                    self.acknowledge(&Cursor::new([end.clone()])).await
                }
                _ if is_reached => {
                    let end = end.map(|end| &end.position);
                    self.acknowledge_until(&listed.id, end).await
                }
                _ => Ok(()),
            };
            if done != Err(PARENT_UNFINISHED) {
                done?;
            }
        }
        Ok(())
    }

    /// Acknowledges a partition up to `end`, or all of it. It reads the events again, because a
    /// checkpoint needs their number.
    async fn acknowledge_until(&self, id: &PartitionId, end: Option<&Position>) -> ApiResult<()> {
        let mut cursor = self.find(id).await?;
        let is_beyond = |at: &Position| end.is_some_and(|end| at.as_bytes() > end.as_bytes());
        while !cursor.is_end {
            let page = self.database.read(&cursor.positions[0], COUNTED_PAGE).await?;
            let covered = page.entries.iter().filter(|entry| !is_beyond(entry.position())).count();
            let stop = if is_beyond(&page.position) { end } else { None };
            cursor.positions[0].position = stop.unwrap_or(&page.position).clone();
            cursor.count = cursor.count.map(|count| count + covered as u64);
            self.acknowledge(&cursor).await?;
            if stop.is_some() || page.entries.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Moves the consumer's checkpoint to `cursor`. Repeating an acknowledgement changes nothing.
    pub(crate) async fn acknowledge(&self, cursor: &Cursor) -> ApiResult<()> {
        let _lock = self.write_lock.lock().await;
        let to = &cursor.positions[0];
        let targets = self.list_targets(&to.partition).await?;
        if targets.is_empty() {
            return Ok(());
        }
        let kept = self.read(&to.partition).await?;
        let ulids = to.position.to_ulid().ok().zip(kept.positions[0].position.to_ulid().ok());
        if to.position == Position::START || ulids.is_some_and(|(new, old)| new <= old) {
            return Ok(());
        }
        // Check that the cursor is still valid. After a restore it may be ahead of the feed, and a
        // checkpoint there would skip new events.
        let next = self.database.read(to, ONE_ENTRY).await?;
        let mut count = cursor.count.unwrap_or(0).saturating_sub(kept.count.unwrap_or(0));
        for id in &targets {
            // A failure to get the lease says nothing about the cursor, so it is reported as
            // temporary and not as `ACK_REFUSED`.
            let lease = self.acquire(id).await.map_err(|error| self.database.report(&error))?;
            let written = self.advance(lease, &to.position, std::mem::take(&mut count)).await;
            let Err(error) = written else { continue };
            let problem = self.database.report(&error);
            return Err(if error.kind() == ErrorKind::Permanent { ACK_REFUSED } else { problem });
        }
        if next.ended.is_some() {
            self.database.find_ended_state(&to.partition).await?;
            self.finish_ended_partitions().await?;
        }
        Ok(())
    }
}
