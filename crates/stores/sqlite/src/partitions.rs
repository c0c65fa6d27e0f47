//! Creates and lists the partitions, and raises their number.
//!
//! Writers compute an event's partition, because a reader would need the write lock to assign it.
//! They use the same hash as the other stores, so that an outbox can move between stores.
//!
//! Invariant: a key's records lie in one partition of each generation, and all records of a
//! generation come before those of the next.

use postrider_core::store::{check_raise, unknown_partition_error};
use postrider_core::{ConsumerName, PartitionId, Result, Successor};
use rusqlite::{Connection, Transaction};

use crate::error::map_error;
use crate::row_position::{RowPosition, read_head};
use crate::statements::prepare;

/// A stored partition.
#[derive(Debug, Clone)]
pub(crate) struct Partition {
    pub(crate) number: i64,
    pub(crate) index: u32,
    pub(crate) count: u32,
    pub(crate) generation: i64,
    /// The head when the partition ended; `None` while it accepts events.
    pub(crate) ended: Option<RowPosition>,
    /// The position of the partition's newest pruned event, or the start if none was pruned.
    pub(crate) horizon: RowPosition,
}

impl Partition {
    pub(crate) fn id(&self) -> PartitionId {
        PartitionId::numbered(self.index, self.count)
    }
}

/// Creates the first generation of partitions. Call it under the write lock, if there is none.
pub(crate) fn create_first(tx: &Transaction<'_>, count: u32) -> Result<()> {
    tx.execute(
        "INSERT INTO main.postrider_state
             (only_row, identity, generation, first_partition, partition_count, last_version)
         VALUES (1, 'sqlite:' || lower(hex(randomblob(16))), 0, 0, ?1,
             (SELECT ifnull(max(version), 0) FROM main.postrider_document))",
        [count],
    )
    .map_err(map_error("create the partitions"))?;
    insert(tx, 0, 0, count)
}

fn insert(tx: &Transaction<'_>, generation: i64, first: i64, count: u32) -> Result<()> {
    let sql = "INSERT INTO main.postrider_partition (number, index_no, count_no, generation)
               VALUES (?1, ?2, ?3, ?4)";
    let mut statement = prepare(tx, "create the partitions", sql)?;
    for index in 0..count {
        statement.execute((first + i64::from(index), index, count, generation))?;
    }
    Ok(())
}

/// Ends the current generation at the head and opens one of `count` partitions. Runs under the
/// write lock, which every append takes too, so that no event lands in the ended generation.
pub(crate) fn raise(tx: &Transaction<'_>, count: u32) -> Result<()> {
    let action = "raise the number of partitions";
    let sql = "SELECT generation, first_partition, partition_count FROM main.postrider_state";
    let (generation, first, old): (i64, i64, u32) =
        prepare(tx, action, sql)?.read_row([], |row| row.try_into())?;
    check_raise(old, count)?;
    let end = read_head(tx)?.unwrap_or_default();
    let sql =
        "UPDATE main.postrider_partition SET ended_ms = ?1, ended_seq = ?2 WHERE generation = ?3";
    prepare(tx, action, sql)?.execute((end.at_ms, end.seq, generation))?;
    let first = first + i64::from(old);
    insert(tx, generation + 1, first, count)?;
    let sql = "UPDATE main.postrider_state
               SET generation = ?1, first_partition = ?2, partition_count = ?3";
    prepare(tx, action, sql)?.execute((generation + 1, first, count)).map(drop)
}

const COLUMNS: &str = "number, index_no, count_no, generation, ended_ms, ended_seq, \
     ifnull(horizon_ms, 0), ifnull(horizon_seq, 0)";

fn from_row(row: &rusqlite::Row<'_>) -> rusqlite::Result<Partition> {
    let ended_ms: Option<i64> = row.get(4)?;
    let ended_seq: Option<i64> = row.get(5)?;
    let index: u32 = row.get(1)?;
    let count: u32 = row.get(2)?;
    if index >= count {
        return Err(rusqlite::Error::IntegralValueOutOfRange(1, index.into()));
    }
    Ok(Partition {
        number: row.get(0)?,
        index,
        count,
        generation: row.get(3)?,
        ended: ended_ms.zip(ended_seq).map(|(at_ms, seq)| RowPosition { at_ms, seq }),
        horizon: RowPosition { at_ms: row.get(6)?, seq: row.get(7)? },
    })
}

/// Returns the partition of that name.
pub(crate) fn find(tx: &Connection, id: &PartitionId) -> Result<Partition> {
    let unknown = || unknown_partition_error(id);
    let (index, count) = id.to_numbers().ok_or_else(unknown)?;
    let sql = format!(
        "SELECT {COLUMNS} FROM main.postrider_partition WHERE index_no = ?1 AND count_no = ?2"
    );
    prepare(tx, "find the partition", &sql)?.find_row((index, count), from_row)?.ok_or_else(unknown)
}

/// Returns the successors of `partition`. A consumer starts each of them at the end of `partition`,
/// or at the successor's horizon if that is later.
pub(crate) fn find_successors(tx: &Connection, partition: &Partition) -> Result<Vec<Successor>> {
    let Some(end) = partition.ended else { return Ok(Vec::new()) };
    let action = "find the successor partitions";
    let sql = format!(
        "SELECT {COLUMNS} FROM main.postrider_partition
         WHERE generation = ?1 AND index_no % ?2 = ?3 ORDER BY number"
    );
    let rows = prepare(tx, action, &sql)?
        .read_all((partition.generation + 1, partition.count, partition.index), from_row)?;
    let successor = |next: Partition| Successor {
        partition: next.id(),
        from: end.max(next.horizon).to_position(),
    };
    Ok(rows.into_iter().map(successor).collect())
}

/// Lists the partitions that a consumer has to read: those of the first generation and the
/// successors that it has started, except those that it has finished.
const OF_CONSUMER: &str = "SELECT p.number, p.index_no, p.count_no, p.generation, p.ended_ms,
        p.ended_seq, ifnull(p.horizon_ms, 0), ifnull(p.horizon_seq, 0)
    FROM main.postrider_partition p
    LEFT JOIN main.postrider_checkpoint c
        ON c.consumer = ?1 AND c.partition = p.index_no || '/' || p.count_no
    WHERE ifnull(c.ended, 0) = 0 AND (p.generation = 0 OR c.position IS NOT NULL)
    ORDER BY p.number";

/// Returns the partitions that `consumer` has to read.
pub(crate) fn list_for_consumer(
    tx: &Connection,
    consumer: &ConsumerName,
) -> Result<Vec<Partition>> {
    prepare(tx, "list the partitions", OF_CONSUMER)?.read_all([consumer.as_str()], from_row)
}

/// Returns all partitions of all generations.
pub(crate) fn list_all(tx: &Connection) -> Result<Vec<Partition>> {
    let sql = format!("SELECT {COLUMNS} FROM main.postrider_partition ORDER BY number");
    prepare(tx, "list the partitions", &sql)?.read_all([], from_row)
}
