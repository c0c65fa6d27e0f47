//! Tracks how far a session has received the log, and computes the positions of events.
//!
//! Invariant: a change's position depends on the log alone, not on the settings or on when it is
//! read. Commit records begin at multiples of eight, so the positions between them are free.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_replication::{Lsn, System};
use postrider_postgres_session::log::{Snapshot, WalPosition};
use postrider_postgres_session::{Connections, ReadCell, only_row};
use tokio::time::{Instant, sleep};

use crate::envelope::{Encoder, EventOrigin, EventStamp};
use crate::session::output::PageBuilder;
use crate::shared::SharedState;
use crate::table::Table;

/// A stream without events hands out its position after this many bytes of log, or after
/// `IDLE_AFTER`. It does not do so more often, because each checkpoint writes log itself.
const IDLE_BYTES: u64 = 1 << 20;
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The microseconds from 1970 to 2000, which is the epoch of the server's timestamps.
const SERVER_EPOCH_US: i64 = 946_684_800_000_000;
/// How long the stream waits for received transactions to become visible.
const VISIBILITY_TIMEOUT: Duration = Duration::from_millis(500);
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The most keys that are remembered for one transaction. They take about 1 MiB.
const MAX_INSERTED_KEYS: usize = 1 << 16;
/// The number of positions (ordinals) that each change takes within its transaction, one for each
/// event that it can cause. Those that no [`ChangePart`] uses are reserved for later releases.
const ORDINALS_PER_CHANGE: u32 = 8;

/// The events that one change can cause, in their order. Each has an ordinal of its own.
#[derive(Clone, Copy)]
pub(super) enum ChangePart {
    Begin,
    Schema,
    /// The row as a snapshot has read it, before the change.
    Read,
    Change,
    /// The tombstone that follows a delete in Debezium's envelope.
    Tombstone,
    /// The insert under the new key, if an update changed the key.
    Insert,
}

/// The transaction whose changes the log is sending.
pub(super) struct Transaction {
    system: System,
    origin: EventOrigin,
    pub(super) xid: u32,
    /// Where the commit record begins.
    pub(super) commit: Lsn,
    pub(super) received_at: Instant,
    /// The number of changes so far, with or without an event.
    changes: u32,
    /// The number of events that these changes have caused.
    events: u64,
    /// The hashes of the deferrable keys that rows got in this transaction.
    inserted_keys: BTreeSet<u64>,
}

impl Transaction {
    /// Returns the origin and position of one event of the current change.
    pub(super) fn stamp(&self, part: ChangePart) -> EventStamp<'_> {
        let ordinal = self.changes * ORDINALS_PER_CHANGE + part as u32;
        let position = to_position(self.system, self.commit, ordinal);
        let order = matches!(part, ChangePart::Change | ChangePart::Insert).then_some(self.changes);
        EventStamp { origin: &self.origin, position, order }
    }

    /// Makes the next change the current one. Each published change must be counted once.
    pub(super) fn count_change(&mut self) -> Result<()> {
        if self.changes >= u32::MAX / ORDINALS_PER_CHANGE {
            return Err(Error::unsupported(
                "a transaction has more than 536 million changes, which \
                 is more than this source supports",
            ));
        }
        self.changes += 1;
        Ok(())
    }

    /// Counts an event, and returns its number in the transaction, from 1.
    pub(super) fn count_event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }

    pub(super) fn record_inserted_key(&mut self, table: &Table, key: &[u8]) {
        if self.inserted_keys.len() < MAX_INSERTED_KEYS {
            self.inserted_keys.insert(hash_key(table, key));
        }
    }

    /// Returns whether a row may have got this key in the transaction. It can return a false yes,
    /// but never a false no.
    pub(super) fn can_have_inserted(&self, table: &Table, key: &[u8]) -> bool {
        self.inserted_keys.len() >= MAX_INSERTED_KEYS
            || self.inserted_keys.contains(&hash_key(table, key))
    }
}

