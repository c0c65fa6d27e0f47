//! Snapshots, merged into the stream one chunk at a time (docs/design/postgres-changes.md).
//!
//! What lives here: which table is read next, and where its rows enter the stream. What does not:
//! reading them (`reading.rs`), and tables without an index to page by (`scan.rs`).
//! Invariant: a chunk's row comes after every change of its key that the chunk saw, and before
//! every change that it did not see.

use std::collections::HashMap;

use postrider_core::{Error, Result};
use postrider_postgres_session::log::WalPosition;
use tokio::time::{Instant, timeout};

use super::schedule::{BACKOFF, CHUNK_TIMEOUT, Chunk, ChunkEffect};
use super::{ChangePart, Stream, describe_stray_message, is_visible};
use crate::envelope::{EventOrigin, EventStamp, RowChange};
use crate::session::state::{SnapshotStep, TableState};
use crate::snapshot::chunk::ChunkRows;
use crate::table::{Op, Table};

/// A snapshot that has failed so often in a row is reported.
const QUIET_FAILURES: u32 = 6;

/// Returns whether the table's next chunk is a first one, which is small. A partitioned table is
/// read alone, because each partition takes a lock.
fn can_join_group(state: &TableState) -> bool {
    state.jobs.first().is_some_and(|job| job.step == SnapshotStep::Begin)
        && state.reread.is_empty()
        && state.partitions.is_empty()
}

