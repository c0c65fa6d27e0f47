//! The snapshot of a table without an index to page by (docs/design/postgres-changes.md).
//!
//! What lives here: where a scan begins in the stream, and which transactions wait for its rows.
//! What does not: the SQL (`heap.rs`), and the events (`snapshots.rs`).
//! Invariant: the table's changes that the scan sees come before its begin, and all others after
//! it. A change that may concern one of its rows comes after all of them. No change is left out.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Result};
use postrider_postgres_replication::pgoutput::{Message, decode};
use postrider_postgres_replication::{Frame, Lsn};
use tokio::time::{Instant, timeout};

use super::reading::find_step_after_rows;
use super::schedule::{
    CHUNK_TIMEOUT, Chunk, ChunkEffect, HeldTransaction, RowSource, Scan, ScanImpact,
};
use super::{Stream, is_visible};
use crate::session::state::SnapshotStep;
use crate::snapshot::view;
use crate::table::row_key::has_old_rows;

/// Most bytes of the log that are held to see what they change.
const HELD_BYTES: usize = 8 << 20;
/// A scan that has failed for good sends all its rows again, so it waits this long.
const REST_AFTER_FAILURE: Duration = Duration::from_secs(30);

impl Scan {
    /// Returns whether the table can have a change that must wait for the rows.
    fn can_block(&self) -> bool {
        self.table.has_key() || self.facts.has_identity && has_old_rows(&self.table.rule)
    }

    fn judge(&self, message: &Message) -> ScanImpact {
        let id = self.table.id;
        match message {
            Message::Insert { relation, .. } if *relation == id && !self.table.has_key() => {
                ScanImpact::Adds
            }
            // It ends the scan, which then begins again.
            Message::Truncate { relations } if relations.contains(&id) => ScanImpact::Adds,
            Message::Insert { relation, .. }
            | Message::Update { relation, .. }
            | Message::Delete { relation, .. }
                if *relation == id =>
            {
                ScanImpact::NeedsRows
            }
            _ => ScanImpact::None,
        }
    }

    /// Returns whether the transaction can get its events now, if none is held before it.
    fn can_pass(&self, held: &HeldTransaction) -> bool {
        if self.is_begun {
            !self.can_block() || held.is_complete && held.impact < ScanImpact::NeedsRows
        } else {
            is_visible(&self.snapshot, held.xid)
                || held.is_complete && held.impact == ScanImpact::None
        }
    }
}