/// How far the log has been received, and the transaction that is being received.
pub(super) struct LogState {
    pub(super) system: System,
    /// Every transaction whose commit record begins below this LSN has been received. It only
    /// grows.
    received_lsn: Lsn,
    transaction: Option<Transaction>,
    /// The id and commit LSN of each received transaction that a database snapshot may not see yet.
    /// A commit is in the log before it is visible, much earlier if it waits for a standby.
    invisible: Vec<(u32, Lsn)>,
    /// The highest LSN that may be acknowledged to the slot. It never passes a transaction in
    /// `invisible`, so that the slot sends that transaction again after a restart.
    ack_limit: Arc<AtomicU64>,
    /// When `advance_idle_position` last moved the page's position.
    idle_position_at: Instant,
}

impl LogState {
    pub(super) fn new(system: System, start: Lsn, ack_limit: Arc<AtomicU64>) -> Self {
        Self {
            system,
            received_lsn: start,
            transaction: None,
            invisible: Vec::new(),
            ack_limit,
            idle_position_at: Instant::now(),
        }
    }

    pub(super) fn received_lsn(&self) -> Lsn {
        self.received_lsn
    }

    pub(super) fn advance_to(&mut self, lsn: Lsn) {
        self.received_lsn = self.received_lsn.max(lsn);
    }

    pub(super) fn to_position(&self, lsn: u64, ordinal: u32) -> WalPosition {
        to_position(self.system, Lsn(lsn), ordinal)
    }

