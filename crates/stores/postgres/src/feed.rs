//! Reads each partition's pages. It picks their records from chunks: cached query results that hold
//! the records of all partitions. See docs/design/postgres-feed.md.
//!
//! Invariant: every record of the partition up to a page's position has been returned.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::limits::MAX_PARTITIONS;
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Error, Feed, FeedPage, LaterEvents, ListedPartition,
    PartitionId, Position, Result, Timestamp,
};
use postrider_postgres_session::{
    Connections, LargeEvent, ReadCell, RowEvent, is_unknown_position, only_row,
};
use tokio_postgres::types::Type;

use crate::chunks::Chunk;
use crate::names::Names;
use crate::partitions::{self, Partition};
use crate::positions::FeedPosition;
use crate::{PostgresStore, codes};

/// Reads the id (`stamp`) and the last sequence number of the oldest and of the newest tick.
const TICK_RANGE: &str = "SELECT (SELECT stamp FROM {schema}.{outbox_tick} ORDER BY stamp LIMIT 1),
        (SELECT seq_hi FROM {schema}.{outbox_tick} ORDER BY stamp LIMIT 1), t.stamp, t.seq_hi
    FROM {schema}.{outbox_tick} AS t ORDER BY t.stamp DESC LIMIT 1";

/// A page that is being filled.
struct Page {
    entries: Vec<Entry>,
    bytes: usize,
    limit: BatchLimit,
    /// The page has all of the partition's records up to this position.
    at: FeedPosition,
}

/// Why a chunk adds no more to a page.
enum ScanEnd {
    /// The chunk has no more records of the partition.
    Exhausted,
    /// The page is full.
    Full,
    /// The next record fits, but its payload must be read first.
    Large(FeedPosition, Box<LargeEvent>),
    /// The partition's generation ends before the chunk does.
    Ended,
}

impl Page {
    /// Takes the partition's records from a chunk.
    fn scan(&mut self, chunk: &Chunk, partition: &Partition) -> ScanEnd {
        let own = partition.generation.number;
        for record in chunk.records_after(self.at) {
            if record.generation > own {
                return ScanEnd::Ended;
            }
            if !partition.has(record.generation, record.hash) {
                continue;
            }
            let cost = match &record.entry {
                RowEvent::Complete(entry) => entry.cost_bytes(),
                RowEvent::Large(event) => record.entry.cost_bytes() + event.length,
            };
            let full = self.entries.len() >= self.limit.records.max(1)
                || self.bytes.saturating_add(cost) > self.limit.bytes;
            if full && !self.entries.is_empty() {
                return ScanEnd::Full;
            }
            self.bytes = self.bytes.saturating_add(cost);
            match &record.entry {
                RowEvent::Complete(entry) => self.entries.push(entry.clone()),
                RowEvent::Large(event) => return ScanEnd::Large(record.position, event.clone()),
            }
            self.at = record.position;
        }
        let has_ended = chunk.ticks.iter().any(|(_, generation)| *generation > own);
        if has_ended { ScanEnd::Ended } else { ScanEnd::Exhausted }
    }
}

impl PostgresStore {
    /// Returns a partition that is known to have ended, and its end.
    async fn find_ended_partition(&self, id: &PartitionId) -> Result<(Partition, FeedPosition)> {
        let mut partition = self.find_partition(id).await?;
        if partition.end_position().is_none() {
            self.refresh_generations().await?;
            partition = self.find_partition(id).await?;
        }
        let Some(end) = partition.end_position() else {
            return Err(Error::corrupt(format!("can't find the successors of partition {id}"))
                .with_remedy("check whether the table `generation` was changed by hand"));
        };
        Ok((partition, end))
    }

    /// Reads the positions of the oldest and the newest tick.
    async fn read_tick_range(&self) -> Result<(FeedPosition, FeedPosition)> {
        let rows = self.query("read the oldest and newest tick", TICK_RANGE, &[]).await?;
        let Some(row) = rows.first() else {
            return Err(Error::permanent("the outbox has no tick, as after TRUNCATE")
                .with_remedy("run `postrider init` first")
                .with_code(codes::SOURCE_SCHEMA));
        };
        Ok((
            FeedPosition { stamp: row.cell(0)?, seq: row.cell(1)? },
            FeedPosition { stamp: row.cell(2)?, seq: row.cell(3)? },
        ))
    }

    pub(crate) async fn refresh_head(&self) -> Result<i64> {
        self.inner.head.refresh(self).await
    }

    /// Reads the chunk after a position.
    ///
    /// # Errors
    /// `Permanent` if the database refuses the position. `Fenced` if a failover or restore may have
    /// lost the position's tick.
    async fn read_chunk(&self, after: FeedPosition) -> Result<Arc<Chunk>> {
        let inner = &*self.inner;
        match inner.chunks.read_after(after).await {
            Err(error) if is_unknown_position(&error) => {
                observe_ticks(&inner.connections, &inner.names).await?;
                let copies = inner.connections.copies();
                Err(copies.classify_position_error("read the feed", after.stamp, error))
            }
            read => read,
        }
    }

    /// Returns whether there is a tick after `stamp`.
    async fn is_more_after(&self, stamp: i64) -> Result<bool> {
        Ok(self.inner.head.refresh_beyond(stamp, self).await? > stamp)
    }

