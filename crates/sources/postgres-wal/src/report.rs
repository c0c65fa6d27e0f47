//! Reports the slot's state, and how far each consumer is behind in the log. It only reads, and
//! needs no more privileges than a relay.

use std::time::{Duration, Instant};

use postrider_core::{ConsumerName, Notice, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{SlotState, read_slot_state};
use postrider_postgres_session::{ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::counts::WalCounts;
use crate::{PostgresWal, checkpoints};

/// Reads the end of the log and the LSNs of slot `$1`. `safe_wal_size` is NULL if the server keeps
/// unlimited log for slots.
const SLOT_LAG: &str =
    "SELECT pg_current_wal_lsn()::text, s.system_identifier, r.restart_lsn::text,
        r.confirmed_flush_lsn::text, r.safe_wal_size, r.wal_status
    FROM pg_control_system() AS s
    LEFT JOIN pg_replication_slots AS r ON r.slot_name = $1 AND r.database = current_database()";

/// The state of the replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotStatus {
    /// The server process with this id is reading the slot.
    Active(i32),
    /// The slot exists, and no process is reading it.
    Idle,
    /// The slot does not exist.
    Missing,
    /// The slot is being created, and waits for older open transactions.
    Forming,
    /// The server has invalidated the slot. The text gives the reason.
    Lost(String),
    /// The slot belongs to another program. The notice gives the reason and the remedy.
    Foreign(Notice),
}

impl SlotStatus {
    /// Returns the state as one word.
    pub fn word(&self) -> &'static str {
        match self {
            Self::Active(_) => "active",
            Self::Idle => "idle",
            Self::Missing => "missing",
            Self::Forming => "forming",
            Self::Lost(_) => "lost",
            Self::Foreign(_) => "foreign",
        }
    }
}

/// One consumer's position and lag in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalConsumer {
    /// The consumer's name.
    pub consumer: ConsumerName,
    /// The checkpoint's LSN, such as `16/B374D848`.
    pub place: String,
    /// The bytes of log after the checkpoint, for all databases and tables of the server; `None`
    /// for a checkpoint from another cluster.
    pub lag_bytes: Option<u64>,
    /// Whether the slot lacks the consumer's next events, so that the consumer must read the table.
    pub catches_up: bool,
}

/// The state of the slot and its consumers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalReport {
    /// The state of the replication slot.
    pub slot: SlotStatus,
    /// The slot's `wal_status` in `pg_replication_slots`: `reserved`, `extended`, `unreserved` or
    /// `lost`.
    pub wal_status: Option<String>,
    /// The LSN of the end of the log, such as `16/B374D848`.
    pub head: String,
    /// Log that the server keeps for the slot, in bytes.
    pub retained_bytes: Option<u64>,
    /// The bytes of log that may still be written before the slot is lost; `None` if the server
    /// keeps unlimited log for slots.
    pub safe_bytes: Option<u64>,
    /// The bytes of log after the slot's `confirmed_flush_lsn`.
    pub lag_bytes: Option<u64>,
    /// The consumers, sorted by name.
    pub consumers: Vec<WalConsumer>,
    pub(crate) stall: Option<Notice>,
    written: u64,
    pub(crate) taken_at: Instant,
}

impl WalReport {
    /// Estimates the time until the slot is lost, if nobody reads it and the log grows as fast as
    /// since the earlier report `before`. Returns `None` if the server keeps unlimited log, or if
    /// nothing was written.
    pub fn lost_in(&self, before: &Self) -> Option<Duration> {
        let safe = self.safe_bytes?;
        let written = self.written.checked_sub(before.written).filter(|written| *written > 0)?;
        let elapsed = self.taken_at.checked_duration_since(before.taken_at)?;
        forecast_slot_loss(safe, written, elapsed)
    }
}

fn forecast_slot_loss(safe: u64, written: u64, elapsed: Duration) -> Option<Duration> {
    let nanos = elapsed.as_nanos().saturating_mul(u128::from(safe)).checked_div(written.into())?;
    Some(Duration::from_secs(u64::try_from(nanos / 1_000_000_000).unwrap_or(u64::MAX)))
}

impl PostgresWal {
    /// Returns the counters of this process's stream.
    pub fn counts(&self) -> WalCounts {
        self.wal.counts.read()
    }

    /// Returns the state of the slot and its consumers. It also works while another process reads
    /// the slot.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    ///
    /// # Cancellation
    /// Safe: it changes nothing.
    pub async fn report(&self) -> Result<WalReport> {
        let connections = self.wal.store.connections();
        let slot = self.wal.slot.choose(&self.wal.store).await?;
        let params = [(&slot as _, Type::TEXT)];
        // The slot is read before the checkpoints, because it follows them. In the other order, a
        // consumer that advances meanwhile would seem to be behind the slot.
        let state = read_slot_state(connections, slot).await?;
        let rows = connections.query_often("check the log", SLOT_LAG, &params).await?;
        let row = only_row(&rows)?;
        let head = Lsn::parse(row.cell(0)?)?;
        let read_lsn = |number| row.cell::<Option<&str>>(number)?.map(Lsn::parse).transpose();
        let behind = |lsn: Option<Lsn>| lsn.map(|lsn| head.0.saturating_sub(lsn.0));
        let restart = read_lsn(2)?;
        let confirmed = read_lsn(3)?;
        let system = row.cell::<i64>(1)?.cast_unsigned();
        let mut consumers = Vec::new();
        for (consumer, checkpoint) in checkpoints::read_positions(&self.wal.store).await? {
            let is_same_cluster = checkpoint.system == system;
            let is_in_slot =
                matches!(state, SlotState::Ready { confirmed, .. } if confirmed <= checkpoint.lsn);
            consumers.push(WalConsumer {
                consumer,
                place: checkpoint.lsn.to_string(),
                lag_bytes: is_same_cluster.then(|| head.0.saturating_sub(checkpoint.lsn.0)),
                catches_up: !is_same_cluster || !is_in_slot,
            });
        }
        let lag = consumers.iter().filter_map(|one| one.lag_bytes).max().unwrap_or(head.0);
        Ok(WalReport {
            stall: self.wal.stalls.check(connections, slot, Lsn(head.0 - lag)).await,
            slot: SlotStatus::from(state),
            wal_status: row.cell(5)?,
            head: head.to_string(),
            retained_bytes: behind(restart),
            safe_bytes: row.cell::<Option<i64>>(4)?.map(|bytes| u64::try_from(bytes).unwrap_or(0)),
            lag_bytes: behind(confirmed),
            consumers,
            written: head.0,
            taken_at: Instant::now(),
        })
    }
}

impl From<SlotState> for SlotStatus {
    fn from(state: SlotState) -> Self {
        match state {
            SlotState::Missing => Self::Missing,
            SlotState::Forming => Self::Forming,
            SlotState::Ready { reader: Some(pid), .. } => Self::Active(pid),
            SlotState::Ready { reader: None, .. } => Self::Idle,
            SlotState::Lost(why) => Self::Lost(why),
            SlotState::Foreign(why) => Self::Foreign(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forecast_is_the_room_by_the_rate() {
        let second = Duration::from_secs(1);
        assert_eq!(forecast_slot_loss(600, 10, second), Some(Duration::from_secs(60)));
        assert_eq!(forecast_slot_loss(0, 10, second), Some(Duration::ZERO));
        assert_eq!(forecast_slot_loss(600, 0, second), None);
        assert!(forecast_slot_loss(u64::MAX, 1, Duration::from_secs(u64::MAX)).is_some());
    }
}
