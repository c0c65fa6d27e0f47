//! Reads the next chunks of snapshots, and writes the watermark after them
//! (docs/design/postgres-changes.md).
//!
//! Invariant: a chunk sees every transaction that the consumer has had, and every transaction that
//! it sees has committed below the watermark.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{ConsumerName, Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::Snapshot;
use postrider_postgres_session::{Connection, ReadCell, only_row};
use tokio::time::{Instant, timeout};
use tokio_postgres::types::Type;

use super::Stream;
use super::builder::TableBuilder;
use super::filter::{RowFilters, describe_undecided};
use super::log::LogState;
use super::schedule::{Chunk, ChunkEffect, Scan, SnapshotScheduler, Watermark};
use super::tracker::TableStates;
use crate::catalog::{self, TableInfo};
use crate::filter::{self, Predicate, Verdict};
use crate::session::checkpoints::durably;
use crate::session::keys;
use crate::session::state::{SnapshotJob, SnapshotStep, TableState};
use crate::shared::SharedState;
use crate::snapshot::chunk::{self, CHUNK_BYTES, CHUNK_ROWS, ChunkRows, CopyResult, RowQuery};
use crate::snapshot::heap::HeapCursor;
use crate::snapshot::view::{self, ExportedSnapshot};
use crate::table::Table;

/// The timeout for reading chunks. The server's own timeout is shorter; this one catches a silent
/// network.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// After this time, a read of several tables releases its locks and leaves the other tables for
/// later.
const GROUP_TIMEOUT: Duration = Duration::from_millis(250);

