//! Repairs the tables after a copy of the schema alone, or after rows were deleted.
//!
//! Invariant: a repair deletes no event. A checkpoint from before the outbox was emptied goes back
//! to the start.

use postrider_core::{Position, Result};
use rusqlite::{Connection, Transaction};

use crate::error::map_error;
use crate::positions::is_stale;
use crate::row_position::RowPosition;
use crate::script::{RECORD_VERSION, SEED, format_script};
use crate::statements::prepare;
use crate::{SCHEMA_VERSION, header_check, partitions};

const ACTION: &str = "repair Postrider's tables";

/// Takes no lock.
const HAS_ROWS: &str = "SELECT EXISTS (SELECT 1 FROM main.postrider_state)
    AND EXISTS (SELECT 1 FROM main.postrider_partition)
    AND EXISTS (SELECT 1 FROM main.postrider_migration)
    AND EXISTS (SELECT 1 FROM main.postrider_compatibility)";

fn has_append_trigger(tx: &Connection) -> Result<bool> {
    let sql = "SELECT 1 FROM main.sqlite_schema WHERE name = 'postrider_append_by_sql'";
    prepare(tx, ACTION, sql)?.has_row([])
}

/// Returns whether there is nothing to repair. Writes nothing.
pub(crate) fn is_intact(tx: &Connection) -> Result<bool> {
    Ok(tx.query_row(HAS_ROWS, [], |row| row.get(0)).map_err(map_error(ACTION))?
        && has_append_trigger(tx)?
        && !header_check::is_present(tx)?
        && list_stale_positions(tx)?.is_empty())
}

/// Repairs the tables. An outbox that has lost its partitions gets `partition_count`.
pub(crate) fn repair(tx: &Transaction<'_>, partition_count: u32) -> Result<()> {
    let is_empty = "SELECT NOT EXISTS (SELECT 1 FROM main.postrider_state)
        AND NOT EXISTS (SELECT 1 FROM main.postrider_partition)";
    if tx.query_row(is_empty, [], |row| row.get(0)).map_err(map_error(ACTION))? {
        partitions::create_first(tx, partition_count)?;
    }
    tx.execute_batch(&[SEED.as_str(), RECORD_VERSION].concat()).map_err(map_error(ACTION))?;
    if !has_append_trigger(tx)? {
        tx.execute_batch(&format_script(SCHEMA_VERSION)).map_err(map_error(ACTION))?;
    }
    header_check::remove(tx)?;
    let stale = list_stale_positions(tx)?;
    for position in &stale {
        forget_position(tx, *position).map_err(map_error(ACTION))?;
    }
    if !stale.is_empty() {
        // A new epoch fences the running relays, so they restart at the repaired checkpoints.
        let sql = "UPDATE main.postrider_lease SET epoch = epoch + 1";
        tx.execute(sql, []).map_err(map_error(ACTION))?;
    }
    Ok(())
}

/// Returns the stored positions from before the outbox was emptied: checkpoints, retention
/// horizons, and the end positions of ended partitions.
fn list_stale_positions(tx: &Connection) -> Result<Vec<RowPosition>> {
    let mut stored = Vec::new();
    for partition in partitions::list_all(tx)? {
        stored.extend(partition.ended.into_iter().chain([partition.horizon]));
    }
    let sql = "SELECT DISTINCT position FROM main.postrider_checkpoint WHERE length(position) = 16";
    let checkpoints = prepare(tx, ACTION, sql)?.read_all([], |row| row.get(0))?;
    stored.extend(checkpoints.into_iter().map(RowPosition::from_bytes));
    let mut stale = Vec::new();
    for position in stored {
        if is_stale(tx, position)? {
            stale.push(position);
        }
    }
    Ok(stale)
}

fn forget_position(tx: &Transaction<'_>, position: RowPosition) -> rusqlite::Result<()> {
    tx.execute(
        "UPDATE main.postrider_checkpoint SET position = ?2 WHERE position = ?1",
        [position.to_position().as_bytes(), Position::START.as_bytes()],
    )?;
    for sql in [
        "UPDATE main.postrider_partition SET horizon_ms = NULL, horizon_seq = NULL
         WHERE horizon_ms = ?1 AND horizon_seq = ?2",
        "UPDATE main.postrider_partition SET ended_ms = 0, ended_seq = 0
         WHERE ended_ms = ?1 AND ended_seq = ?2",
    ] {
        tx.execute(sql, [position.at_ms, position.seq])?;
    }
    Ok(())
}
