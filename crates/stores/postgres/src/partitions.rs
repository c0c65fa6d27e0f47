//! Lists the partitions and their generations, and raises their number.
//!
//! Invariant: each tick belongs to one generation, and generations follow each other. So a key's
//! records are in one partition up to a tick, and in that partition's successor after it.

use std::sync::{PoisonError, RwLock};

use postrider_core::limits::MAX_PARTITIONS;
use postrider_core::store::unknown_partition_error;
use postrider_core::{ConsumerName, Error, PartitionId, Result, Successor};
use postrider_postgres_session::{Connections, Param, ReadCell};
use tokio_postgres::types::Type;

use crate::codes;
use crate::names::Names;
use crate::positions::FeedPosition;

/// A period in which the number of partitions is fixed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) number: i32,
    pub(crate) count: u32,
    /// The last position of the previous generation, or the retention horizon if that is later.
    pub(crate) after: FeedPosition,
}

/// A partition of one generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Partition {
    pub(crate) index: u32,
    pub(crate) generation: Generation,
    /// The following generation, if the number of partitions has been raised since.
    pub(crate) next: Option<Generation>,
}

impl Partition {
    /// The name of [`Self::WHOLE`].
    pub(crate) const WHOLE_NAME: &str = "*";
    /// All partitions of all generations as one.
    pub(crate) const WHOLE: Self = Self {
        index: 0,
        generation: Generation {
            number: i32::MAX,
            count: 1,
            after: FeedPosition { stamp: 0, seq: 0 },
        },
        next: None,
    };

    /// Returns whether a record with this generation and key hash belongs to the partition.
    pub(crate) fn has(&self, generation: i32, hash: u32) -> bool {
        generation == self.generation.number && hash % self.generation.count == self.index
            || *self == Self::WHOLE
    }

    /// Returns the partition's last position, or `None` if it has not ended.
    pub(crate) fn end_position(&self) -> Option<FeedPosition> {
        self.next.map(|next| next.after)
    }

    /// Returns the partitions that took over its keys, if it has ended.
    pub(crate) fn successors(&self) -> Option<Vec<Successor>> {
        let next = self.next?;
        let indexes = (self.index..next.count).step_by(self.generation.count as usize);
        let ids = indexes.map(|index| PartitionId::numbered(index, next.count));
        Some(ids.map(|partition| Successor { partition, from: next.after.encode() }).collect())
    }
}

/// Reads each generation with the last tick of the previous one. If that tick was pruned, the
/// oldest tick is returned instead.
const GENERATIONS: &str = "SELECT g.number, g.partitions, t.stamp, t.seq_hi
    FROM {schema}.generation AS g
    LEFT JOIN LATERAL (SELECT t.stamp, t.seq_hi FROM {schema}.{outbox_tick} AS t
        WHERE t.stamp >= g.after_stamp ORDER BY t.stamp LIMIT 1) AS t ON g.number > 0
    WHERE g.outbox = $1 ORDER BY g.number";

/// Lists the partitions that a consumer has to read: those of the first generation and the
/// successors that it has started, except those that it has finished.
const OF_CONSUMER: &str = "SELECT i, g.partitions FROM {schema}.generation AS g
    CROSS JOIN LATERAL generate_series(0, g.partitions - 1) AS i
    LEFT JOIN {schema}.checkpoint AS c ON c.outbox = g.outbox AND c.consumer = $2
        AND c.partition = i || '/' || g.partitions
    WHERE g.outbox = $1 AND NOT coalesce(c.ended, false)
        AND (g.number = 0 OR c.position IS NOT NULL)
    ORDER BY g.number, i";

/// A cache of the outbox's generations. Generations are only ever added.
#[derive(Default)]
pub(crate) struct Partitions {
    known: RwLock<Vec<Generation>>,
}

