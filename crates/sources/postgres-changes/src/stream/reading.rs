//! Reading the next chunks of snapshots (docs/design/postgres-changes.md).
//!
//! What lives here: what is read for each table, and the mark that follows. What does not: the SQL
//! (`chunk.rs`, `heap.rs`), and where the rows enter the stream (`snapshots.rs`, `scan.rs`).
//! Invariant: a chunk sees every transaction that the consumer has had, and every transaction that
//! it sees has committed below the mark.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::{Error, Result};
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::log::Snapshot;
use postrider_postgres_session::{Connection, ReadCell, only_row};
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;

use super::Stream;
use super::schedule::{Chunk, ChunkEffect, Mark, RowSource, Scan};
use crate::catalog::{self, TableInfo};
use crate::session::checkpoints::durably;
use crate::session::keys;
use crate::session::state::{SnapshotJob, SnapshotStep, TableState};
use crate::snapshot::chunk::{self, CHUNK_BYTES, CHUNK_ROWS, ChunkRows, CopyResult};
use crate::snapshot::heap::HeapCursor;
use crate::snapshot::view::{self, ExportedSnapshot};
use crate::table::{Table, to_relation};

/// How long, and in which steps, the stream pauses until what it has received is visible.
const VISIBLE_WITHIN: Duration = Duration::from_millis(500);
const VISIBLE_EVERY: Duration = Duration::from_millis(2);
/// After this time a group of tables gives up its locks, and leaves the rest for later.
const GROUP_WITHIN: Duration = Duration::from_millis(250);

