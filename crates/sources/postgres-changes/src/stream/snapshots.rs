//! Snapshots, merged into the stream one chunk at a time (docs/design/postgres-changes.md).
//!
//! What lives here: which chunk is read next, and where its rows enter the stream. What does not:
//! reading it (`chunk.rs`).
//! Invariant: a chunk's row comes after every change of its key that the chunk saw, and before
//! every change that it did not see.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_replication::Lsn;
use postrider_store_postgres::internal::{Connection, ReadCell, only_row};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::types::Type;

use super::schedule::{BACKOFF, Chunk, ChunkEffect};
use super::{ChangePart, Stream, describe_stray_message, is_visible};
use crate::catalog::{self, TableInfo};
use crate::checkpoints::durably;
use crate::chunk::{self, CHUNK_BYTES, CHUNK_ROWS, ChunkRows};
use crate::envelope::{EventOrigin, EventStamp, RowChange};
use crate::keys;
use crate::state::{SnapshotJob, SnapshotStep, TableState};
use crate::table::{Op, Table, to_relation};

/// A snapshot that has failed so often in a row is reported.
const QUIET_FAILURES: u32 = 6;
/// The server's own time-out is shorter; this one is for a silent network.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long, and in which steps, the stream pauses until what it has received is visible.
const VISIBLE_WITHIN: Duration = Duration::from_millis(500);
const VISIBLE_EVERY: Duration = Duration::from_millis(2);

