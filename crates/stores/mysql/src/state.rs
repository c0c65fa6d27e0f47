//! Reads the feed's head, horizon and partitions, and defines the form of its positions.
//!
//! A position has a time (48 bits), a count of events (48 bits) and a random tag (32 bits) of the
//! transaction that moved the event into the feed. After a failover has lost the newest events, the
//! counts repeat, but the tags do not.
//!
//! Invariant: if a position is still in the feed, the events before it are the same as when it was
//! first read.

use postrider_core::limits::MAX_PARTITIONS;
use postrider_core::store::unknown_partition_error;
use postrider_core::ulid::Ulid;
use postrider_core::{Error, PartitionId, Position, Result, Successor, Timestamp};

use crate::codes;
use crate::connections::Session;
use crate::row::{Row, shape_error};

pub(crate) const START: Ulid = Ulid::from_bytes([0; 16]);
/// The partition name that selects the events of all partitions.
pub(crate) const WHOLE: &str = "*";
/// The columns that [`State::from_row`] expects from a query of `postrider_state`. They lock
/// nothing.
pub(crate) const STATE: &str = "(SELECT MAX(position) FROM postrider_feed), horizon, generations";
/// The SQL expression that computes core's `key_hash` for the column `key`.
pub(crate) const KEY_HASH: &str = "CAST(CONV(LEFT(SHA2(`key`, 256), 8), 16, 10) AS SIGNED)";

/// Returns how many events were numbered up to this position.
pub(crate) fn count_events(position: Ulid) -> u64 {
    u64::from(position.middle()) << 32 | position.low() >> 32
}

/// Returns the position that follows `head`. Its time never goes back.
pub(crate) fn build_next(head: Ulid, appended_at: Timestamp, tag: u32) -> Ulid {
    let count = count_events(head) + 1;
    let low = count << 32 | u64::from(tag);
    Ulid::from_parts(head.time().max(appended_at), (count >> 32) as u16, low)
}

/// Returns a partition's `partition_number`: the number of partitions plus its index. Each raise at
/// least doubles the number of partitions, so no two partitions get the same value.
pub(crate) fn to_number(id: &PartitionId) -> Result<u32> {
    let (index, count) = id.to_numbers().ok_or_else(|| unknown_partition_error(id))?;
    Ok(count.saturating_add(index))
}

pub(crate) fn missing_state_error() -> Error {
    Error::permanent("Postrider's tables are missing or were emptied")
        .with_remedy("run `postrider init`")
        .with_code(codes::SOURCE_SCHEMA)
}

pub(crate) struct State {
    pub(crate) head: Ulid,
    pub(crate) horizon: Ulid,
    /// Each number of partitions that the outbox has had, with the position after which that number
    /// applies. The list is never empty.
    pub(crate) generations: Vec<(u32, Ulid)>,
}

pub(crate) fn format_generations(generations: &[(u32, Ulid)]) -> String {
    let texts: Vec<_> = generations.iter().map(|(count, at)| (count, at.to_string())).collect();
    serde_json::to_string(&texts).expect("numbers and texts always serialise")
}

impl State {
    pub(crate) async fn read(session: &mut Session<'_>) -> Result<Self> {
        let rows = session.run(&format!("SELECT {STATE} FROM postrider_state")).await?;
        Self::from_row(rows.first().ok_or_else(missing_state_error)?)
    }

    /// Begins a transaction and locks the row of `postrider_state`, so that no other session moves
    /// events into the feed. Appends never take this lock. A second statement reads the head, so
    /// that its snapshot has everything that the lock's previous holder committed. Also returns the
    /// version of the tables, which cannot change under this lock.
    pub(crate) async fn lock(session: &mut Session<'_>) -> Result<(Self, i64)> {
        session.begin().await?;
        let sql = format!(
            "SELECT version FROM postrider_state FOR UPDATE; SELECT {STATE} FROM postrider_state"
        );
        let [version, state] = &session.run(&sql).await?[..] else {
            return Err(missing_state_error());
        };
        Ok((Self::from_row(state)?, version.read_signed(0)?))
    }

    pub(crate) fn from_row(row: &Row) -> Result<Self> {
        let stored: Vec<(u32, Position)> =
            serde_json::from_str(row.read_text(2)?).unwrap_or_default();
        let is_legal = |(count, _): &(u32, Position)| (1..=MAX_PARTITIONS).contains(count);
        if stored.is_empty() || !stored.iter().all(is_legal) {
            return Err(shape_error("list of partitions"));
        }
        let generations = stored.iter().map(|(count, after)| Ok((*count, after.to_ulid()?)));
        let horizon = row.read_position(1)?;
        let head = row.find_position(0)?.unwrap_or(START).max(horizon);
        Ok(Self { head, horizon, generations: generations.collect::<Result<_>>()? })
    }

    /// Returns the number of partitions that take new events.
    pub(crate) fn count_open(&self) -> u32 {
        self.generations.last().map_or(1, |(count, _)| *count)
    }

    /// Lists the partitions of all generations, oldest first.
    pub(crate) fn list_partitions(&self) -> impl Iterator<Item = PartitionId> {
        let list = |count| (0..count).map(move |index| PartitionId::numbered(index, count));
        self.generations.iter().flat_map(move |(count, _)| list(*count))
    }

    /// Returns a partition's successors if it has ended, and fails if it never existed.
    pub(crate) fn find_successors(&self, id: &PartitionId) -> Result<Option<Vec<Successor>>> {
        let (index, count) = id.to_numbers().ok_or_else(|| unknown_partition_error(id))?;
        let mut rest = self.generations.iter().skip_while(|(other, _)| *other != count);
        rest.next().ok_or_else(|| unknown_partition_error(id))?;
        Ok(rest.next().map(|&(next, end)| {
            let build = |index| Successor {
                partition: PartitionId::numbered(index, next),
                from: end.max(self.horizon).into(),
            };
            (index..next).step_by(count as usize).map(build).collect()
        }))
    }
}
