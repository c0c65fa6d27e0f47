//! The "mark": the end of the log at the moment when `postrider run --once` began. That run ends
//! when its checkpoints have passed the mark.
//!
//! Invariant: every transaction that had committed by then has its commit record below the mark.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_core::{Position, Result};
use postrider_postgres_replication::Lsn;
use tokio::time::{Instant, sleep};

use crate::connections::Connections;
use crate::log::{SlotState, WalPosition, read_slot_state};
use crate::statement::{ReadCell, only_row};

/// An asynchronous commit is visible before it is written, so this takes the insert position.
const END: &str =
    "SELECT s.system_identifier, pg_current_wal_insert_lsn()::text FROM pg_control_system() AS s";

/// How long `run --once` waits for the slot to move. A stream moves its slot once a second, and
/// less often while the server answers slowly.
const SLOT_MOVES_WITHIN: Duration = Duration::from_secs(5);
const SLOT_POLL: Duration = Duration::from_millis(100);

/// The LSN at which the log ended when `postrider run --once` last began. That run delivers the
/// events up to this mark.
#[derive(Default)]
pub struct LogMark(AtomicU64);

impl LogMark {
    /// Reads the current end of the log, remembers it as the mark that `run --once` must reach, and
    /// returns it as a position.
    pub async fn take(&self, connections: &Connections) -> Result<Position> {
        let rows = connections.query("find the end of the log", END, &[]).await?;
        let row = only_row(&rows)?;
        let system = row.cell::<i64>(0)?.cast_unsigned();
        let lsn = Lsn::parse(row.cell(1)?)?;
        self.0.store(lsn.0, Ordering::Relaxed);
        WalPosition { system, timeline: 0, lsn, ordinal: 0 }.encode()
    }

    /// Returns whether a stream that moves from `from` to `to` passes the mark, the LSN that
    /// `run --once` must reach. A stream without events must then return its position at once,
    /// because the relay waits for that checkpoint.
    pub fn is_between(&self, from: Lsn, to: Lsn) -> bool {
        let mark = self.0.load(Ordering::Relaxed);
        from.0 < mark && mark <= to.0
    }

    /// Returns whether `checkpoint` covers every transaction before `mark`.
    pub fn is_covered(mark: &Position, checkpoint: WalPosition) -> Result<bool> {
        let mark = WalPosition::decode(mark)?;
        Ok(checkpoint.system == mark.system && checkpoint.lsn >= mark.lsn)
    }

    /// Waits until the stream has moved its slot past `mark`, the position at which `run --once`
    /// ends. If every such run ended sooner, the server would keep its log for ever. It gives up
    /// soon, because another sink may hold the slot back.
    pub async fn wait_for_slot(
        connections: &Connections,
        slot: &str,
        mark: &Position,
    ) -> Result<()> {
        let mark = WalPosition::decode(mark)?.lsn;
        let until = Instant::now() + SLOT_MOVES_WITHIN;
        while let SlotState::Ready { confirmed, .. } = read_slot_state(connections, slot).await?
            && confirmed < mark
            && Instant::now() < until
        {
            sleep(SLOT_POLL).await;
        }
        Ok(())
    }
}