impl Stream<'_> {
    pub(super) fn restart_snapshot(&mut self, id: u32, awaits_writers: bool) {
        self.states.entry(id).or_default().restart_snapshot(awaits_writers);
        self.snapshots.discard_chunk(id);
        self.snapshots.paces.remove(&id);
        self.snapshots.wake();
    }

    /// Has one row read again. A NULL has no text in `key`, so then the whole table is read.
    pub(super) fn reread(&mut self, id: u32, key: Vec<String>) {
        let state = self.states.entry(id).or_default();
        if state.schema.as_ref().is_some_and(|schema| schema.key.len() != key.len()) {
            state.queue_snapshot(None);
        } else {
            state.queue_row(key);
        }
        self.snapshots.wake();
        self.save(id);
    }

    pub(crate) fn has_snapshot_work(&self) -> bool {
        self.snapshots.due_at.is_some()
    }

    /// A chunk is read between transactions, once the stream has passed what the consumer has.
    pub(super) fn find_snapshot_deadline(&self) -> Option<Instant> {
        let snapshots = &self.snapshots;
        let is_free = match &snapshots.scan {
            Some(scan) => {
                scan.is_begun && (self.reached >= snapshots.mark.lsn || self.is_waiting_for_scan())
            }
            None => snapshots.chunks.is_empty() && snapshots.held.transactions.is_empty(),
        };
        let is_free = is_free && self.transaction.is_none();
        snapshots.due_at.filter(|_| is_free && (self.reached, 0) >= self.pages.place.key())
    }

    pub(super) fn is_chunk_due(&self) -> bool {
        !self.snapshots.chunks.is_empty() && self.reached >= self.snapshots.mark.lsn
    }

    /// Sends the waiting chunks and reads the next ones, as far as they are due.
    pub(super) async fn advance_snapshots(&mut self) -> Result<()> {
        if self.is_chunk_due() {
            self.send_chunks().await?;
        }
        if self.find_snapshot_deadline().is_none_or(|at| at > Instant::now()) {
            return Ok(());
        }
        if self.snapshots.scan.is_some() {
            return self.advance_scan().await;
        }
        let Some(first) = self.choose_table() else { return Ok(()) };
        let ids = self.gather_group(first);
        self.pages.flush().await?;
        let late = |_| Err(Error::transient("the server did not answer in time"));
        match timeout(CHUNK_TIMEOUT, self.read_chunks(&ids)).await.unwrap_or_else(late) {
            Ok(()) => {}
            // Ever smaller groups find the table that fails.
            Err(_) if ids.len() > 1 => {
                for id in &ids {
                    self.snapshots.schedule_mut(*id).group_tables = ids.len() / 2;
                }
            }
            Err(error) => _ = self.postpone(first, &error),
        }
        Ok(())
    }

    fn choose_table(&mut self) -> Option<u32> {
        let snapshots = &mut self.snapshots;
        let now = Instant::now();
        let in_turn = self.states.range(snapshots.last.saturating_add(1)..).chain(&self.states);
        snapshots.due_at = None;
        for (id, _) in in_turn.filter(|(_, state)| state.has_work()) {
            let at = snapshots.paces.get(id).map_or(now, |pace| pace.not_before.max(now));
            snapshots.due_at = Some(snapshots.due_at.map_or(at, |first| first.min(at)));
            if at == now {
                return Some(*id);
            }
        }
        if snapshots.due_at.is_none() {
            (snapshots.connection, snapshots.paces) = (None, HashMap::new());
        }
        None
    }

    /// Returns `first` and the next tables that are read together with it. The look at the catalog
    /// and the mark cost much more than a small table's rows.
    fn gather_group(&mut self, first: u32) -> Vec<u32> {
        let snapshots = &mut self.snapshots;
        let most = snapshots.schedule_mut(first).group_tables;
        let busy = self.states.range(first..).filter(|(_, state)| state.has_work());
        let fitting = busy.take(most).take_while(|(id, state)| {
            let pace = snapshots.schedule_mut(**id);
            let is_plain = pace.failures == 0 && !pace.needs_scan && pace.group_tables >= most;
            is_plain && can_join_group(state)
        });
        let mut ids = Vec::from_iter(fitting.map(|(id, _)| *id));
        if ids.is_empty() {
            ids.push(first);
        }
        snapshots.last = ids.last().copied().unwrap_or(first);
        ids
    }

    /// A snapshot that fails is tried again later, and the stream goes on meanwhile. Returns
    /// whether the failure lasts.
    pub(super) fn postpone(&mut self, id: u32, error: &Error) -> bool {
        let pace = self.snapshots.schedule_mut(id);
        pace.not_before = Instant::now() + pace.backoff.next_wait(error);
        pace.failures += 1;
        pace.chunk_rows = pace.chunk_rows.div_ceil(2);
        let is_lasting = pace.failures >= QUIET_FAILURES;
        let Some(state) = self.states.get_mut(&id).filter(|_| is_lasting) else { return false };
        let sink = self.pages.output.consumer.as_str();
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
            self.snapshots.paces.remove(&id);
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

    /// Takes the key of the present change out of the waiting chunk, unless the chunk saw the
    /// change. The chunk's row is the state before the change, so it is sent right before it.
    pub(super) fn remove_from_chunk(&mut self, table: &Table, key: Option<&[u8]>) -> Result<()> {
        let chunk = self.snapshots.chunks.iter_mut().find(|chunk| chunk.table.id == table.id);
        let Some(chunk) = chunk else { return Ok(()) };
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        if chunk.snapshot.as_ref().is_some_and(|snapshot| is_visible(snapshot, open.xid)) {
            return Ok(());
        }
        // No row may come before the snapshot's begin, so the rows are read again.
        if chunk.is_first && chunk.table.order.is_empty() {
            self.snapshots.discard_chunk(table.id);
            self.snapshots.schedule_mut(table.id).needs_scan = true;
            return Ok(());
        } else if chunk.is_first {
            chunk.rows = ChunkRows::default();
            chunk.effect = ChunkEffect::Job(SnapshotStep::Rows(Vec::new()));
        }
        let Some(key) = key else { return Ok(()) };
        let place = open.stamp(self.system, ChangePart::Read).place;
        let is_wanted = chunk.snapshot.is_some() && self.pages.is_new(place);
        let Some(row) = chunk.rows.take(key).filter(|_| is_wanted) else { return Ok(()) };
        let origin = EventOrigin::new(None, open.origin.at_us, open.commit);
        let change = RowChange { key: Some(key), after: Some(row), ..RowChange::default() };
        let stamp = EventStamp { origin: &origin, place, order: None };
        if table.rule.find_deletes {
            self.pages.keys.add(table.id, key, place);
        }
        self.pages.push(self.encoder.encode_row(table, Op::Read, change, stamp)?, place);
        Ok(())
    }

    /// Returns the next free position just below `reached`. The mark of each later chunk lies
    /// beyond it, so no position is used twice, not even after a restart.
    pub(super) fn find_next_place(&self) -> WalPosition {
        let lsn = self.reached.0.saturating_sub(1);
        let last = self.pages.place;
        self.to_place(lsn, if last.lsn.0 == lsn { last.ordinal.saturating_add(1) } else { 1 })
    }

    /// Sends the chunks whose mark the stream has passed.
    pub(super) async fn send_chunks(&mut self) -> Result<()> {
        while let Some(chunk) = self.snapshots.chunks.pop_front() {
            self.send_chunk(chunk, self.snapshots.mark.at_us).await?;
        }
        Ok(())
    }

    /// Sends the rows that were read at the time `at_us`, and stores the chunk's effect after them.
    pub(super) async fn send_chunk(&mut self, chunk: Chunk, at_us: i64) -> Result<()> {
        let table = &*chunk.table;
        if chunk.is_first {
            self.begin_job(table, at_us).await?;
        }
        let origin = EventOrigin::new(None, at_us, self.reached);
        let pace = self.snapshots.schedule_mut(table.id);
        (pace.failures, pace.backoff) = (0, BACKOFF);
        let has_job = self.states.get(&table.id).is_some_and(|state| !state.jobs.is_empty());
        if has_job && chunk.can_leave_alone() {
            return self.start_sending(chunk, origin).await;
        }
        for (key, row) in chunk.rows.iter() {
            let mut place = self.find_next_place();
            let mut change =
                RowChange { key: table.has_key().then_some(key), ..RowChange::default() };
            let op = if chunk.snapshot.is_some() {
                change.after = Some(row);
                if table.rule.find_deletes && table.has_key() {
                    self.pages.keys.add(table.id, key, place);
                }
                Op::Read
            } else {
                change.before = Some(key);
                self.pages.keys.remove(table.id, key, place);
                Op::Delete
            };
            let stamp = EventStamp { origin: &origin, place, order: None };
            self.pages.push(self.encoder.encode_row(table, op, change, stamp)?, place);
            if op == Op::Delete && self.encoder.has_tombstones() {
                place.ordinal += 1;
                let stamp = EventStamp { place, ..stamp };
                self.pages.push(self.encoder.encode_tombstone(table, change, stamp)?, place);
            }
            if self.pages.is_full() {
                self.pages.flush().await?;
            }
        }
        let place = self.find_next_place();
        self.finish_chunk(&chunk, EventStamp { origin: &origin, place, order: None }).await?;
        self.pages.advance_to(place);
        Ok(())
    }

    /// Returns whether only a truncate can remove the rows whose delete was never published.
    fn needs_truncate(&self, table: &Table) -> bool {
        let state = self.states.get(&table.id).filter(|state| state.needs_truncate);
        state.and_then(|state| state.jobs.first()).is_some_and(|job| job.filter.is_none())
            && table.has_key()
            && !table.rule.find_deletes
            && table.rule.has_operation(Op::Truncate.as_str())
    }

    /// Sends what comes before the rows of the table's first job.
    pub(super) async fn begin_job(&mut self, table: &Table, at_us: i64) -> Result<()> {
        let origin = EventOrigin::new(None, at_us, self.reached);
        let stamp = |place| EventStamp { origin: &origin, place, order: None };
        let has_events = self.states.get(&table.id).is_some_and(|state| state.schema.is_some());
        let is_unsent = self.snapshots.unsent.remove(&table.id) && !has_events;
        // A crash before the first checkpoint would make the consumer look new again.
        if is_unsent && !table.has_key() && self.pages.output.progress.durable.borrow().is_none() {
            self.pages.wait_at_barrier().await?;
        }
        self.send_schema(table, stamp(self.find_next_place())).await?;
        if self.needs_truncate(table) {
            self.wait_for_table(&table.schema).await?;
            let stamp = stamp(self.find_next_place());
            let entry =
                self.encoder.encode_row(table, Op::Truncate, RowChange::default(), stamp)?;
            self.pages.push(entry, stamp.place);
            self.wait_for_table(&table.schema).await?;
        }
        let place = self.find_next_place();
        let job = self.states.get_mut(&table.id).and_then(|state| state.jobs.first_mut());
        let Some(job) = job else { return Ok(()) };
        tracing::info!(
            event = "changes_snapshot_started",
            sink = self.pages.output.consumer.as_str(),
            table = table.schema.name.as_str(),
            "starting a snapshot"
        );
        (job.since, job.awaits_writers) = (Some(place.encode()?), false);
        (job.step, job.rows, job.is_outdated) = (SnapshotStep::Rows(Vec::new()), 0, false);
        let op = job.filter.is_none().then_some(Op::SnapshotBegin);
        self.save_with_event(table, op, stamp(place)).await?;
        self.pages.advance_to(place);
        // Without a key, no row replaces the one that the consumer has. All of the table's events
        // share a key, so this one needs no barrier.
        if !table.has_key() && !is_unsent && table.rule.has_operation(Op::Truncate.as_str()) {
            let stamp = stamp(self.find_next_place());
            let entry =
                self.encoder.encode_row(table, Op::Truncate, RowChange::default(), stamp)?;
            self.pages.push(entry, stamp.place);
        }
        Ok(())
    }

    /// Stores the chunk's effect with the position `stamp`.
    pub(super) async fn finish_chunk(
        &mut self,
        chunk: &Chunk,
        stamp: EventStamp<'_>,
    ) -> Result<()> {
        let table = &*chunk.table;
        let state = self.states.entry(table.id).or_default();
        state.error = None;
        let (next, job) = match (&chunk.effect, state.jobs.first_mut()) {
            (ChunkEffect::Job(next), Some(job)) => (next, job),
            (ChunkEffect::Reread(count), _) => {
                state.reread.drain(..state.reread.len().min(*count));
                self.save(table.id);
                return Ok(());
            }
            _ => return self.send_schema(table, stamp).await,
        };
        job.rows += chunk.snapshot.as_ref().map_or(0, |_| chunk.rows.count() as u64);
        job.step = next.clone();
        if *next != SnapshotStep::End {
            self.save(table.id);
            return Ok(());
        }
        tracing::info!(
            event = "changes_snapshot_finished",
            sink = self.pages.output.consumer.as_str(),
            table = table.schema.name.as_str(),
            rows = job.rows,
            "finished reading the snapshot"
        );
        let op = job.filter.is_none().then_some(Op::SnapshotEnd);
        if job.filter.is_none() && !job.is_outdated {
            state.stale.clear();
            let rule = &table.rule;
            let keeps_deleted_rows = std::mem::take(&mut state.needs_truncate)
                && !rule.find_deletes
                && rule.has_operation(Op::Delete.as_str())
                && !rule.has_operation(Op::Truncate.as_str());
            if keeps_deleted_rows {
                state.mark_stale(
                    "deletes were left out, and `operations` allows no truncate, so empty your \
                     copy first",
                );
            }
        }
        state.jobs.remove(0);
        self.snapshots.paces.remove(&table.id);
        self.save_with_event(table, op, stamp).await
    }

    /// Stores the table's state. With `table_events`, the event `op` goes with it.
    pub(super) async fn save_with_event(
        &mut self,
        table: &Table,
        op: Option<Op>,
        stamp: EventStamp<'_>,
    ) -> Result<()> {
        let Some(op) = op.filter(|_| self.shared.config.table_events) else {
            self.save(table.id);
            return Ok(());
        };
        self.pages.wait_at_barrier().await?;
        self.save(table.id);
        self.pages.push(self.encoder.encode_table(table, op, None, stamp)?, stamp.place);
        self.pages.wait_at_barrier().await
    }
}