impl Partitions {
    fn find_known(&self, index: u32, count: u32) -> Option<Partition> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let at = known.iter().position(|generation| generation.count == count)?;
        Some(Partition { index, generation: known[at], next: known.get(at + 1).copied() })
    }

    /// Returns the number of partitions of each known generation.
    pub(crate) fn list_counts(&self) -> Vec<u32> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().map(|generation| generation.count).collect()
    }

    /// Reads the generations again, because another process may have raised the number of
    /// partitions.
    pub(crate) async fn refresh(&self, connections: &Connections, names: &Names) -> Result<()> {
        let sql = names.fill(GENERATIONS);
        let rows = connections
            .query("list the partitions", &sql, &[(&names.outbox(), Type::TEXT)])
            .await?;
        let mut found = Vec::new();
        for row in &rows {
            found.push(Generation {
                number: row.cell(0)?,
                count: check_count(0, row.cell(1)?)?,
                after: FeedPosition {
                    stamp: row.cell::<Option<i64>>(2)?.unwrap_or_default(),
                    seq: row.cell::<Option<i64>>(3)?.unwrap_or_default(),
                },
            });
        }
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = found;
        Ok(())
    }

    /// Returns the partition of that name.
    pub(crate) async fn find(
        &self,
        connections: &Connections,
        names: &Names,
        id: &PartitionId,
    ) -> Result<Partition> {
        let unknown = || unknown_partition_error(id);
        let (index, count) = id.to_numbers().ok_or_else(unknown)?;
        if let Some(partition) = self.find_known(index, count) {
            return Ok(partition);
        }
        self.refresh(connections, names).await?;
        self.find_known(index, count).ok_or_else(unknown)
    }
}

/// The most partitions that the table `generation` accepts.
const MAX_STORED_PARTITIONS: u32 = 65_536;

/// Checks that a stored number of partitions is within the limit and greater than `index`.
fn check_count(index: u32, count: i32) -> Result<u32> {
    match u32::try_from(count) {
        Ok(count) if index < count && count <= MAX_STORED_PARTITIONS => Ok(count),
        _ => Err(Error::corrupt(format!(
            "list the partitions: there is no partition {index} of {count}"
        ))
        .with_remedy("check the table `generation`")),
    }
}

/// Lists the partitions that `consumer` has to read.
pub(crate) async fn list_for_consumer(
    connections: &Connections,
    names: &Names,
    consumer: &ConsumerName,
) -> Result<Vec<PartitionId>> {
    let sql = names.fill(OF_CONSUMER);
    let params: [Param<'_>; 2] = [(&names.outbox(), Type::TEXT), (&consumer.as_str(), Type::TEXT)];
    let rows = connections.query("list the partitions", &sql, &params).await?;
    if rows.is_empty() {
        // With an empty list, a relay would deliver nothing and still report that it is ready.
        return Err(Error::permanent(
            "list the partitions: Postrider's tables are empty, as after TRUNCATE or a copy \
             without data",
        )
        .with_remedy("run `postrider init`")
        .with_code(codes::SOURCE_SCHEMA));
    }
    let id = |row: &tokio_postgres::Row| {
        let index = row.cell::<i32>(0)?.unsigned_abs();
        Ok(PartitionId::numbered(index, check_count(index, row.cell(1)?)?))
    };
    rows.iter().map(id).collect()
}

/// Raises the number of partitions. The SQL function checks that `count` is a larger multiple; only
/// the upper limit is checked here.
pub(crate) async fn raise(connections: &Connections, names: &Names, count: u32) -> Result<()> {
    if count > MAX_PARTITIONS {
        let text = format!("can't use {count} partitions; the limit is {MAX_PARTITIONS}");
        return Err(Error::permanent(text));
    }
    let sql = names.fill("SELECT {schema}.{outbox_raise}($1)");
    let params: [Param<'_>; 1] = [(&count.cast_signed(), Type::INT4)];
    connections.query("raise the number of partitions", &sql, &params).await.map(drop)
}
