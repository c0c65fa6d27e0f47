//! Merges snapshots into the stream, one chunk at a time (docs/design/postgres-changes.md).
//!
//! A chunk is read between two transactions (`advance_snapshots`), and then waits until the stream
//! has passed its watermark. Meanwhile a change that it did not see takes its row out
//! (`remove_from_chunk`). Then the remaining rows are sent (`send_chunk`), after `begin_job` for a
//! snapshot's first chunk, and before `end_job` for its last.
//!
//! Invariant: a chunk's row comes after every change of its key that the chunk saw, and before
//! every change that it did not see.

use postrider_core::{Error, Feed, Result};
use postrider_postgres_session::log::WalPosition;
use tokio::time::Instant;

use super::Stream;
use super::log::{ChangePart, is_visible};
use super::reading::ChunkReader;
use super::schedule::{Chunk, ChunkEffect};
use super::sending::send_rows;
use crate::envelope::{Encoder, EventOrigin, EventStamp, RowChange};
use crate::session::state::{SnapshotStep, TableState};
use crate::snapshot::chunk::ChunkRows;
use crate::table::{Op, Table};

/// Returns whether a snapshot sends a delete for each row that is gone. `find_deletes` sends none
/// for a row that the consumer has under a former key.
fn can_find_deletes(state: &TableState, table: &Table) -> bool {
    table.rule.find_deletes && state.key_since.is_none()
}

