//! Decides what a table's next chunk is, and reads it.
//!
//! Invariant: a chunk carries the step that follows it. That step is stored only when the chunk is
//! sent, so a chunk that is discarded is read again.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};

use super::filtered::RowSource;
use super::{ChunkReader, ReadTransaction};
use crate::catalog::TableInfo;
use crate::session::keys;
use crate::session::state::{SnapshotJob, SnapshotStep, TableState};
use crate::snapshot::chunk::{self, CHUNK_BYTES, CHUNK_ROWS, ChunkRows, CopyResult};
use crate::snapshot::heap::HeapCursor;
use crate::snapshot::view;
use crate::stream::schedule::{Chunk, ChunkEffect, Scan};
use crate::table::Table;

/// What a table's next chunk has.
enum NextRead<'a> {
    /// No rows, because the consumer must first get the table's present schema.
    Schema,
    /// The single rows whose keys are in `TableState::reread`.
    SingleRows,
    /// The snapshot's next rows, in the order of an index.
    ByKey(&'a SnapshotJob),
    /// The snapshot's first rows, in the order in which they are stored.
    Heap(&'a SnapshotJob),
    /// The next keys, after this hash, whose rows are gone.
    Deletes(&'a SnapshotJob, &'a [u8]),
    /// No rows, because the snapshot only has to end.
    End,
}

/// Returns whether the snapshot begins with its next chunk. A scan's cursor is not stored, so an
/// interrupted scan begins again.
fn is_beginning(job: &SnapshotJob, table: &Table) -> bool {
    match job.step {
        SnapshotStep::Begin => true,
        SnapshotStep::Rows(_) => table.order.is_empty(),
        SnapshotStep::Deletes(_) | SnapshotStep::End => false,
    }
}

/// Decides the next read. `job` is `None` if it is the turn of the single rows.
fn decide_read<'a>(
    state: &TableState,
    job: Option<&'a SnapshotJob>,
    table: &Table,
) -> NextRead<'a> {
    let needs_schema = match &state.schema {
        Some(sent) => *sent != table.schema,
        // A snapshot sends a table's first schema by itself, as it begins.
        None => !job.is_some_and(|job| is_beginning(job, table)),
    };
    if needs_schema {
        return NextRead::Schema;
    }
    let Some(job) = job else { return NextRead::SingleRows };
    match &job.step {
        SnapshotStep::Begin | SnapshotStep::Rows(_) if table.order.is_empty() => {
            NextRead::Heap(job)
        }
        SnapshotStep::Begin | SnapshotStep::Rows(_) => NextRead::ByKey(job),
        SnapshotStep::Deletes(after) => NextRead::Deletes(job, after),
        SnapshotStep::End => NextRead::End,
    }
}

/// Returns the step that follows the last rows of a snapshot.
fn find_step_after_rows(table: &Table, condition: Option<&str>) -> SnapshotStep {
    if condition.is_none() && table.rule.find_deletes && table.has_key() {
        SnapshotStep::Deletes(Vec::new())
    } else {
        SnapshotStep::End
    }
}