    /// Returns the position for a snapshot's next event, which follows the event at `last`. The
    /// position is one byte below the received LSN. The watermark of each later chunk lies beyond
    /// it, so no position is used twice, not even after a restart.
    pub(super) fn find_snapshot_position(&self, last: WalPosition) -> WalPosition {
        let lsn = self.received_lsn.0.saturating_sub(1);
        self.to_position(lsn, if last.lsn.0 == lsn { last.ordinal.saturating_add(1) } else { 1 })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns the open transaction, or a `Corrupt` error if there is none.
    pub(super) fn transaction(&self) -> Result<&Transaction> {
        self.transaction.as_ref().ok_or_else(describe_stray_message)
    }

    pub(super) fn transaction_mut(&mut self) -> Result<&mut Transaction> {
        self.transaction.as_mut().ok_or_else(describe_stray_message)
    }

    /// Opens a transaction. `at` is its commit time, in microseconds since 2000.
    pub(super) fn begin(&mut self, xid: u32, at: i64, commit: Lsn) {
        self.transaction = Some(Transaction {
            system: self.system,
            origin: EventOrigin::new(Some(xid), at.saturating_add(SERVER_EPOCH_US), commit),
            xid,
            commit,
            received_at: Instant::now(),
            changes: 0,
            events: 0,
            inserted_keys: BTreeSet::new(),
        });
    }

    /// Closes the open transaction. If it had events, the position of `pages` moves past its
    /// commit.
    pub(super) fn commit(
        &mut self,
        end: Lsn,
        pages: &mut PageBuilder<'_>,
        encoder: &mut Encoder,
    ) -> Result<()> {
        let done = self.transaction.take().ok_or_else(describe_stray_message)?;
        self.advance_to(end);
        if done.changes > 0 {
            self.invisible.push((done.xid, done.commit));
        }
        let position = self.to_position(done.commit.0.saturating_add(1), 0);
        if done.events > 0 && pages.is_new(position) {
            let stamp = EventStamp { origin: &done.origin, position, order: None };
            match encoder.encode_transaction(Some(done.events), stamp)? {
                Some(entry) => pages.push(entry, position),
                None => pages.advance_to(position),
            }
        }
        Ok(())
    }

    /// Moves the position of `pages` to the received LSN without an event, if a checkpoint there is
    /// due. Call it only between transactions.
    pub(super) fn advance_idle_position(&mut self, pages: &mut PageBuilder<'_>) {
        // The position one byte below the received LSN is reserved for snapshots.
        let position = self.to_position(self.received_lsn.0.saturating_sub(2), 0);
        let quiet_bytes = position.lsn.0.saturating_sub(pages.position.lsn.0);
        let is_due = quiet_bytes >= IDLE_BYTES
            || self.idle_position_at.elapsed() >= IDLE_AFTER
            || pages.output.shared.mark.is_between(pages.position.lsn, position.lsn);
        if is_due || pages.has_update {
            pages.advance_to(position);
            self.idle_position_at = Instant::now();
        }
    }

    /// Updates the highest LSN that may be acknowledged to the slot. It stops at the first received
    /// commit that other sessions' queries may not see yet, as while it waits for a standby. The
    /// slot then sends that transaction again after a restart.
    pub(super) async fn update_ack_limit(&mut self, shared: &SharedState) -> Result<()> {
        // A relay that stops at the end of the log exits before the next catalog poll would check
        // which commits are visible. Its slot would stay at the run's first transaction, and keep
        // all later log.
        if shared.mark.is_between(self.find_ack_limit(), self.received_lsn) {
            Box::pin(self.check_visibility(shared.store.connections())).await?;
        }
        self.ack_limit.store(self.find_ack_limit().0, Ordering::Relaxed);
        Ok(())
    }

    fn find_ack_limit(&self) -> Lsn {
        self.invisible.first().map_or(self.received_lsn, |(_, commit)| *commit)
    }

    /// Forgets the received transactions that new database snapshots see, and returns the LSN at
    /// which the log ends.
    pub(super) async fn check_visibility(&mut self, connections: &Connections) -> Result<Lsn> {
        let (snapshot, end) = take_snapshot(connections).await?;
        self.invisible.retain(|(xid, _)| !is_visible(&snapshot, *xid));
        Ok(end)
    }

    /// Waits until new database snapshots see every received transaction. A chunk must see every
    /// transaction that the consumer has had, or its rows would be older than the consumer's.
    pub(super) async fn wait_until_visible(&mut self, connections: &Connections) -> Result<()> {
        let deadline = Instant::now() + VISIBILITY_TIMEOUT;
        while !self.invisible.is_empty() {
            self.check_visibility(connections).await?;
            if self.invisible.is_empty() {
                break;
            } else if Instant::now() >= deadline {
                return Err(describe_invisible());
            }
            sleep(VISIBILITY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until new database snapshots see the open transaction, and with it any migration that
    /// it has made.
    pub(super) async fn wait_until_open_visible(&self, connections: &Connections) -> Result<()> {
        let xid = self.transaction()?.xid;
        let deadline = Instant::now() + VISIBILITY_TIMEOUT;
        loop {
            let (snapshot, _) = take_snapshot(connections).await?;
            if is_visible(&snapshot, xid) {
                return Ok(());
            } else if Instant::now() >= deadline {
                return Err(describe_invisible());
            }
            sleep(VISIBILITY_POLL_INTERVAL).await;
        }
    }
}

/// Returns a new database snapshot, and the LSN at which the log ends.
pub(super) async fn take_snapshot(connections: &Connections) -> Result<(Snapshot, Lsn)> {
    let sql = "SELECT pg_current_snapshot()::text, pg_current_wal_insert_lsn()::text";
    let rows = connections.query("take a snapshot", sql, &[]).await?;
    let row = only_row(&rows)?;
    Ok((Snapshot::parse(row.cell(0)?)?, Lsn::parse(row.cell(1)?)?))
}

fn describe_invisible() -> Error {
    Error::transient(
        "a committed transaction is not visible yet; it may be waiting for a synchronous standby",
    )
}

fn hash_key(table: &Table, key: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((table.id, key))
}

/// Returns whether the database snapshot sees a transaction. The log has only the low 32 bits of
/// its id, but a slot keeps that id within 2^31 of the current ids.
pub(super) fn is_visible(snapshot: &Snapshot, xid: u32) -> bool {
    let distance = xid.wrapping_sub(snapshot.xmax() as u32).cast_signed();
    snapshot.sees(snapshot.xmax().saturating_add_signed(distance.into()))
}

pub(super) fn describe_stray_message() -> Error {
    Error::corrupt("the server sent a change outside a transaction, or for an unknown table")
}

fn to_position(system: System, lsn: Lsn, ordinal: u32) -> WalPosition {
    WalPosition { system: system.system, timeline: system.timeline, lsn, ordinal }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_judged_across_the_wraparound() {
        let wrap = 1u64 << 32;
        let snapshot = Snapshot::parse(&format!("{0}:{1}:{0}", wrap - 2, wrap + 5)).unwrap();
        let seen =
            [u32::MAX - 2, u32::MAX - 1, u32::MAX, 4, 5].map(|xid| is_visible(&snapshot, xid));
        assert_eq!(seen, [true, false, true, true, false]);
    }
}