/// Writes a record to the log and flushes it. Every transaction that the chunk saw has its commit
/// record below the returned position, and the stream is sure to pass it.
const MARK: &str = concat!(
    "UPDATE {schema}.change_state SET state = state
    WHERE outbox = {outbox_text} AND consumer = $1 AND relation = 0
    RETURNING pg_current_wal_insert_lsn()::text,
        (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, ",
    durably!()
);

/// One transaction that reads tables, and what it has found.
struct Round {
    connection: Connection,
    snapshot: Arc<Snapshot>,
    /// Set if the table is to be scanned.
    exported: Option<ExportedSnapshot>,
    chunks: Vec<Chunk>,
    scan: Option<Box<Scan>>,
    /// The rows that may still be read.
    room: usize,
    is_cut: bool,
}

/// Returns what follows the last rows of a job.
pub(super) fn find_step_after_rows(table: &Table, condition: Option<&str>) -> SnapshotStep {
    if condition.is_none() && table.rule.find_deletes && table.has_key() {
        SnapshotStep::Deletes(Vec::new())
    } else {
        SnapshotStep::End
    }
}

impl Stream<'_> {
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
            let now = open.iter().filter(|(table, _)| *table == id).map(|(_, one)| one.clone());
            let now = Vec::from_iter(now);
            let writers = &mut self.snapshots.schedule_mut(id).writers;
            let writers = writers.get_or_insert_with(|| now.clone());
            writers.retain(|one| now.contains(one));
            count += writers.len();
        }
        match count {
            0 => Ok(()),
            count => Err(Error::transient(format!(
                "{count} transactions that wrote to the table are still open; see pg_stat_activity"
            ))),
        }
    }

    /// Only a connection whose transaction has ended is kept.
    pub(super) async fn take_connection(&mut self) -> Result<Connection> {
        match self.snapshots.connection.take() {
            Some(connection) if !connection.client.is_closed() => Ok(connection),
            _ => self.shared.store.connections().connect_dedicated().await,
        }
    }

    pub(super) async fn keep_connection(&mut self, connection: Connection) -> Result<()> {
        view::end(&connection).await?;
        self.snapshots.connection = Some(connection);
        Ok(())
    }

    pub(super) async fn write_mark(&mut self) -> Result<()> {
        let params = [(&self.pages.output.consumer.as_str() as _, Type::TEXT)];
        let rows = self.shared.store.query("mark a chunk in the log", MARK, &params).await?;
        let row = only_row(&rows)?;
        self.snapshots.mark = Mark { lsn: Lsn::parse(row.cell(0)?)?, at_us: row.cell(1)? };
        Ok(())
    }

    /// Returns the most rows that are read at once.
    pub(super) fn count_room(&self) -> usize {
        let rate = self.shared.config.snapshot_rate;
        rate.map_or(CHUNK_ROWS, |rate| CHUNK_ROWS.min(rate.div_ceil(4) as usize))
    }

    /// Sizes the table's next chunk by this one, and rests for `snapshot_rate`.
    pub(super) fn pace_after(&mut self, id: u32, copied: &CopyResult, limit: usize) {
        let read = copied.lines;
        let fitting = CHUNK_BYTES * read.max(1) / copied.rows.size_bytes().max(1);
        let pace = self.snapshots.schedule_mut(id);
        pace.chunk_rows = fitting.clamp(1, CHUNK_ROWS.min(limit * 16));
        if let Some(rate) = self.shared.config.snapshot_rate {
            let rest = Duration::from_secs_f64(read as f64 / rate as f64);
            self.snapshots.rested_at = self.snapshots.rested_at.max(Instant::now()) + rest;
            self.snapshots.wake();
        }
    }

    /// Reads a chunk of each table as far as one transaction has room, or prepares a scan.
    pub(super) async fn read_chunks(&mut self, ids: &[u32]) -> Result<()> {
        if !self.read_round(ids).await? {
            self.read_round(&ids[..1]).await?;
        }
        Ok(())
    }

    /// Returns `false` if it has only found that its tables need scans.
    async fn read_round(&mut self, ids: &[u32]) -> Result<bool> {
        let shared = Arc::clone(&self.shared);
        let connections = shared.store.connections();
        self.check_writers(ids).await?;
        self.wait_until_visible().await?;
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
        let deadline = Instant::now() + GROUP_WITHIN;
        let mut round = Round {
            connection,
            snapshot: Arc::new(snapshot),
            exported,
            chunks: Vec::new(),
            scan: None,
            room: self.count_room(),
            is_cut: false,
        };
        for facts in tables {
            self.read_table(&mut round, facts).await?;
            let bytes: usize = round.chunks.iter().map(|chunk| chunk.rows.size_bytes()).sum();
            if round.is_cut || round.room == 0 || bytes >= CHUNK_BYTES || Instant::now() > deadline
            {
                break;
            }
        }
        if round.is_cut {
            drop(round.connection);
        } else {
            self.keep_connection(round.connection).await?;
        }
        if round.chunks.is_empty() && round.scan.is_none() {
            return Ok(false);
        }
        self.write_mark().await?;
        self.snapshots.chunks = round.chunks.into();
        self.snapshots.scan = round.scan;
        Ok(true)
    }

    /// Does the reading of the table's next step.
    async fn read_table(&mut self, round: &mut Round, facts: TableInfo) -> Result<()> {
        if facts.publication.is_none() {
            return Err(Error::transient(
                "the table is not in the publication; run postrider init",
            ));
        }
        let table = self.build_table(&to_relation(&facts), Some(&facts)).await?;
        let table =
            table.ok_or_else(|| Error::transient("no [[source.table]] matches the table"))?;
        let state = self.states.get(&facts.id).cloned().unwrap_or_default();
        let pace = self.snapshots.schedule_mut(facts.id);
        let job = state.jobs.first().filter(|_| state.reread.is_empty() || pace.is_jobs_turn);
        pace.is_jobs_turn = job.is_none();
        let limit = pace.chunk_rows.min(round.room);
        // The place of a scan is not stored, so it begins again.
        let is_first = job.is_some_and(|job| match job.step {
            SnapshotStep::Begin => true,
            SnapshotStep::Rows(_) => table.order.is_empty(),
            SnapshotStep::Deletes(_) | SnapshotStep::End => false,
        });
        let mut chunk = Chunk {
            table,
            snapshot: Some(Arc::clone(&round.snapshot)),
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
                return self.read_heap(round, facts, (job, limit), chunk).await;
            }
            _ => self.read_by_key(round, &facts, (&state, job, limit), &mut chunk).await?,
        }
        round.chunks.push(chunk);
        Ok(())
    }

    /// Reads the job's next rows, or else the single rows that wait.
    async fn read_by_key(
        &mut self,
        round: &mut Round,
        facts: &TableInfo,
        (state, job, limit): (&TableState, Option<&SnapshotJob>, usize),
        chunk: &mut Chunk,
    ) -> Result<()> {
        let table = &*chunk.table;
        let condition = job.and_then(|job| job.filter.as_deref());
        let count = state.reread.len().min(limit);
        let parts = match job.map(|job| &job.step) {
            None => vec![chunk::select_keys(facts, table, &state.reread[..count])],
            Some(SnapshotStep::Rows(after)) => chunk::select_after(table, after),
            Some(_) => chunk::select_after(table, &[]),
        };
        let source = (RowSource::Index(&parts), condition);
        let copied = self.copy_filtered(&round.connection, (facts, table), source, limit).await?;
        self.pace_after(facts.id, &copied, limit);
        round.room = round.room.saturating_sub(copied.lines);
        round.is_cut = copied.is_cut;
        chunk.effect = match job {
            // It is unknown which keys are done. Fewer are read next.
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

    /// A small table without an index to page by is one chunk. Any other needs a scan.
    async fn read_heap(
        &mut self,
        round: &mut Round,
        facts: TableInfo,
        (job, limit): (&SnapshotJob, usize),
        mut chunk: Chunk,
    ) -> Result<()> {
        let condition = job.filter.as_deref();
        if condition.is_some() && !chunk.table.has_key() {
            return Err(Error::permanent("the table has no key, so it can only be read whole"));
        }
        let connection = &round.connection;
        let mut cursor = HeapCursor::open(connection, &facts).await?;
        if let Some(exported) = round.exported.take() {
            // A missing right must show before the consumer empties its copy.
            let source = (RowSource::Heap(&mut cursor), condition);
            self.copy_filtered(connection, (&facts, &chunk.table), source, 0).await?;
            round.scan = Some(Box::new(Scan {
                table: chunk.table,
                facts,
                exported,
                snapshot: Arc::clone(&round.snapshot),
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
                self.copy_filtered(connection, (&facts, &chunk.table), source, limit).await?;
            self.pace_after(facts.id, &copied, limit);
            round.room = round.room.saturating_sub(copied.lines);
            round.is_cut = copied.is_cut;
            chunk.rows = copied.rows;
        }
        if cursor.is_done() {
            chunk.effect = ChunkEffect::Job(find_step_after_rows(&chunk.table, condition));
            round.chunks.push(chunk);
        } else {
            self.snapshots.schedule_mut(facts.id).needs_scan = true;
        }
        Ok(())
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
        chunk.effect = ChunkEffect::Job(next.map_or(SnapshotStep::End, SnapshotStep::Deletes));
        Ok(())
    }
}
