//! The cursors that the server keeps for named readers.
//!
//! What lives here: their checkpoints, written under a lease that lasts for one write. What does
//! not: the routes. Retention counts these checkpoints like those of a sink.
//! Invariant: a checkpoint never moves back, and a successor gets one only when its parent is
//! acknowledged to its end.

use std::collections::HashMap;
use std::time::Duration;

use postrider_core::{
    Acquired, ConsumerName, Error, ErrorKind, GroupName, HeldLease, PartitionId, PartitionState,
    Position, RelayId, RelayStore, Result, Successor, Tally,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::cursor::{Cursor, FeedPosition};
use crate::database::{Database, ONE_ENTRY};
use crate::problem::{ACK_REFUSED, ApiResult, NO_CONSUMER, PARENT_UNFINISHED, REDISCOVER};

/// How long a server that dies during a write blocks the consumer's next write in that partition.
const LEASE_TTL: Duration = Duration::from_secs(5);
/// How often a write asks again for a lease that another server has.
const LEASE_POLL: Duration = Duration::from_millis(50);

/// One write under a lease.
enum Write<'a> {
    Advance(&'a Position, u64),
    Finish(&'a [Successor]),
}

/// The named consumers of one server.
pub(crate) struct Consumers {
    store: RelayStore,
    holder: RelayId,
    /// Acquiring a lease again fences the earlier one, so each consumer's writes run one at a time.
    turns: HashMap<ConsumerName, Mutex<()>>,
}

impl Consumers {
    pub(crate) fn new(
        store: RelayStore,
        names: impl Iterator<Item = ConsumerName>,
    ) -> Result<Self> {
        let holder = RelayId::new(format!("serve-{}", uuid::Uuid::new_v4().simple()))?;
        Ok(Self { store, holder, turns: names.map(|name| (name, Mutex::default())).collect() })
    }

    /// Gives each new consumer its first checkpoints, so that retention waits for it from now on.
    pub(crate) async fn register(&self, database: &Database) -> Result<()> {
        for name in self.turns.keys() {
            for partition in database.feed.partitions(name).await? {
                if self.store.checkpoints.checkpoint(name, &partition).await?.is_none() {
                    let start = Write::Advance(&Position::START, 0);
                    let written = self.write(name, &partition, start).await;
                    // Another server may have registered it and moved on.
                    if self.store.checkpoints.checkpoint(name, &partition).await?.is_none() {
                        written?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn acquire(&self, name: &ConsumerName, partition: &PartitionId) -> Result<HeldLease> {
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

    async fn write(&self, name: &ConsumerName, id: &PartitionId, write: Write<'_>) -> Result<()> {
        self.write_under(self.acquire(name, id).await?, name, write).await
    }

    async fn write_under(
        &self,
        lease: HeldLease,
        name: &ConsumerName,
        write: Write<'_>,
    ) -> Result<()> {
        let checkpoints = &self.store.checkpoints;
        let written = match write {
            Write::Advance(to, published) => {
                checkpoints.advance(&lease, name, to, Tally { published, parked: 0 }).await
            }
            Write::Finish(successors) => checkpoints.finish(&lease, name, successors).await,
        };
        // The lease also ends by itself.
        let _ = self.store.release(&lease).await;
        written
    }

    async fn read(
        &self,
        database: &Database,
        name: &ConsumerName,
        id: &PartitionId,
    ) -> ApiResult<Cursor> {
        let found = self.store.checkpoints.checkpoint(name, id).await;
        let (position, count) = match found.map_err(|error| database.report(&error))? {
            Some(checkpoint) => (checkpoint.position, checkpoint.published),
            None => (Position::START, 0),
        };
        Ok(Cursor {
            count: Some(count),
            ..Cursor::new([FeedPosition { partition: id.clone(), position }])
        })
    }

    /// Finishes each ended partition in which the consumer has nothing left, and returns the
    /// partitions that it has to read then.
    async fn settle(
        &self,
        database: &Database,
        name: &ConsumerName,
    ) -> ApiResult<Vec<PartitionId>> {
        let report = |error| database.report(&error);
        let listing = database.list_known().await?;
        let mut current = database.feed.partitions(name).await.map_err(report)?;
        for ended in listing.iter().filter(|listed| listed.state != PartitionState::Open) {
            if !current.contains(&ended.id) {
                continue;
            }
            let cursor = self.read(database, name, &ended.id).await?;
            let page = database.read(&cursor.places[0], ONE_ENTRY).await?;
            if let Some(successors) = page.ended.filter(|_| page.entries.is_empty()) {
                self.write(name, &ended.id, Write::Finish(&successors)).await.map_err(report)?;
                current = database.feed.partitions(name).await.map_err(report)?;
            }
        }
        Ok(current)
    }

    /// Returns whether the consumer has finished a partition. Refuses one that it can't read yet.
    async fn is_finished(
        &self,
        database: &Database,
        name: &ConsumerName,
        id: &PartitionId,
    ) -> ApiResult<bool> {
        let current = self.settle(database, name).await?;
        if current.contains(id) {
            return Ok(false);
        }
        let listing = database.list_recent().await?;
        let listed = listing.iter().find(|listed| listed.id == *id).ok_or(REDISCOVER)?;
        if listed.list_ancestors(&listing).any(|ancestor| current.contains(&ancestor.id)) {
            return Err(PARENT_UNFINISHED);
        }
        // Otherwise it was split since the listing.
        (listed.state == PartitionState::Closed).then_some(true).ok_or(REDISCOVER)
    }

    /// Returns the cursor after all that the consumer has acknowledged in a partition.
    pub(crate) async fn find(
        &self,
        database: &Database,
        name: &ConsumerName,
        id: &PartitionId,
    ) -> ApiResult<Cursor> {
        let _turn = self.turns.get(name).ok_or(NO_CONSUMER)?.lock().await;
        let is_end = self.is_finished(database, name, id).await?;
        Ok(Cursor { is_end, ..self.read(database, name, id).await? })
    }

    /// Returns the checkpoints that a cursor of a partition moves: its own, those of its children
    /// if it was split while the reader handled its page, or none if it is finished.
    async fn list_targets(
        &self,
        database: &Database,
        name: &ConsumerName,
        id: &PartitionId,
    ) -> ApiResult<Vec<PartitionId>> {
        let current = database.feed.partitions(name).await;
        if current.map_err(|error| database.report(&error))?.contains(id) {
            return Ok(vec![id.clone()]);
        }
        let listing = database.list_since(Instant::now()).await?;
        if !listing.iter().any(|listed| listed.id == *id && listed.state == PartitionState::Split) {
            let is_finished = self.is_finished(database, name, id).await?;
            return Ok(Vec::from_iter((!is_finished).then(|| id.clone())));
        }
        let current = self.settle(database, name).await?;
        let children = listing.iter().filter(|listed| {
            current.contains(&listed.id) && listed.list_ancestors(&listing).any(|a| a.id == *id)
        });
        Ok(children.map(|listed| listed.id.clone()).collect())
    }

    /// Moves the consumer to a cursor. Repeating it changes nothing.
    pub(crate) async fn acknowledge(
        &self,
        database: &Database,
        name: &ConsumerName,
        cursor: &Cursor,
    ) -> ApiResult<()> {
        let _turn = self.turns.get(name).ok_or(NO_CONSUMER)?.lock().await;
        let place = &cursor.places[0];
        let targets = self.list_targets(database, name, &place.partition).await?;
        if targets.is_empty() {
            return Ok(());
        }
        let kept = self.read(database, name, &place.partition).await?;
        let ulids = place.position.to_ulid().ok().zip(kept.places[0].position.to_ulid().ok());
        if place.position == Position::START || ulids.is_some_and(|(new, old)| new <= old) {
            return Ok(());
        }
        // After a restore, a cursor may name a place that later events will pass.
        let next = database.read(place, ONE_ENTRY).await?;
        let mut count = cursor.count.unwrap_or(0).saturating_sub(kept.count.unwrap_or(0));
        for id in &targets {
            // A lease that fails says nothing about the cursor, so the reader must not start again.
            let lease = self.acquire(name, id).await.map_err(|error| database.report(&error))?;
            let write = Write::Advance(&place.position, std::mem::take(&mut count));
            let Err(error) = self.write_under(lease, name, write).await else { continue };
            let problem = database.report(&error);
            return Err(if error.kind() == ErrorKind::Permanent { ACK_REFUSED } else { problem });
        }
        if next.ended.is_some() {
            database.find_ended_state(&place.partition).await?;
            self.settle(database, name).await?;
        }
        Ok(())
    }
}
