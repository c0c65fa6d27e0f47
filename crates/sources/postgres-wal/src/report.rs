//! Reports the slot's state, and how far each consumer is behind in the log.
//!
//! What lives here: the look, and the forecast. What does not: what a person should do about it
//! (`advice.rs`), pending events and their age, which `progress` counts.
//! Invariant: reads only, by a few short statements; needs no privilege beyond a relay's.

use std::time::{Duration, Instant};

use postrider_core::{ConsumerName, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::{SlotState, read_slot_state};
use postrider_postgres_session::{ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::counts::WalCounts;
use crate::{PostgresWal, checkpoints};

/// Bytes are differences of places; `safe_wal_size` is NULL where nothing bounds what is kept.
const SLOT_LAG: &str =
    "SELECT pg_current_wal_lsn()::text, s.system_identifier, r.restart_lsn::text,
        r.confirmed_flush_lsn::text, r.safe_wal_size, r.wal_status
    FROM pg_control_system() AS s
    LEFT JOIN pg_replication_slots AS r ON r.slot_name = $1 AND r.database = current_database()";

/// The state of the replication slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotStatus {
    /// A process reads it: the server's, by its id.
    Active(i32),
    /// Nobody reads it.
    Idle,
    /// There is none.
    Missing,
    /// It is being made, and waits for the transactions that were open then.
    Forming,
    /// The server gave it up; why.
    Lost(String),
    /// It is not Postrider's; why, and what to do.
    Foreign(String),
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
    /// Who.
    pub consumer: ConsumerName,
    /// Where its checkpoint stands, as the server writes places.
    pub place: String,
    /// Log beyond it, of all databases and tables of the server, in bytes; none for a checkpoint of
    /// another cluster.
    pub lag_bytes: Option<u64>,
    /// Whether the slot can't give it what comes next, so that it reads from the table.
    pub catches_up: bool,
}

/// The state of the slot and its consumers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalReport {
    /// The state of the replication slot.
    pub slot: SlotStatus,
    /// The server's own word for what is left of the log for the slot: `reserved`, `extended`,
    /// `unreserved`, `lost`.
    pub wal_status: Option<String>,
    /// The end of the log, as the server writes places.
    pub head: String,
    /// Log that the server keeps for the slot, in bytes.
    pub retained_bytes: Option<u64>,
    /// Log that may still be written before the slot is lost, in bytes; none where nothing bounds
    /// what is kept.
    pub safe_bytes: Option<u64>,
    /// Log beyond what the slot was acknowledged, in bytes.
    pub lag_bytes: Option<u64>,
    /// By name.
    pub consumers: Vec<WalConsumer>,
    written: u64,
    taken_at: Instant,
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
        // The slot before the consumers: it follows them, so that a checkpoint below it is one that
        // the slot has really passed.
        let state = read_slot_state(connections, slot).await?;
        let rows = connections.query("check the log", SLOT_LAG, &params).await?;
        let row = only_row(&rows)?;
        let head = Lsn::parse(row.cell(0)?)?;
        let read_lsn = |number| row.cell::<Option<&str>>(number)?.map(Lsn::parse).transpose();
        let behind = |lsn: Option<Lsn>| lsn.map(|lsn| head.0.saturating_sub(lsn.0));
        let restart = read_lsn(2)?;
        let confirmed = read_lsn(3)?;
        let system = row.cell::<i64>(1)?.cast_unsigned();
        let confirmed_now = match &state {
            SlotState::Ready { confirmed, .. } => Some(*confirmed),
            _ => None,
        };
        let mut consumers = Vec::new();
        for (consumer, checkpoint) in checkpoints::read_positions(&self.wal.store).await? {
            let is_same_cluster = checkpoint.system == system;
            consumers.push(WalConsumer {
                consumer,
                place: checkpoint.lsn.to_string(),
                lag_bytes: is_same_cluster.then(|| head.0.saturating_sub(checkpoint.lsn.0)),
                catches_up: !is_same_cluster
                    || confirmed_now.is_none_or(|confirmed| checkpoint.lsn < confirmed),
            });
        }
        Ok(WalReport {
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
            SlotState::Foreign(text) => Self::Foreign(text),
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