impl Stream<'_> {
    /// Returns whether the next frame goes to [`Self::hold`].
    pub(super) fn is_holding(&self) -> bool {
        let snapshots = &self.snapshots;
        self.transaction.is_none()
            && (snapshots.scan.is_some() || !snapshots.held.transactions.is_empty())
    }

    /// Returns whether no frame can be applied before the scan has ended.
    pub(crate) fn is_waiting_for_scan(&self) -> bool {
        let held = &self.snapshots.held;
        let is_stuck = |first: &HeldTransaction| first.is_complete || held.bytes > HELD_BYTES;
        self.snapshots.scan.as_ref().is_some_and(|scan| scan.is_begun)
            && held.transactions.front().is_some_and(is_stuck)
    }

    /// Keeps a frame until it is known where its transaction belongs.
    pub(super) async fn hold(&mut self, frame: Frame) -> Result<()> {
        let held = &mut self.snapshots.held;
        let is_between = held.transactions.back().is_none_or(|last| last.is_complete);
        let payload = match frame {
            Frame::Data { payload, .. } => payload,
            Frame::Keepalive { end, .. } => {
                held.reached = held.reached.max(if is_between { end.0 } else { 0 });
                return self.release().await;
            }
            Frame::End => return Err(Error::transient("the server ended the stream")),
        };
        let message = decode(payload.clone(), false)?;
        if let Message::Begin { commit, xid, .. } = message {
            held.reached = held.reached.max(commit.0);
            held.transactions.push_back(HeldTransaction {
                xid,
                commit,
                messages: Vec::new(),
                is_complete: false,
                impact: ScanImpact::None,
            });
        }
        let Some(last) = held.transactions.back_mut() else {
            return self.apply_message(payload).await;
        };
        if let Message::Commit { end, .. } = message {
            held.reached = held.reached.max(end.0);
            last.is_complete = true;
        }
        if let Some(scan) = &self.snapshots.scan {
            last.impact = last.impact.max(scan.judge(&message));
        }
        held.bytes += payload.len() + size_of::<Bytes>();
        // The frame itself would keep all that was read with it.
        last.messages.push(Bytes::copy_from_slice(&payload));
        self.release().await
    }

    /// Applies the held transactions that may pass, and begins the scan once its place is known.
    pub(super) async fn release(&mut self) -> Result<()> {
        while self.transaction.is_none() {
            let scan = self.snapshots.scan.as_ref();
            let held = &mut self.snapshots.held;
            let can_pass = |first: &mut HeldTransaction| scan.is_none_or(|one| one.can_pass(first));
            if let Some(first) = held.transactions.pop_front_if(can_pass) {
                for message in first.messages {
                    self.snapshots.held.bytes -= message.len() + size_of::<Bytes>();
                    self.apply_message(message).await?;
                }
                continue;
            }
            let reached = held.transactions.front().map_or(Lsn(held.reached), |first| first.commit);
            self.reached = self.reached.max(reached);
            if !self.place_scan().await? {
                break;
            }
        }
        Ok(())
    }

    /// Begins the scan before the held transactions, or gives it up if one of them belongs before
    /// it. Returns whether either has happened.
    async fn place_scan(&mut self) -> Result<bool> {
        let held = &self.snapshots.held;
        let is_known = self.reached.max(Lsn(held.reached)) >= self.snapshots.mark.lsn;
        let is_due = |scan: &mut Box<Scan>| !scan.is_begun && (is_known || held.bytes > HELD_BYTES);
        let Some(mut scan) = self.snapshots.scan.take_if(is_due) else { return Ok(false) };
        // Two commits can become visible in another order than the log's.
        let is_early = |one: &HeldTransaction| {
            one.impact != ScanImpact::None && is_visible(&scan.snapshot, one.xid)
        };
        let has_room = self.reached > self.pages.place.lsn;
        if !is_known || !has_room || held.transactions.iter().any(is_early) {
            let error = Error::transient(
                "the table's commits overlapped the start of its snapshot; the relay tries again",
            );
            self.postpone(scan.table.id, &error);
            return Ok(true);
        }
        self.begin_job(&scan.table, self.snapshots.mark.at_us).await?;
        scan.is_begun = true;
        self.snapshots.scan = Some(scan);
        Ok(true)
    }

    /// Reads and sends the scan's next chunk.
    pub(super) async fn advance_scan(&mut self) -> Result<()> {
        let is_waiting = self.is_waiting_for_scan();
        self.pages.flush().await?;
        let Some(mut scan) = self.snapshots.scan.take() else { return Ok(()) };
        let id = scan.table.id;
        if is_waiting && !std::mem::replace(&mut scan.has_warned, true) {
            tracing::warn!(
                event = "changes_waiting_for_scan",
                sink = self.pages.output.consumer.as_str(),
                table = scan.table.schema.name.as_str(),
                "the changes of all tables wait until this table's snapshot ends; a primary key \
                 avoids that"
            );
        }
        let late = |_| Err(Error::transient("the server did not answer in time"));
        let read = timeout(CHUNK_TIMEOUT, self.read_scan(&mut scan)).await.unwrap_or_else(late);
        match read {
            Ok(Some((chunk, at_us))) => {
                self.send_chunk(chunk, at_us).await?;
                if !scan.cursor.is_done() {
                    self.snapshots.scan = Some(scan);
                    // The stream catches up between two chunks, as far as it can.
                    if !is_waiting {
                        self.write_mark().await?;
                    }
                }
            }
            Ok(None) => {
                let error = Error::transient(
                    "the table was altered or rewritten during its scan, or the connection that \
                     held the snapshot has ended",
                );
                self.postpone(id, &error);
            }
            Err(error) if self.postpone(id, &error) => {
                self.snapshots.schedule_mut(id).not_before = Instant::now() + REST_AFTER_FAILURE;
            }
            Err(_) => {
                self.snapshots.due_at = Some(self.snapshots.schedule_mut(id).not_before);
                self.snapshots.scan = Some(scan);
            }
        }
        Ok(())
    }

    /// Returns the next chunk and the server's time, or `None` if the scan can't go on.
    async fn read_scan(&mut self, scan: &mut Scan) -> Result<Option<(Chunk, i64)>> {
        let id = scan.table.id;
        let Some(at_us) = scan.exported.touch().await else { return Ok(None) };
        let connection = self.take_connection().await?;
        let connections = self.shared.store.connections();
        if !view::begin(connections, &connection, &[id], Some(&scan.exported)).await? {
            return Ok(None);
        }
        let limit = self.count_room().min(self.snapshots.schedule_mut(id).chunk_rows);
        let condition = scan.condition.as_deref();
        let mut cursor = scan.cursor;
        let source = (RowSource::Heap(&mut cursor), condition);
        let copied =
            self.copy_filtered(&connection, (&scan.facts, &scan.table), source, limit).await?;
        if !copied.is_cut {
            self.keep_connection(connection).await?;
        }
        // Only now, because a chunk that fails is read again.
        scan.cursor = cursor;
        self.pace_after(id, &copied, limit);
        let next = if cursor.is_done() {
            find_step_after_rows(&scan.table, condition)
        } else {
            SnapshotStep::Rows(Vec::new())
        };
        let chunk = Chunk {
            table: Arc::clone(&scan.table),
            snapshot: Some(Arc::clone(&scan.snapshot)),
            rows: copied.rows,
            is_first: false,
            effect: ChunkEffect::Job(next),
        };
        Ok(Some((chunk, at_us)))
    }
}