/// Writes a record to the log and flushes it. Every transaction that the chunk saw has its commit
/// record below the returned position, and the stream is sure to pass it.
const MARK: &str = concat!(
    "UPDATE {schema}.change_state SET state = state
    WHERE outbox = {outbox_text} AND consumer = $1 AND relation = 0
    RETURNING pg_current_wal_insert_lsn()::text,
        (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, ",
    durably!()
);

impl Stream<'_> {
    pub(super) fn restart_snapshot(&mut self, id: u32, awaits_writers: bool) {
        self.states.entry(id).or_default().restart_snapshot(awaits_writers);
        self.snapshots.discard_chunk(id);
        self.snapshots.paces.remove(&id);
        self.snapshots.wake();
    }

    /// Has one row read again.
    pub(super) fn reread(&mut self, id: u32, key: Vec<String>) {
        self.states.entry(id).or_default().queue_row(key);
        self.snapshots.wake();
        self.save(id);
    }

    pub(crate) fn has_snapshot_work(&self) -> bool {
        self.snapshots.due_at.is_some()
    }

    /// A chunk is read between transactions, once the stream has passed what the consumer has.
    pub(super) fn find_snapshot_deadline(&self) -> Option<Instant> {
        let is_free = self.transaction.is_none() && self.snapshots.chunk.is_none();
        self.snapshots.due_at.filter(|_| is_free && (self.reached, 0) >= self.pages.place.key())
    }

    pub(super) fn is_chunk_due(&self) -> bool {
        self.snapshots.chunk.as_ref().is_some_and(|chunk| self.reached >= chunk.mark)
    }

    /// Sends the waiting chunk and reads the next one, as far as they are due.
    pub(super) async fn advance_snapshots(&mut self) -> Result<()> {
        if self.is_chunk_due() {
            self.send_chunk().await?;
        }
        if self.find_snapshot_deadline().is_none_or(|at| at > Instant::now()) {
            return Ok(());
        }
        let Some(id) = self.choose_table() else { return Ok(()) };
        self.pages.flush().await?;
        let late = |_| Err(Error::transient("the server did not answer in time"));
        match timeout(CHUNK_TIMEOUT, self.read_chunk(id)).await.unwrap_or_else(late) {
            Ok(chunk) => self.snapshots.chunk = chunk,
            Err(error) => self.postpone(id, &error),
        }
        Ok(())
    }

    fn choose_table(&mut self) -> Option<u32> {
        let snapshots = &mut self.snapshots;
        let now = Instant::now();
        let in_turn = self.states.range(snapshots.last.saturating_add(1)..).chain(&self.states);
        let busy = in_turn.filter(|(_, state)| state.has_work());
        let due = busy.map(|(id, _)| (*id, snapshots.schedule_mut(*id).not_before.max(now)));
        let first = due.min_by_key(|(_, at)| *at);
        snapshots.due_at = first.map(|(_, at)| at);
        if first.is_none() {
            (snapshots.connection, snapshots.paces) = (None, HashMap::new());
        }
        snapshots.last = first.filter(|(_, at)| *at <= now)?.0;
        Some(snapshots.last)
    }

    /// A snapshot that fails is tried again later, and the stream goes on meanwhile.
    fn postpone(&mut self, id: u32, error: &Error) {
        let pace = self.snapshots.schedule_mut(id);
        pace.not_before = Instant::now() + pace.backoff.next_wait(error);
        pace.failures += 1;
        pace.chunk_rows = pace.chunk_rows.div_ceil(2);
        let is_lasting = pace.failures >= QUIET_FAILURES;
        let Some(state) = self.states.get_mut(&id).filter(|_| is_lasting) else { return };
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
                "reading a snapshot failed; retrying"
            );
            state.error = Some(text);
        } else {
            return;
        }
        self.save(id);
    }

    /// A chunk must see every transaction that the consumer has had, or its rows would be older.
    async fn wait_until_visible(&mut self) -> Result<()> {
        let deadline = Instant::now() + VISIBLE_WITHIN;
        while !self.invisible.is_empty() {
            self.check_visibility().await?;
            if self.invisible.is_empty() {
                break;
            } else if Instant::now() >= deadline {
                return Err(Error::transient(
                    "a committed transaction is not visible yet; it may be waiting for a \
                     synchronous standby",
                ));
            }
            sleep(VISIBLE_EVERY).await;
        }
        Ok(())
    }

    /// The publication lacks what a transaction wrote before the table was added to it.
    async fn check_writers(&mut self, id: u32) -> Result<()> {
        let writers = &mut self.snapshots.schedule_mut(id).writers;
        let connections = self.shared.store.connections();
        let open = catalog::list_writers(connections, id, writers.as_deref()).await?;
        match writers.insert(open).len() {
            0 => Ok(()),
            count => Err(Error::transient(format!(
                "{count} transactions that wrote to the table are still open; see pg_stat_activity"
            ))),
        }
    }

    /// Returns `None` if the table can't have a snapshot.
    async fn read_chunk(&mut self, id: u32) -> Result<Option<Chunk>> {
        let shared = Arc::clone(&self.shared);
        let state = self.states.get(&id).cloned().unwrap_or_default();
        if state.jobs.first().is_some_and(|job| job.awaits_writers) {
            self.check_writers(id).await?;
        }
        self.wait_until_visible().await?;
        // Only a connection whose transaction has ended is kept.
        let connection = match self.snapshots.connection.take() {
            Some(connection) => connection,
            None => shared.store.connections().connect_dedicated().await?,
        };
        let (facts, snapshot) =
            chunk::begin(&connection, id, &shared.config.list_publications()).await?;
        if facts.publication.is_none() {
            return Err(Error::transient(
                "the table is not in the publication; run postrider init",
            ));
        }
        let table = self.build_table(&to_relation(&facts), Some(&facts)).await?;
        let table =
            table.ok_or_else(|| Error::transient("no [[source.table]] matches the table"))?;
        let snapshot = Some(snapshot);
        let rows = ChunkRows::default();
        let effect = ChunkEffect::SendSchema;
        let mut chunk = Chunk { table, snapshot, rows, effect, mark: Lsn(0), at_us: 0 };
        let mut is_reusable = true;
        if state.schema.as_ref() == Some(&chunk.table.schema) {
            if chunk.table.order.is_empty() {
                self.states.entry(id).and_modify(TableState::cancel_work);
                self.save(id);
                return Ok(None);
            }
            is_reusable = self.fill_chunk(&connection, &facts, &state, &mut chunk).await?;
        }
        if is_reusable {
            connection.client.batch_execute("COMMIT").await.map_err(failed("read a snapshot"))?;
            self.snapshots.connection = Some(connection);
        }
        let params = [(&self.pages.output.consumer.as_str() as _, Type::TEXT)];
        let rows = shared.store.query("mark a chunk in the log", MARK, &params).await?;
        let row = only_row(&rows)?;
        Ok(Some(Chunk { mark: Lsn::parse(row.cell(0)?)?, at_us: row.cell(1)?, ..chunk }))
    }

    /// Does the next step's reading, and returns whether the connection can be used again.
    async fn fill_chunk(
        &mut self,
        connection: &Connection,
        facts: &TableInfo,
        state: &TableState,
        chunk: &mut Chunk,
    ) -> Result<bool> {
        let id = facts.id;
        let table = Arc::clone(&chunk.table);
        let rate = self.shared.config.snapshot_rate;
        let most = rate.map_or(CHUNK_ROWS, |rate| CHUNK_ROWS.min(rate.div_ceil(4) as usize));
        let pace = self.snapshots.schedule_mut(id);
        let limit = pace.chunk_rows.min(most);
        let job = state.jobs.first().filter(|_| state.reread.is_empty() || pace.is_jobs_turn);
        pace.is_jobs_turn = job.is_none();
        let mut conditions = Vec::from_iter(job.and_then(|job| job.filter.clone()));
        let count = state.reread.len().min(limit);
        match job.map(|job| (job, &job.step)) {
            None => conditions.push(chunk::select_keys(&table, &state.reread[..count])),
            Some((_, SnapshotStep::Rows(after))) => {
                conditions.extend(chunk::select_after(&table, after))
            }
            Some((job, SnapshotStep::Deletes(after))) => {
                return self.find_deletes(state, job, after, chunk).await.map(|()| true);
            }
            Some((_, step)) => {
                chunk.effect = ChunkEffect::Job(
                    (*step == SnapshotStep::Begin).then(|| SnapshotStep::Rows(Vec::new())),
                );
                return Ok(true);
            }
        }
        let conditions: Vec<&str> = conditions.iter().map(String::as_str).collect();
        let (copied, read) =
            self.copy_filtered(connection, (facts, &table), &conditions, limit).await?;
        let fitting = CHUNK_BYTES * read.max(1) / copied.rows.size_bytes().max(1);
        self.snapshots.schedule_mut(id).chunk_rows = fitting.clamp(1, CHUNK_ROWS.min(limit * 16));
        if let Some(rate) = rate {
            let rest = Duration::from_secs_f64(read as f64 / rate as f64);
            self.snapshots.rested_at = Instant::now() + rest;
            self.snapshots.wake();
        }
        chunk.effect = match job {
            // It is unknown which keys are done. Fewer are read next.
            None if copied.is_cut && count > 1 => ChunkEffect::Reread(0),
            None => ChunkEffect::Reread(count),
            Some(_) if copied.is_cut || read == limit => {
                ChunkEffect::Job(Some(SnapshotStep::Rows(copied.last_key)))
            }
            Some(job) if job.filter.is_none() && table.rule.find_deletes => {
                ChunkEffect::Job(Some(SnapshotStep::Deletes(Vec::new())))
            }
            Some(_) => ChunkEffect::Job(Some(SnapshotStep::End)),
        };
        chunk.rows = copied.rows;
        Ok(!copied.is_cut)
    }

    /// Since the job began, each row that exists was read or inserted. The other keys are gone.
    async fn find_deletes(
        &self,
        state: &TableState,
        job: &SnapshotJob,
        after: &[u8],
        chunk: &mut Chunk,
    ) -> Result<()> {
        let store = &self.shared.store;
        let whose = (&self.pages.output.consumer, chunk.table.id);
        let since = job.since.as_ref();
        let key_since = state.key_since.as_ref();
        let (keys, next) = keys::find_untouched(store, whose, after, since, key_since).await?;
        keys.iter().for_each(|key| chunk.rows.push_key(key.as_bytes()));
        chunk.snapshot = None;
        chunk.effect =
            ChunkEffect::Job(Some(next.map_or(SnapshotStep::End, SnapshotStep::Deletes)));
        Ok(())
    }

    /// Takes the key of the present change out of the waiting chunk, unless the chunk saw the
    /// change. The chunk's row is the state before the change, so it is sent right before it.
    pub(super) fn remove_from_chunk(&mut self, table: &Table, key: Option<&[u8]>) -> Result<()> {
        let chunk = self.snapshots.chunk.as_mut().filter(|chunk| chunk.table.id == table.id);
        let (Some(chunk), Some(key)) = (chunk, key) else { return Ok(()) };
        let open = self.transaction.as_ref().ok_or_else(describe_stray_message)?;
        if chunk.snapshot.as_ref().is_some_and(|snapshot| is_visible(snapshot, open.xid)) {
            return Ok(());
        }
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

    /// Sends the waiting chunk at the position just below `reached`. The mark of each later chunk
    /// lies beyond it, so no position is used twice, not even after a restart.
    pub(super) async fn send_chunk(&mut self) -> Result<()> {
        let Some(chunk) = self.snapshots.chunk.take() else { return Ok(()) };
        let table = &*chunk.table;
        let mut place = self.to_place(self.reached.0.saturating_sub(1), 0);
        let origin = EventOrigin::new(None, chunk.at_us, self.reached);
        for (key, row) in chunk.rows.iter() {
            place.ordinal += 1;
            let mut change = RowChange { key: Some(key), ..RowChange::default() };
            let op = if chunk.snapshot.is_some() {
                change.after = Some(row);
                if table.rule.find_deletes {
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
        place.ordinal += 1;
        self.finish_chunk(&chunk, EventStamp { origin: &origin, place, order: None }).await?;
        self.pages.advance_to(place);
        let pace = self.snapshots.schedule_mut(table.id);
        (pace.failures, pace.backoff) = (0, BACKOFF);
        Ok(())
    }

    /// Stores the chunk's effect with the position `stamp`.
    async fn finish_chunk(&mut self, chunk: &Chunk, stamp: EventStamp<'_>) -> Result<()> {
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
        let sink = self.pages.output.consumer.as_str();
        let name = table.schema.name.as_str();
        job.rows += chunk.snapshot.as_ref().map_or(0, |_| chunk.rows.count() as u64);
        let op = match job.step {
            SnapshotStep::Begin => {
                tracing::info!(
                    event = "changes_snapshot_started",
                    sink,
                    table = name,
                    "starting a snapshot"
                );
                (job.since, job.awaits_writers) = (Some(stamp.place.encode()?), false);
                Some(Op::SnapshotBegin)
            }
            SnapshotStep::End => {
                tracing::info!(
                    event = "changes_snapshot_finished",
                    sink,
                    table = name,
                    rows = job.rows,
                    "finished reading the snapshot"
                );
                Some(Op::SnapshotEnd)
            }
            SnapshotStep::Rows(_) | SnapshotStep::Deletes(_) => None,
        };
        let op = op.filter(|_| self.shared.config.table_events && job.filter.is_none());
        match next {
            Some(step) => job.step = step.clone(),
            None => drop(state.jobs.remove(0)),
        }
        let Some(op) = op else {
            self.save(table.id);
            return Ok(());
        };
        self.pages.wait_at_barrier().await?;
        self.save(table.id);
        self.pages.push(self.encoder.encode_table(table, op, None, stamp)?, stamp.place);
        self.pages.wait_at_barrier().await
    }
}
