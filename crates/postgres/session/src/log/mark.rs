//! The "mark": the end of the log at the moment when `postrider run --once` began. That run ends
//! when its checkpoints have passed the mark.
//!
//! Invariant: every transaction that had committed by then has its commit record below the mark.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_core::{Error, Position, Result};
use postrider_postgres_connect::error::{code_of, failed};
use postrider_postgres_replication::Lsn;
use tokio::time::{Instant, sleep};

use crate::connections::Connections;
use crate::log::{SlotState, WalPosition, read_slot_state};
use crate::quote::{quote_identifier, quote_literal};
use crate::statement::{PIN_LOCALLY, ReadCell, only_row};

/// An asynchronous commit is visible before it is written, so this takes the insert position.
const END: &str =
    "SELECT s.system_identifier, pg_current_wal_insert_lsn()::text FROM pg_control_system() AS s";

/// How long `run --once` waits for the slot to move. A stream moves its slot once a second, or
/// every ten seconds if it must reconnect for that (`slot_stream.rs`).
const SLOT_MOVES_WITHIN: Duration = Duration::from_secs(12);
/// How long the server may take to notice that a stream has ended.
const SLOT_FREED_WITHIN: Duration = Duration::from_secs(1);
/// A slot that is at most this far behind the mark keeps no more than one usual file of the log.
const HARMLESS_LAG_BYTES: u64 = 16 << 20;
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

    /// Returns the mark, which is zero in a steady relay.
    pub fn lsn(&self) -> Lsn {
        Lsn(self.0.load(Ordering::Relaxed))
    }

    /// Moves the mark forward to `lsn`.
    pub fn raise(&self, lsn: Lsn) {
        self.0.fetch_max(lsn.0, Ordering::Relaxed);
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

    /// Lets the server delete the log that `slot` has confirmed. Call it after the stream has
    /// ended. A slot that another relay reads is left to that relay.
    ///
    /// While the server decodes, it remembers only one point up to which it can free its log, and
    /// chooses the next when that one is confirmed. A short stream passes all other points before
    /// it confirms the first. So this decodes the confirmed log again, which frees it at once and
    /// spares the next stream the same work. Peeking cannot skip an event.
    ///
    /// # Errors
    /// `Permanent` if the slot is far behind the mark.
    pub async fn free_log(
        &self,
        connections: &Connections,
        slot: &str,
        publication: &str,
    ) -> Result<()> {
        let until = Instant::now() + SLOT_FREED_WITHIN;
        let confirmed = loop {
            match read_slot_state(connections, slot).await? {
                SlotState::Ready { confirmed, reader: None } => break confirmed,
                SlotState::Ready { .. } if Instant::now() < until => sleep(SLOT_POLL).await,
                _ => return Ok(()),
            }
        };
        let sql = format!(
            "{PIN_LOCALLY} SET LOCAL statement_timeout = 0;
            SELECT count(*) FROM pg_logical_slot_peek_binary_changes({}, '{confirmed}', 1,
                'proto_version', '1', 'publication_names', {})",
            quote_literal(slot),
            quote_literal(&quote_identifier(publication))
        );
        let connection = connections.connect_dedicated().await?;
        match connection.client.batch_execute(&sql).await.map_err(failed("read the slot")) {
            // Another relay has taken the slot meanwhile.
            Err(error) if code_of(&error) == Some("55006") => return Ok(()),
            result => result?,
        }
        if self.lsn().0.saturating_sub(confirmed.0) > HARMLESS_LAG_BYTES {
            return Err(Error::permanent(format!(
                "replication slot {slot} keeps the log for a sink that is behind"
            ))
            .with_remedy("deliver to that sink, or remove it with postrider consumers remove"));
        }
        Ok(())
    }
}