    /// Raises the number of partitions to a multiple of the present one, from the next tick on.
    /// Consumers read the new ones after they have finished the old. Waits for no writer.
    ///
    /// # Errors
    /// `Permanent` for a number that is no such multiple or too large.
    pub async fn raise_partitions(&self, count: u32) -> Result<()> {
        // This tick keeps all events that are committed by now in the old partitions.
        self.refresh_head().await?;
        // The SQL function checks that `count` is a larger multiple.
        if count > MAX_PARTITIONS {
            let text = format!("can't use {count} partitions; the limit is {MAX_PARTITIONS}");
            return Err(Error::permanent(text));
        }
        let sql = "SELECT {schema}.{outbox_raise}($1)";
        self.query("raise the number of partitions", sql, &[(&count.cast_signed(), Type::INT4)])
            .await?;
        self.refresh_generations().await?;
        // Readers learn of the new partitions from the first tick of the new generation.
        self.refresh_head().await.map(drop)
    }
}

#[async_trait]
impl Feed for PostgresStore {
    fn identity(&self) -> String {
        self.inner.identity.clone()
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        (!self.inner.is_adopted).then(|| Arc::new(self.clone()) as _)
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        partitions::list_for_consumer(self, consumer).await
    }

    async fn list_partitions(&self) -> Result<Vec<ListedPartition>> {
        Ok(ListedPartition::list_generations(&self.refresh_generations().await?))
    }

    fn whole(&self) -> Option<PartitionId> {
        PartitionId::new(Partition::WHOLE_NAME).ok()
    }

    async fn read(
        &self,
        id: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        let inner = &*self.inner;
        let mut partition = self.find_partition(id).await?;
        let mut start = FeedPosition::decode(after)?;
        // A successor has no record before its generation's start. That start is read again,
        // because retention may have moved it.
        if start == FeedPosition::default() && partition.generation.after != start {
            self.refresh_generations().await?;
            partition = self.find_partition(id).await?;
            start = partition.generation.after;
        }
        let mut page = Page { entries: Vec::new(), bytes: 0, limit, at: start };
        let mut last_empty_at = None;
        loop {
            // At the last known tick's end, check for a newer tick before reading. The check costs
            // no more than an empty read, and all readers share it.
            if inner.chunks.is_end(page.at) && !self.is_more_after(page.at.stamp).await? {
                break;
            }
            let chunk = self.read_chunk(page.at).await?;
            match page.scan(&chunk, &partition) {
                ScanEnd::Full => break,
                ScanEnd::Large(position, event) => {
                    page.entries.push(inner.chunks.read_payload(position, *event).await?);
                    page.at = position;
                    break;
                }
                ScanEnd::Ended => {
                    let (partition, end) = self.find_ended_partition(id).await?;
                    let at = if page.entries.is_empty() { end.max(start) } else { page.at };
                    let ended = partition.successors();
                    return Ok(FeedPage { entries: page.entries, position: at.encode(), ended });
                }
                ScanEnd::Exhausted if !page.entries.is_empty() => break,
                ScanEnd::Exhausted if chunk.end > page.at => page.at = chunk.end,
                // The reader is at the head. It continues only if there is a newer tick.
                ScanEnd::Exhausted => {
                    if last_empty_at.replace(page.at) == Some(page.at) {
                        // Twice a newer tick was reported but not found, so a restore has removed
                        // it.
                        self.refresh_head().await?;
                    }
                    if !self.is_more_after(page.at.stamp.max(chunk.end.stamp)).await? {
                        break;
                    }
                }
            }
        }
        Ok(FeedPage { entries: page.entries, position: page.at.encode(), ended: None })
    }

    async fn head(&self, id: &PartitionId) -> Result<Position> {
        let partition = self.find_partition(id).await?;
        self.refresh_head().await?;
        let (oldest, newest) = self.read_tick_range().await?;
        Ok(partition.end_position().map_or(newest, |end| end.max(oldest)).encode())
    }

    async fn mark(&self, id: &PartitionId) -> Result<Position> {
        if self.inner.is_adopted {
            self.inner.head.wait_for_covering_tick(self).await?;
        }
        self.head(id).await
    }

    async fn position_at(&self, id: &PartitionId, time: Timestamp) -> Result<Position> {
        self.find_partition(id).await?;
        if time == Timestamp::default() {
            return Ok(Position::START);
        }
        self.refresh_head().await?;
        let (oldest, newest) = self.read_tick_range().await?;
        let plain = FeedPosition::from_time(time);
        if plain < oldest && oldest.seq > 0 {
            return Err(Error::permanent(format!(
                "time {time} lies below the retention horizon {}, and its events were deleted; \
                 start at the oldest event instead",
                oldest.encode()
            )));
        }
        Ok(if plain > newest { newest } else { plain }.encode())
    }

    async fn changed_after(&self, after: &Position) {
        let stamp = FeedPosition::decode(after).map_or(i64::MAX, |position| position.stamp);
        self.inner.head.wait_beyond(stamp, self).await;
    }

    fn watches(&self) -> bool {
        true
    }
}

/// Records the file node of the table of ticks. A restore into the same database changes the file
/// node, and is detected by that.
pub(crate) async fn observe_ticks(connections: &Connections, names: &Names) -> Result<()> {
    let sql = names.fill("SELECT pg_relation_filenode(to_regclass({outbox_tick_text}))");
    let rows = connections.query("look for a restore", &sql, &[]).await?;
    if let Some(file) = only_row(&rows)?.cell(0)? {
        connections.copies().observe_tick_file(file);
    }
    Ok(())
}

/// Reads the outbox's identity, which survives a dump or a copy.
pub(crate) async fn read_identity(connections: &Connections, names: &Names) -> Result<String> {
    let sql = names.fill("SELECT identity::text FROM {schema}.feed WHERE outbox = $1");
    let action = "read the outbox's identity";
    let rows = connections.query(action, &sql, &[(&names.outbox(), Type::TEXT)]).await?;
    let Some(row) = rows.first() else {
        return Err(
            Error::permanent("the outbox is not registered").with_remedy("run `postrider init`")
        );
    };
    Ok(format!("postgres-{}", row.cell::<&str>(0)?))
}