impl ChunkReader<'_> {
    /// Adds the table's next chunk to the transaction, or prepares the table's scan.
    pub(super) async fn read_table(
        &mut self,
        transaction: &mut ReadTransaction,
        info: TableInfo,
    ) -> Result<()> {
        if info.publication.is_none() {
            return Err(Error::transient("the table is not in the publication")
                .with_remedy("run postrider init"));
        }
        let table = self.builder.build_from_catalog(self.states, &info).await?;
        let problem = "no [[source.table]] matches the table, or nobody has approved its key or \
                       its filter's columns";
        let table = table.ok_or_else(|| Error::transient(problem))?;
        let state = self.states.get(&info.id).cloned().unwrap_or_default();
        // The snapshot and the single rows take turns, so that neither holds up the other.
        let schedule = self.snapshots.schedule_mut(info.id);
        let is_jobs_turn = state.reread.is_empty() || schedule.is_jobs_turn;
        let job = if is_jobs_turn { state.jobs.first() } else { None };
        schedule.is_jobs_turn = job.is_none();
        let limit = schedule.chunk_rows.min(transaction.rows_left);

        let next = decide_read(&state, job, &table);
        let mut chunk = Chunk {
            is_first: job.is_some_and(|job| is_beginning(job, &table)),
            table,
            snapshot: Some(Arc::clone(&transaction.snapshot)),
            rows: ChunkRows::default(),
            effect: ChunkEffect::Job(SnapshotStep::End),
        };
        match next {
            NextRead::Schema => {
                chunk.is_first = false;
                chunk.effect = ChunkEffect::SendSchema;
            }
            NextRead::SingleRows => {
                self.read_single_rows(transaction, &info, (&state.reread, limit), &mut chunk)
                    .await?
            }
            NextRead::ByKey(job) => {
                self.read_by_key(transaction, &info, (job, limit), &mut chunk).await?
            }
            NextRead::Heap(job) => {
                return self.read_heap(transaction, info, (job, limit), chunk).await;
            }
            NextRead::Deletes(job, after) => {
                self.find_deletes(&state, job, after, &mut chunk).await?
            }
            NextRead::End => {}
        }
        transaction.chunks.push(chunk);
        Ok(())
    }

    /// Reads the rows with the first of these `keys`.
    async fn read_single_rows(
        &mut self,
        transaction: &mut ReadTransaction,
        info: &TableInfo,
        (keys, limit): (&[Vec<String>], usize),
        chunk: &mut Chunk,
    ) -> Result<()> {
        let table = &*chunk.table;
        let count = keys.len().min(limit);
        let parts = [chunk::select_keys(info, table, &keys[..count])];
        let source = (RowSource::Index(&parts), None);
        let copied =
            self.copy_filtered(&transaction.connection, (info, table), source, limit).await?;
        self.record_read(info.id, &copied, limit);
        transaction.count(&copied);
        // If the read was cut short, it is unknown which keys are done. The next read takes fewer.
        let done = if copied.is_cut && count > 1 { 0 } else { count };
        chunk.effect = ChunkEffect::Reread(done);
        chunk.rows = copied.rows;
        Ok(())
    }

    /// Reads the next rows of the snapshot `job` in key order.
    async fn read_by_key(
        &mut self,
        transaction: &mut ReadTransaction,
        info: &TableInfo,
        (job, limit): (&SnapshotJob, usize),
        chunk: &mut Chunk,
    ) -> Result<()> {
        let table = &*chunk.table;
        let condition = job.filter.as_deref();
        let parts = match &job.step {
            SnapshotStep::Rows(after) => chunk::select_after(table, after),
            _ => chunk::select_after(table, &[]),
        };
        let source = (RowSource::Index(&parts), condition);
        let copied =
            self.copy_filtered(&transaction.connection, (info, table), source, limit).await?;
        self.record_read(info.id, &copied, limit);
        transaction.count(&copied);
        chunk.effect = ChunkEffect::Job(if copied.is_cut || copied.lines == limit {
            SnapshotStep::Rows(copied.find_last_key(table))
        } else {
            find_step_after_rows(table, condition)
        });
        chunk.rows = copied.rows;
        Ok(())
    }

    /// Reads a table without an index to page by as one chunk if it is small, or else prepares a
    /// scan.
    async fn read_heap(
        &mut self,
        transaction: &mut ReadTransaction,
        info: TableInfo,
        (job, limit): (&SnapshotJob, usize),
        mut chunk: Chunk,
    ) -> Result<()> {
        let condition = job.filter.as_deref();
        if condition.is_some() && !chunk.table.has_key() {
            return Err(Error::permanent("the table has no key, so it can only be read whole"));
        }
        let connection = &transaction.connection;
        let mut cursor = HeapCursor::open(connection, &info).await?;
        if let Some(exported) = transaction.exported.take() {
            // Read no rows, so that a missing right shows before a truncate event is sent.
            let source = (RowSource::Heap(&mut cursor), condition);
            self.copy_filtered(connection, (&info, &chunk.table), source, 0).await?;
            transaction.scan = Some(Box::new(Scan {
                table: chunk.table,
                info,
                exported,
                snapshot: Arc::clone(&transaction.snapshot),
                cursor,
                condition: job.filter.clone(),
                is_begun: false,
                has_warned: false,
            }));
            return Ok(());
        }
        if cursor.is_small() {
            let source = (RowSource::Heap(&mut cursor), condition);
            let copied =
                self.copy_filtered(connection, (&info, &chunk.table), source, limit).await?;
            self.record_read(info.id, &copied, limit);
            transaction.count(&copied);
            chunk.rows = copied.rows;
        }
        if cursor.is_done() {
            chunk.effect = ChunkEffect::Job(find_step_after_rows(&chunk.table, condition));
            transaction.chunks.push(chunk);
        } else {
            self.snapshots.schedule_mut(info.id).needs_scan = true;
        }
        Ok(())
    }

    /// Reads a scan's next chunk, in a transaction that imports the scan's database snapshot.
    pub(super) async fn read_scan_chunk(
        &mut self,
        scan: &mut Scan,
    ) -> Result<Option<(Chunk, i64)>> {
        let id = scan.table.id;
        let Some(at_us) = scan.exported.touch().await else { return Ok(None) };
        let connection = self.take_connection().await?;
        let connections = self.shared.store.connections();
        if !view::begin(connections, &connection, &[id], Some(&scan.exported)).await? {
            return Ok(None);
        }
        view::reset_planning(&connection).await?;
        let limit = self.max_chunk_rows().min(self.snapshots.schedule_mut(id).chunk_rows);
        let condition = scan.condition.as_deref();
        let mut cursor = scan.cursor;
        let source = (RowSource::Heap(&mut cursor), condition);
        let copied =
            self.copy_filtered(&connection, (&scan.info, &scan.table), source, limit).await?;
        if !copied.is_cut {
            self.keep_connection(connection).await?;
        }
        // The cursor moves only after success, so that a chunk that fails is read again.
        scan.cursor = cursor;
        self.record_read(id, &copied, limit);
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

    /// Fills the chunk with the next keys whose rows are gone. Since the snapshot began, each
    /// existing row was read or inserted. So if `find_deletes` has stored a key that had no such
    /// event, its row is gone.
    async fn find_deletes(
        &self,
        state: &TableState,
        job: &SnapshotJob,
        after: &[u8],
        chunk: &mut Chunk,
    ) -> Result<()> {
        let store = &self.shared.store;
        let whose = (self.consumer, chunk.table.id);
        let since = job.since.as_ref();
        let key_since = state.key_since.as_ref();
        let (keys, next) = keys::find_untouched(store, whose, after, since, key_since).await?;
        keys.iter().for_each(|key| chunk.rows.push_key(key.as_bytes()));
        chunk.snapshot = None;
        chunk.effect = ChunkEffect::Job(next.map_or(SnapshotStep::End, SnapshotStep::Deletes));
        Ok(())
    }

    /// Sizes the table's next chunk by the chunk that was just read, and applies `snapshot_rate`.
    fn record_read(&mut self, id: u32, copied: &CopyResult, limit: usize) {
        let read = copied.lines;
        let fitting = CHUNK_BYTES * read.max(1) / copied.rows.size_bytes().max(1);
        let schedule = self.snapshots.schedule_mut(id);
        // A chunk grows at most 16-fold, because a few rows say little about the size of the rest.
        schedule.chunk_rows = fitting.clamp(1, CHUNK_ROWS.min(limit * 16));
        if let Some(rate) = self.shared.config.snapshot_rate {
            self.snapshots.throttle(Duration::from_secs_f64(read as f64 / rate as f64));
        }
    }
}