/// Writes a WAL record and flushes it. Every transaction that the chunk saw has its commit record
/// below the returned LSN, and the stream is sure to pass that LSN.
const WRITE_WATERMARK: &str = concat!(
    "UPDATE {schema}.change_state SET state = state
    WHERE outbox = {outbox_text} AND consumer = $1 AND relation = 0
    RETURNING pg_current_wal_insert_lsn()::text,
        (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, ",
    durably!()
);

/// Where the rows of a chunk come from.
enum RowSource<'a> {
    /// The rows that meet these conditions, one condition after another, in key order.
    Index(&'a [String]),
    Heap(&'a mut HeapCursor),
}

/// One transaction that reads tables, and what it has read so far.
struct ReadTransaction {
    connection: Connection,
    snapshot: Arc<Snapshot>,
    /// The exported snapshot that the transaction has imported, if its table is to be scanned.
    exported: Option<ExportedSnapshot>,
    chunks: Vec<Chunk>,
    scan: Option<Box<Scan>>,
    /// The number of rows that the transaction may still read.
    rows_left: usize,
    is_cut: bool,
}

/// Returns the step that follows the last rows of a snapshot.
fn find_step_after_rows(table: &Table, condition: Option<&str>) -> SnapshotStep {
    if condition.is_none() && table.rule.find_deletes && table.has_key() {
        SnapshotStep::Deletes(Vec::new())
    } else {
        SnapshotStep::End
    }
}

fn describe_timeout() -> Error {
    Error::transient("the server did not answer in time")
}

/// The parts of a stream that reading a snapshot's chunks needs. This type can't send an event or
/// change a table's stored state, so a read that fails or times out can be repeated.
pub(super) struct ChunkReader<'a> {
    shared: &'a SharedState,
    consumer: &'a ConsumerName,
    states: &'a TableStates,
    log: &'a mut LogState,
    builder: &'a TableBuilder,
    filters: &'a mut RowFilters,
    snapshots: &'a mut SnapshotScheduler,
}

impl<'a> ChunkReader<'a> {
    pub(super) fn new(stream: &'a mut Stream<'_>) -> Self {
        let Stream { shared, pages, tables, log, builder, filters, snapshots, .. } = stream;
        let consumer = pages.consumer();
        Self { shared, consumer, states: &tables.states, log, builder, filters, snapshots }
    }

    /// Reads a chunk of each table, until one transaction's limit of rows, bytes or time is
    /// reached, or prepares a scan.
    pub(super) async fn read_chunks(mut self, ids: &[u32]) -> Result<()> {
        let read = async {
            if !self.read_in_transaction(ids).await? {
                self.read_in_transaction(&ids[..1]).await?;
            }
            Ok(())
        };
        timeout(CHUNK_TIMEOUT, read).await.map_err(|_| describe_timeout())?
    }

    /// Returns the scan's next chunk and the server's time, or `None` if the scan can't go on.
    pub(super) async fn read_scan(mut self, scan: &mut Scan) -> Result<Option<(Chunk, i64)>> {
        timeout(CHUNK_TIMEOUT, self.read_scan_chunk(scan)).await.map_err(|_| describe_timeout())?
    }

    pub(super) async fn write_watermark(&self) -> Result<Watermark> {
        let params = [(&self.consumer.as_str() as _, Type::TEXT)];
        let rows =
            self.shared.store.query("mark a chunk in the log", WRITE_WATERMARK, &params).await?;
        let row = only_row(&rows)?;
        Ok(Watermark { lsn: Lsn::parse(row.cell(0)?)?, at_us: row.cell(1)? })
    }

    /// Fails while a transaction is open that wrote to a table before the table was published. The
    /// publication lacks such a transaction's earlier changes, so the first snapshot must see them.
    async fn check_writers(&mut self, ids: &[u32]) -> Result<()> {
        let mut waiting = ids.to_vec();
        waiting.retain(|id| {
            let job = self.states.get(id).and_then(|state| state.jobs.first());
            let known = &self.snapshots.schedule_mut(*id).writers;
            job.is_some_and(|job| job.awaits_writers) && !known.as_ref().is_some_and(Vec::is_empty)
        });
        if waiting.is_empty() {
            return Ok(());
        }
        let open = catalog::list_writers(self.shared.store.connections(), &waiting).await?;
        let mut count = 0;
        for id in waiting {
            let current = open.iter().filter(|(table, _)| *table == id).map(|(_, one)| one.clone());
            let current = Vec::from_iter(current);
            let writers = &mut self.snapshots.schedule_mut(id).writers;
            let writers = writers.get_or_insert_with(|| current.clone());
            writers.retain(|one| current.contains(one));
            count += writers.len();
        }
        match count {
            0 => Ok(()),
            count => Err(Error::transient(format!(
                "{count} transactions that wrote to the table are still open; see pg_stat_activity"
            ))),
        }
    }

    /// Returns the idle connection, or a new one. A connection is kept only after its transaction
    /// has ended.
    async fn take_connection(&mut self) -> Result<Connection> {
        match self.snapshots.connection.take().filter(|idle| !idle.client.is_closed()) {
            Some(connection) => Ok(connection),
            None => self.shared.store.connections().connect_dedicated().await,
        }
    }

    async fn keep_connection(&mut self, connection: Connection) -> Result<()> {
        view::end(&connection).await?;
        self.snapshots.connection = Some(connection);
        Ok(())
    }

    /// Returns the most rows that are read at once, which `snapshot_rate` can lower.
    fn max_chunk_rows(&self) -> usize {
        let rate = self.shared.config.snapshot_rate;
        rate.map_or(CHUNK_ROWS, |rate| CHUNK_ROWS.min(rate.div_ceil(4) as usize))
    }

    /// Sizes the table's next chunk by the chunk that was just read, and applies `snapshot_rate`.
    fn record_read(&mut self, id: u32, copied: &CopyResult, limit: usize) {
        let read = copied.lines;
        let fitting = CHUNK_BYTES * read.max(1) / copied.rows.size_bytes().max(1);
        let schedule = self.snapshots.schedule_mut(id);
        schedule.chunk_rows = fitting.clamp(1, CHUNK_ROWS.min(limit * 16));
        if let Some(rate) = self.shared.config.snapshot_rate {
            self.snapshots.throttle(Duration::from_secs_f64(read as f64 / rate as f64));
        }
    }

    /// Reads the tables in one transaction, and queues the result. Returns `false` if it has only
    /// found out that the tables need scans.
    async fn read_in_transaction(&mut self, ids: &[u32]) -> Result<bool> {
        let shared = self.shared;
        let connections = shared.store.connections();
        self.check_writers(ids).await?;
        self.log.wait_until_visible(connections).await?;
        let connection = self.take_connection().await?;
        let exported = match ids {
            [id] if self.snapshots.schedule_mut(*id).needs_scan => {
                Some(ExportedSnapshot::take(connections).await?)
            }
            _ => None,
        };
        if !view::begin(connections, &connection, ids, exported.as_ref()).await? {
            return Err(Error::transient("the table was altered or dropped while it was read"));
        }
        let (tables, snapshot) =
            view::describe(&connection, ids, &shared.config.list_publications()).await?;
        let deadline = Instant::now() + GROUP_TIMEOUT;
        let mut transaction = ReadTransaction {
            connection,
            snapshot: Arc::new(snapshot),
            exported,
            chunks: Vec::new(),
            scan: None,
            rows_left: self.max_chunk_rows(),
            is_cut: false,
        };
        for info in tables {
            self.read_table(&mut transaction, info).await?;
            let bytes: usize = transaction.chunks.iter().map(|chunk| chunk.rows.size_bytes()).sum();
            if transaction.is_cut
                || transaction.rows_left == 0
                || bytes >= CHUNK_BYTES
                || Instant::now() > deadline
            {
                break;
            }
        }
        if transaction.is_cut {
            drop(transaction.connection);
        } else {
            self.keep_connection(transaction.connection).await?;
        }
        if transaction.chunks.is_empty() && transaction.scan.is_none() {
            return Ok(false);
        }
        self.snapshots.watermark = self.write_watermark().await?;
        self.snapshots.chunks = transaction.chunks.into();
        self.snapshots.scan = transaction.scan;
        Ok(true)
    }

    /// Reads what the table's next snapshot step needs.
    async fn read_table(
        &mut self,
        transaction: &mut ReadTransaction,
        info: TableInfo,
    ) -> Result<()> {
        if info.publication.is_none() {
            return Err(Error::transient(
                "the table is not in the publication; run postrider init",
            ));
        }
        let table = self.builder.build_from_catalog(self.states, &info).await?;
        let table =
            table.ok_or_else(|| Error::transient("no [[source.table]] matches the table"))?;
        let state = self.states.get(&info.id).cloned().unwrap_or_default();
        let schedule = self.snapshots.schedule_mut(info.id);
        let job = if state.reread.is_empty() || schedule.is_jobs_turn {
            state.jobs.first()
        } else {
            None
        };
        schedule.is_jobs_turn = job.is_none();
        let limit = schedule.chunk_rows.min(transaction.rows_left);
        // A scan's cursor is not stored, so an interrupted scan begins again.
        let is_first = job.is_some_and(|job| match job.step {
            SnapshotStep::Begin => true,
            SnapshotStep::Rows(_) => table.order.is_empty(),
            SnapshotStep::Deletes(_) | SnapshotStep::End => false,
        });
        let mut chunk = Chunk {
            table,
            snapshot: Some(Arc::clone(&transaction.snapshot)),
            rows: ChunkRows::default(),
            is_first,
            effect: ChunkEffect::Job(SnapshotStep::End),
        };
        let is_known = state.schema.as_ref().map_or(is_first, |old| *old == chunk.table.schema);
        match job.map(|job| (job, &job.step)) {
            _ if !is_known => (chunk.is_first, chunk.effect) = (false, ChunkEffect::SendSchema),
            Some((_, SnapshotStep::End)) => {}
            Some((job, SnapshotStep::Deletes(after))) => {
                self.find_deletes(&state, job, after, &mut chunk).await?;
            }
            Some((job, _)) if chunk.table.order.is_empty() => {
                return self.read_heap(transaction, info, (job, limit), chunk).await;
            }
            _ => self.read_by_key(transaction, &info, (&state, job, limit), &mut chunk).await?,
        }
        transaction.chunks.push(chunk);
        Ok(())
    }

    /// Reads the next rows of the snapshot `job` in key order. Without a job, it reads the single
    /// rows whose keys are in `state.reread`.
    async fn read_by_key(
        &mut self,
        transaction: &mut ReadTransaction,
        info: &TableInfo,
        (state, job, limit): (&TableState, Option<&SnapshotJob>, usize),
        chunk: &mut Chunk,
    ) -> Result<()> {
        let table = &*chunk.table;
        let condition = job.and_then(|job| job.filter.as_deref());
        let count = state.reread.len().min(limit);
        let parts = match job.map(|job| &job.step) {
            None => vec![chunk::select_keys(info, table, &state.reread[..count])],
            Some(SnapshotStep::Rows(after)) => chunk::select_after(table, after),
            Some(_) => chunk::select_after(table, &[]),
        };
        let source = (RowSource::Index(&parts), condition);
        let copied =
            self.copy_filtered(&transaction.connection, (info, table), source, limit).await?;
        self.record_read(info.id, &copied, limit);
        transaction.rows_left = transaction.rows_left.saturating_sub(copied.lines);
        transaction.is_cut = copied.is_cut;
        chunk.effect = match job {
            // The read was cut short, so it is unknown which keys are done. The next read takes
            // fewer.
            None if copied.is_cut && count > 1 => ChunkEffect::Reread(0),
            None => ChunkEffect::Reread(count),
            Some(_) if copied.is_cut || copied.lines == limit => {
                ChunkEffect::Job(SnapshotStep::Rows(copied.find_last_key(table)))
            }
            Some(_) => ChunkEffect::Job(find_step_after_rows(table, condition)),
        };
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
            transaction.rows_left = transaction.rows_left.saturating_sub(copied.lines);
            transaction.is_cut = copied.is_cut;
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

    async fn read_scan_chunk(&mut self, scan: &mut Scan) -> Result<Option<(Chunk, i64)>> {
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

    /// Reads up to `limit` rows. Returns those that meet the filter and an operator's condition.
    async fn copy_filtered(
        &mut self,
        connection: &Connection,
        (info, table): (&TableInfo, &Table),
        (source, condition): (RowSource<'_>, Option<&str>),
        limit: usize,
    ) -> Result<CopyResult> {
        let predicate = self.compile_for_chunk(table, info).await?;
        // An error for one row fails the whole query. So after a failure the filter is evaluated
        // separately, which isolates that row.
        let has_failed = self.snapshots.schedule_mut(table.id).has_failed();
        let portable = predicate.as_ref().and_then(|one| one.portable.as_deref());
        let portable = if has_failed { None } else { portable };
        let predicate = if portable.is_none() { predicate.as_ref() } else { None };
        let conditions = condition.into_iter().chain(portable).collect();
        let needed = predicate.map(|predicate| &predicate.indexes[..]);
        let query = RowQuery { info, table, conditions, needed };
        let mut copied = match source {
            RowSource::Index(parts) => chunk::copy(connection, &query, parts, limit).await?,
            RowSource::Heap(cursor) => cursor.copy(connection, &query, limit).await?,
        };
        let Some(predicate) = predicate else { return Ok(copied) };
        let verdicts =
            predicate.evaluate(self.shared.store.connections(), &copied.texts.rows).await?;
        let verdicts = verdicts.map_err(|reason| describe_undecided(table, &reason))?;
        if verdicts.contains(&Verdict::Unknown) {
            return Err(Error::transient("a type was altered while the table was read"));
        }
        if verdicts.contains(&Verdict::Raises) {
            self.filters.warn_once(table, Verdict::Raises, self.consumer);
        }
        copied.rows.retain(&Vec::from_iter(verdicts.iter().map(|one| *one == Verdict::Meets)));
        Ok(copied)
    }

    async fn compile_for_chunk(
        &self,
        table: &Table,
        info: &TableInfo,
    ) -> Result<Option<Predicate>> {
        let Some(condition) = &table.rule.filter else { return Ok(None) };
        let stored = self.states.get(&table.id).and_then(|state| state.filter.clone());
        let mut state = stored.unwrap_or_default();
        state.bind(Some(condition), &info.columns);
        let connections = self.shared.store.connections();
        let compiled = filter::compile_present(connections, (&table.rule, &state), info).await?;
        match compiled {
            Err(_) if state.is_adopted && info.filter.is_some() => Ok(None),
            other => other.map(Some).map_err(|reason| describe_undecided(table, &reason)),
        }
    }
}
