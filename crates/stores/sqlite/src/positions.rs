//! Finds positions in the feed, and checks those that callers pass.
//!
//! Invariant: `seq` and `at_ms` never decrease along the outbox, so a time is found by binary
//! search.

use postrider_core::store::to_i64;
use postrider_core::ulid::Ulid;
use postrider_core::{Error, Position, Result, Timestamp};
use rusqlite::Connection;

use crate::partitions::Partition;
use crate::row_position::{RowPosition, read_head, read_row_position};
use crate::statements::prepare;

/// Returns the largest `seq` that retention has deleted in any partition; 0 if there is none.
fn read_pruned_seq(tx: &Connection) -> Result<i64> {
    let sql = "SELECT ifnull(max(horizon_seq), 0) FROM main.postrider_partition";
    prepare(tx, "read the retention horizon", sql)?.read_row([], |row| row.get(0))
}

/// Returns the first event at or after `seq`.
fn find_first_from(tx: &Connection, seq: i64) -> Result<Option<RowPosition>> {
    let sql = "SELECT at_ms, seq FROM main.postrider_outbox WHERE seq >= ?1 ORDER BY seq LIMIT 1";
    prepare(tx, "look up an event", sql)?.find_row([seq], read_row_position)
}

/// Returns the largest `seq` whose event is older than `at_ms`; 0 if there is none.
pub(crate) fn find_last_before(tx: &Connection, at_ms: i64) -> Result<i64> {
    let oldest = find_first_from(tx, i64::MIN)?;
    let (Some(oldest), Some(newest)) = (oldest, read_head(tx)?) else { return Ok(0) };
    // Invariant: every event at or below `low` is older, every one above `high` is not.
    let mut low = oldest.seq - 1;
    let mut high = newest.seq;
    while low < high {
        let middle = low + (high - low + 1) / 2;
        match find_first_from(tx, middle)? {
            Some(found) if found.at_ms < at_ms => low = found.seq,
            Some(_) | None => high = middle - 1,
        }
    }
    Ok(low.max(0))
}

/// Returns the `seq` after which a stored checkpoint continues. Returns 0 for a checkpoint from
/// before the outbox was emptied.
pub(crate) fn decode_stored_seq(tx: &Connection, position: &[u8]) -> Result<i64> {
    let bytes: [u8; 16] = position.try_into().map_err(|_| {
        Error::corrupt("a stored checkpoint is not 16 bytes long")
            .with_remedy("check the table postrider_checkpoint")
    })?;
    let ulid = Ulid::from_bytes(bytes);
    if ulid.is_plain_time() {
        return find_last_before(tx, timestamp_to_ms(ulid.time()));
    }
    let stored = RowPosition::from_bytes(bytes);
    Ok(if is_stale(tx, stored)? { 0 } else { stored.seq })
}

/// Returns the last event at or before `seq`.
fn find_last_to(tx: &Connection, seq: i64) -> Result<Option<RowPosition>> {
    let sql =
        "SELECT at_ms, seq FROM main.postrider_outbox WHERE seq <= ?1 ORDER BY seq DESC LIMIT 1";
    prepare(tx, "look up an event", sql)?.find_row([seq], read_row_position)
}

/// Returns whether a stored position is from before the outbox was emptied. `seq` then begins at 1
/// again, so the position is beyond the head, or above an event that is newer than itself.
pub(crate) fn is_stale(tx: &Connection, stored: RowPosition) -> Result<bool> {
    Ok(stored.seq > read_head(tx)?.unwrap_or_default().seq
        || find_last_to(tx, stored.seq)?.is_some_and(|below| below.at_ms > stored.at_ms))
}

/// The remedy for a position from before the outbox was emptied.
pub(crate) const IF_EMPTIED: &str = "If postrider_outbox was emptied, run `postrider init`";

pub(crate) fn timestamp_to_ms(time: Timestamp) -> i64 {
    i64::try_from(time.as_millis()).expect("48 bits fit 63")
}

/// Checks a caller's position in `partition`, and returns the `seq` after which it continues.
///
/// Fails with `Permanent` for a position beyond the head, below the horizon, or of no event.
pub(crate) fn resolve(
    tx: &Connection,
    partition: &Partition,
    position: &Position,
    now_ms: i64,
) -> Result<i64> {
    if *position == Position::START {
        return Ok(0);
    }
    let ulid = position.to_ulid()?;
    if ulid < partition.horizon.to_position().to_ulid()? {
        return Err(below_horizon_error(&format!("position {position}"), partition.horizon));
    }
    let head = read_head(tx)?.unwrap_or_default();
    if ulid.is_plain_time() {
        if timestamp_to_ms(ulid.time()) > now_ms.max(head.at_ms) {
            return Err(Error::permanent(format!(
                "position {position} is a time in the future; the feed's head is {}",
                head.to_position()
            )));
        }
        return find_last_before(tx, timestamp_to_ms(ulid.time()));
    }
    if ulid > head.to_position().to_ulid()? {
        return Err(Error::permanent(format!(
            "position {position} is beyond the head of the feed, {}",
            head.to_position()
        ))
        .with_remedy(format!(
            "it comes from another database, or this database was restored to an earlier state. \
             {IF_EMPTIED}"
        )));
    }
    let seq = to_i64(ulid.low());
    let named = RowPosition { at_ms: timestamp_to_ms(ulid.time()), seq };
    if ulid.middle() != 0 || !is_event_position(tx, named)? {
        return Err(Error::permanent(format!(
            "position {position} does not match any event in this outbox"
        ))
        .with_remedy(format!(
            "use a position that was read from this outbox, or a time. {IF_EMPTIED}"
        )));
    }
    Ok(seq)
}

/// Returns whether an event is or was at this position. A reader of an idle partition gets the
/// position of another partition's event, which retention may have deleted since. Such a position
/// is accepted if its time lies between those of the neighbouring events.
fn is_event_position(tx: &Connection, named: RowPosition) -> Result<bool> {
    let next = find_first_from(tx, named.seq)?;
    if next.is_some_and(|next| next.seq == named.seq) {
        return Ok(next == Some(named));
    }
    if named.seq > read_pruned_seq(tx)? {
        return Ok(false);
    }
    let before = find_last_to(tx, named.seq)?;
    Ok(before.is_none_or(|before| before.at_ms <= named.at_ms)
        && next.is_none_or(|next| next.at_ms >= named.at_ms))
}

/// Returns the error for a position or a time below the retention horizon. `what` names it.
pub(crate) fn below_horizon_error(what: &str, horizon: RowPosition) -> Error {
    Error::permanent(format!(
        "{what} is below the retention horizon {}: older events were deleted",
        horizon.to_position()
    ))
    .with_remedy("start at the oldest event instead")
}
