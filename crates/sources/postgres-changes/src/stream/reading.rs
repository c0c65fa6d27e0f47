//! Reads the next chunks of snapshots, and writes the watermark after them
//! (docs/design/postgres-changes.md).
//!
//! This file has the transaction, and `steps` has what is read in it for each table.
//!
//! Invariant: a chunk sees every transaction that the consumer has had, and every transaction that
//! it sees has committed below the watermark.

mod filtered;
mod steps;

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
use super::filter::RowFilters;
use super::log::LogState;
use super::schedule::{Chunk, Scan, SnapshotScheduler, Watermark};
use super::tracker::TableStates;
use crate::catalog;
use crate::session::checkpoints::durably;
use crate::shared::SharedState;
use crate::snapshot::chunk::{CHUNK_BYTES, CHUNK_ROWS, CopyResult};
use crate::snapshot::view::{self, ExportedSnapshot};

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
    /// Whether a read has stopped at the size limit, which leaves the connection unusable.
    is_cut: bool,
}

impl ReadTransaction {
    fn count(&mut self, copied: &CopyResult) {
        self.rows_left = self.rows_left.saturating_sub(copied.lines);
        self.is_cut = copied.is_cut;
    }

    /// Returns whether the transaction may go on with another table.
    fn has_room(&self) -> bool {
        let bytes: usize = self.chunks.iter().map(|chunk| chunk.rows.size_bytes()).sum();
        !self.is_cut && self.rows_left > 0 && bytes < CHUNK_BYTES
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
                // The first table needs a scan, which a transaction prepares for one table alone.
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
            let own = open.iter().filter(|(table, _)| *table == id);
            let still_open = Vec::from_iter(own.map(|(_, writer)| writer.clone()));
            // Only the writers of the first attempt count. Later ones began after the publication.
            let writers = &mut self.snapshots.schedule_mut(id).writers;
            let writers = writers.get_or_insert_with(|| still_open.clone());
            writers.retain(|writer| still_open.contains(writer));
            count += writers.len();
        }
        match count {
            0 => Ok(()),
            count => Err(Error::transient(format!(
                "{count} transactions that wrote to the table are still open"
            ))
            .with_remedy("see pg_stat_activity")),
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

    /// Reads the tables in one transaction, and queues the result. Returns `false` if it has only
    /// found out that the tables need scans.
    async fn read_in_transaction(&mut self, ids: &[u32]) -> Result<bool> {
        let shared = self.shared;
        let connections = shared.store.connections();

        // 1. Wait until a new database snapshot sees all that the chunks must not be older than.
        self.check_writers(ids).await?;
        self.log.wait_until_visible(connections).await?;

        // 2. Take the database snapshot, and lock the tables.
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

        // 3. Read the tables, and release their locks.
        for info in tables {
            self.read_table(&mut transaction, info).await?;
            if !transaction.has_room() || Instant::now() > deadline {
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

        // 4. Write the watermark last, so that it lies beyond every commit that the chunks saw.
        self.snapshots.watermark = self.write_watermark().await?;
        self.snapshots.chunks = transaction.chunks.into();
        self.snapshots.scan = transaction.scan;
        Ok(true)
    }
}