impl Stream<'_> {
    pub(crate) fn has_snapshot_work(&self) -> bool {
        self.snapshots.has_work()
    }

    /// Returns when the next chunk may be read. Chunks are read only between transactions, and only
    /// after the stream has passed the consumer's position.
    pub(super) fn find_snapshot_deadline(&self) -> Option<Instant> {
        let received_lsn = self.log.received_lsn();
        let is_free =
            !self.log.is_in_transaction() && (received_lsn, 0) >= self.pages.position.key();
        if is_free { self.snapshots.find_deadline(received_lsn, &self.held) } else { None }
    }

    /// Sends the waiting chunks and reads the next ones, as far as they are due.
    pub(super) async fn advance_snapshots(&mut self) -> Result<()> {
        if self.snapshots.is_chunk_due(self.log.received_lsn()) {
            self.send_chunks().await?;
        }
        if self.find_snapshot_deadline().is_none_or(|at| at > Instant::now()) {
            return Ok(());
        }
        if self.snapshots.scan.is_some() {
            return self.advance_scan().await;
        }
        let states = &self.tables.states;
        let Some(first) = self.snapshots.choose_table(states) else { return Ok(()) };
        let ids = self.snapshots.gather_group(first, states);
        self.pages.flush().await?;
        match ChunkReader::new(self).read_chunks(&ids).await {
            Ok(()) => {}
            Err(_) if ids.len() > 1 => self.snapshots.split_group(&ids),
            Err(error) => _ = self.postpone(first, &error),
        }
        Ok(())
    }

    /// Schedules another attempt for a snapshot that has failed; the stream goes on meanwhile.
    /// Returns whether the snapshot has failed often enough to be reported.
    pub(super) fn postpone(&mut self, id: u32, error: &Error) -> bool {
        if !self.snapshots.schedule_mut(id).record_failure(error) {
            return false;
        }
        let Some(state) = self.tables.states.get_mut(&id) else { return false };
        let sink = self.pages.consumer().as_str();
        let table = state.first_name.as_str();
        let has_filter = state.jobs.first().is_some_and(|job| job.filter.is_some());
        let text = error.chain();
        if has_filter && state.reread.is_empty() && !error.is_retryable() {
            tracing::error!(
                event = "changes_snapshot_cancelled",
                sink,
                table,
                error = text,
                code = error.code_id(),
                "a snapshot with a condition failed and was cancelled"
            );
            state.jobs.remove(0);
            state.error = None;
            self.snapshots.reset_schedule(id);
        } else if state.error.as_ref() != Some(&text) {
            tracing::warn!(
                event = "changes_snapshot_failed",
                sink,
                table,
                error = text,
                code = error.code_id(),
                "reading a snapshot failed; retrying"
            );
            state.error = Some(text);
        } else {
            return true;
        }
        self.save(id);
        true
    }

    /// Takes the row of the current change out of the waiting chunk, unless the chunk saw the
    /// change. The chunk's row is the state before the change, so it is sent right before the
    /// change.
    pub(super) fn remove_from_chunk(&mut self, table: &Table, key: Option<&[u8]>) -> Result<()> {
        let Some(chunk) = self.snapshots.find_chunk(table.id) else { return Ok(()) };
        let open = self.log.transaction()?;
        if chunk.snapshot.as_ref().is_some_and(|snapshot| is_visible(snapshot, open.xid)) {
            return Ok(());
        }
        // No row may precede the snapshot's begin, so a first chunk's rows are read again.
        if chunk.is_first && chunk.table.order.is_empty() {
            self.snapshots.discard_chunk(table.id);
            self.snapshots.schedule_mut(table.id).needs_scan = true;
            return Ok(());
        } else if chunk.is_first {
            chunk.rows = ChunkRows::default();
            chunk.effect = ChunkEffect::Job(SnapshotStep::Rows(Vec::new()));
        }
        let Some(key) = key else { return Ok(()) };
        let EventStamp { origin, position, .. } = open.stamp(ChangePart::Read);
        let row = match chunk.rows.take(key) {
            Some(row) if chunk.snapshot.is_some() && self.pages.is_new(position) => row,
            _ => return Ok(()),
        };
        let origin = EventOrigin::new(None, origin.at_us, open.commit);
        let change = RowChange { key: Some(key), after: Some(row), ..RowChange::default() };
        let stamp = EventStamp { origin: &origin, position, order: None };
        if table.rule.find_deletes {
            self.pages.keys.add(table.id, key, position);
        }
        self.pages.push(self.encoder.encode_row(table, Op::Read, change, stamp)?, position);
        Ok(())
    }

    fn find_next_position(&self) -> WalPosition {
        self.log.find_snapshot_position(self.pages.position)
    }

    /// Sends the waiting chunks, whose watermark the stream must have passed.
    pub(super) async fn send_chunks(&mut self) -> Result<()> {
        while let Some(chunk) = self.snapshots.chunks.pop_front() {
            self.send_chunk(chunk, self.snapshots.watermark.at_us).await?;
        }
        Ok(())
    }

    /// Sends the rows that were read at the time `at_us`, and stores the snapshot's progress after
    /// them.
    pub(super) async fn send_chunk(&mut self, chunk: Chunk, at_us: i64) -> Result<()> {
        let table = &*chunk.table;
        if chunk.is_first {
            self.begin_job(table, at_us).await?;
        }
        let origin = EventOrigin::new(None, at_us, self.log.received_lsn());
        self.snapshots.schedule_mut(table.id).record_success();
        let has_job = self.tables.states.get(&table.id).is_some_and(|state| !state.jobs.is_empty());
        if has_job && chunk.can_send_from_task() {
            return self.start_sending(chunk, origin).await;
        }
        for (key, row) in chunk.rows.iter() {
            if chunk.snapshot.is_some() {
                self.push_read(table, key, row, &origin)?;
            } else {
                self.push_delete(table, key, &origin)?;
            }
            if self.pages.is_full() {
                self.pages.flush().await?;
            }
        }
        let position = self.find_next_position();
        self.finish_chunk(&chunk, EventStamp { origin: &origin, position, order: None }).await?;
        self.pages.advance_to(position);
        Ok(())
    }

    fn push_read(
        &mut self,
        table: &Table,
        key: &[u8],
        row: &[u8],
        origin: &EventOrigin,
    ) -> Result<()> {
        let position = self.find_next_position();
        if table.rule.find_deletes && table.has_key() {
            self.pages.keys.add(table.id, key, position);
        }
        let key = table.has_key().then_some(key);
        let change = RowChange { key, after: Some(row), ..RowChange::default() };
        let stamp = EventStamp { origin, position, order: None };
        self.pages.push(self.encoder.encode_row(table, Op::Read, change, stamp)?, position);
        Ok(())
    }

    /// Sends the delete for a key that `find_deletes` has found to have no row any more.
    fn push_delete(&mut self, table: &Table, key: &[u8], origin: &EventOrigin) -> Result<()> {
        let mut position = self.find_next_position();
        self.pages.keys.remove(table.id, key, position);
        let before = Some(key);
        let change =
            RowChange { key: table.has_key().then_some(key), before, ..RowChange::default() };
        let stamp = EventStamp { origin, position, order: None };
        self.pages.push(self.encoder.encode_row(table, Op::Delete, change, stamp)?, position);
        if self.encoder.has_tombstones {
            position.ordinal += 1;
            let stamp = EventStamp { position, ..stamp };
            self.pages.push(self.encoder.encode_tombstone(table, change, stamp)?, position);
        }
        Ok(())
    }

    /// Reserves the rows' positions, stores the snapshot's progress after them, and starts a task
    /// that sends the rows.
    async fn start_sending(&mut self, chunk: Chunk, origin: EventOrigin) -> Result<()> {
        let encoder = Encoder::new(&self.shared.config, &Feed::identity(&self.shared.store.0))?;
        self.pages.flush().await?;
        self.pages.output.join_task().await?;
        let first = self.find_next_position();
        for _ in chunk.rows.iter() {
            self.pages.advance_to(self.find_next_position());
        }
        let end = self.find_next_position();
        self.finish_chunk(&chunk, EventStamp { origin: &origin, position: end, order: None })
            .await?;
        self.pages.hand_to_task(end, |mut pages| async move {
            let result = send_rows(&chunk, &origin, (first, end), encoder, &mut pages).await;
            (pages, result)
        });
        Ok(())
    }

    /// Returns whether only a truncate can remove the rows whose delete was never published.
    fn needs_truncate(&self, table: &Table) -> bool {
        let state = self.tables.states.get(&table.id).filter(|state| state.needs_truncate);
        let state = state.filter(|state| !can_find_deletes(state, table));
        state.and_then(|state| state.jobs.first()).is_some_and(|job| job.filter.is_none())
            && table.has_key()
            && table.rule.has_operation(Op::Truncate.as_str())
    }

    /// Starts the table's next snapshot. It sends what must precede the rows: the schema, a begin
    /// event and a truncate, as far as each is needed.
    pub(super) async fn begin_job(&mut self, table: &Table, at_us: i64) -> Result<()> {
        let origin = EventOrigin::new(None, at_us, self.log.received_lsn());
        let stamp = |position| EventStamp { origin: &origin, position, order: None };
        let has_events =
            self.tables.states.get(&table.id).is_some_and(|state| state.schema.is_some());
        let is_unsent = self.snapshots.unsent.remove(&table.id) && !has_events;
        // Wait for a first checkpoint. A crash before it would make the consumer look new again,
        // and the table's rows would be sent again without a truncate.
        if is_unsent && !table.has_key() && self.pages.output.progress.durable.borrow().is_none() {
            self.pages.wait_at_barrier().await?;
        }
        self.send_schema(table, stamp(self.find_next_position())).await?;
        if self.needs_truncate(table) {
            self.pages.wait_for_table(&table.schema).await?;
            self.push_truncate(table, stamp(self.find_next_position()))?;
            self.pages.wait_for_table(&table.schema).await?;
        }
        let position = self.find_next_position();
        let job = self.tables.states.get_mut(&table.id).and_then(|state| state.jobs.first_mut());
        let Some(job) = job else { return Ok(()) };
        tracing::info!(
            event = "changes_snapshot_started",
            sink = self.pages.consumer().as_str(),
            table = table.schema.name.as_str(),
            "starting a snapshot"
        );
        (job.since, job.awaits_writers) = (Some(position.encode()?), false);
        (job.step, job.rows, job.is_outdated) = (SnapshotStep::Rows(Vec::new()), 0, false);
        let op = job.filter.is_none().then_some(Op::SnapshotBegin);
        self.save_with_event(table, op, stamp(position)).await?;
        self.pages.advance_to(position);
        // Without a key, a new row can't replace the consumer's row, so a truncate comes first. All
        // of the table's events share one key, so the truncate needs no barrier.
        if !table.has_key() && !is_unsent && table.rule.has_operation(Op::Truncate.as_str()) {
            self.push_truncate(table, stamp(self.find_next_position()))?;
        }
        Ok(())
    }

    fn push_truncate(&mut self, table: &Table, stamp: EventStamp<'_>) -> Result<()> {
        let entry = self.encoder.encode_row(table, Op::Truncate, RowChange::default(), stamp)?;
        self.pages.push(entry, stamp.position);
        Ok(())
    }

    /// Updates the table's state at the position `stamp`, after a chunk: it advances or ends the
    /// snapshot, removes the single rows that were read again, or records a new schema.
    async fn finish_chunk(&mut self, chunk: &Chunk, stamp: EventStamp<'_>) -> Result<()> {
        let table = &*chunk.table;
        let state = self.tables.state_mut(table.id);
        state.error = None;
        match (&chunk.effect, state.jobs.first_mut()) {
            (ChunkEffect::Job(next), Some(job)) => {
                // A chunk without a database snapshot has deleted keys, which are not counted.
                if chunk.snapshot.is_some() {
                    job.rows += chunk.rows.count() as u64;
                }
                job.step = next.clone();
                if *next == SnapshotStep::End {
                    return self.end_job(table, stamp).await;
                }
            }
            (ChunkEffect::Reread(count), _) => {
                state.reread.drain(..state.reread.len().min(*count));
            }
            (ChunkEffect::SendSchema, _) | (ChunkEffect::Job(_), None) => {
                return self.send_schema(table, stamp).await;
            }
        }
        self.save(table.id);
        Ok(())
    }

    /// Ends the table's current snapshot, which must exist.
    async fn end_job(&mut self, table: &Table, stamp: EventStamp<'_>) -> Result<()> {
        let state = self.tables.state_mut(table.id);
        let job = state.jobs.remove(0);
        tracing::info!(
            event = "changes_snapshot_finished",
            sink = self.pages.consumer().as_str(),
            table = table.schema.name.as_str(),
            rows = job.rows,
            "finished reading the snapshot"
        );
        let op = job.filter.is_none().then_some(Op::SnapshotEnd);
        // Only a whole snapshot that began after the last silent change makes the copy right.
        if job.filter.is_none() && !job.is_outdated {
            state.stale.clear();
            let rule = &table.rule;
            let keeps_deleted_rows = std::mem::take(&mut state.needs_truncate)
                && !can_find_deletes(state, table)
                && rule.has_operation(Op::Delete.as_str())
                && !rule.has_operation(Op::Truncate.as_str());
            if keeps_deleted_rows {
                state.mark_stale(
                    "deletes were left out, and `operations` allows no truncate, so empty your \
                     copy first",
                );
            }
        }
        self.snapshots.reset_schedule(table.id);
        self.save_with_event(table, op, stamp).await
    }
}
