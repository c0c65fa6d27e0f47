//! The snapshots' state in memory: what waits to be sent, and when each table is read next.
//!
//! What lives here: these types. What does not: reading and sending chunks (`reading.rs`,
//! `snapshots.rs`, `scan.rs`).
//! Invariant: nothing here is durable; a new session starts from the stored jobs.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use postrider_core::Backoff;
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::Connection;
use postrider_postgres_session::log::Snapshot;
use tokio::time::Instant;

use crate::catalog::TableInfo;
use crate::session::state::SnapshotStep;
use crate::snapshot::chunk::ChunkRows;
use crate::snapshot::heap::HeapCursor;
use crate::snapshot::view::ExportedSnapshot;
use crate::table::Table;

pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// The server's own time-out is shorter; this one is for a silent network.
pub(super) const CHUNK_TIMEOUT: Duration = Duration::from_secs(120);
/// The first chunk is small, because the size of the rows is not known yet.
const FIRST_CHUNK_ROWS: usize = 256;
/// Most tables whose first chunks share a transaction, a look at the catalog and a mark.
const GROUP_TABLES: usize = 32;

/// What a chunk does once the stream has passed its mark.
pub(super) enum ChunkEffect {
    /// The table's schema has to be sent first.
    SendSchema,
    /// So many of the single rows were read.
    Reread(usize),
    /// The first job goes on with this step.
    Job(SnapshotStep),
}

pub(super) struct Chunk {
    pub(super) table: Arc<Table>,
    /// `None` if the rows are keys to delete.
    pub(super) snapshot: Option<Arc<Snapshot>>,
    pub(super) rows: ChunkRows,
    /// Whether the first job begins right before these rows.
    pub(super) is_first: bool,
    pub(super) effect: ChunkEffect,
}

/// Where the rows of a chunk come from.
pub(super) enum RowSource<'a> {
    /// One of these conditions after another, in the key's order.
    Index(&'a [String]),
    Heap(&'a mut HeapCursor),
}

/// A record in the log that the stream is sure to pass.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pub(super) lsn: Lsn,
    /// When it was written, in microseconds since 1970.
    pub(super) at_us: i64,
}

/// The snapshot of a table without an index to page by. All its chunks share one database snapshot.
pub(super) struct Scan {
    pub(super) table: Arc<Table>,
    pub(super) facts: TableInfo,
    pub(super) exported: ExportedSnapshot,
    pub(super) snapshot: Arc<Snapshot>,
    pub(super) cursor: HeapCursor,
    pub(super) condition: Option<String>,
    /// Whether its begin is in the stream.
    pub(super) is_begun: bool,
    /// Whether the log has said that changes wait for it.
    pub(super) has_warned: bool,
}

/// What a transaction does to the table that is scanned, from the least to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ScanImpact {
    None,
    /// It changes the table, but depends on no row of the scan.
    Adds,
    /// It must come after the scan's rows.
    NeedsRows,
}

/// A transaction that was received during a scan, and has no events yet.
pub(super) struct HeldTransaction {
    pub(super) xid: u32,
    pub(super) commit: Lsn,
    pub(super) messages: Vec<Bytes>,
    pub(super) is_complete: bool,
    pub(super) impact: ScanImpact,
}

/// The part of the log that a scan holds back.
#[derive(Default)]
pub(super) struct HeldLog {
    pub(super) transactions: VecDeque<HeldTransaction>,
    pub(super) bytes: usize,
    /// Every transaction whose commit record begins below this is here, or was passed on.
    pub(super) reached: u64,
}

/// How the reading of one table goes.
pub(super) struct TableSchedule {
    pub(super) not_before: Instant,
    pub(super) backoff: Backoff,
    pub(super) failures: u32,
    pub(super) chunk_rows: usize,
    /// Most tables that it is read together with, itself included.
    pub(super) group_tables: usize,
    /// It has no index to page by, and one chunk did not do.
    pub(super) needs_scan: bool,
    /// Single rows and a job take turns.
    pub(super) is_jobs_turn: bool,
    /// The transactions that the first job waits for.
    pub(super) writers: Option<Vec<String>>,
}

pub(super) struct SnapshotScheduler {
    /// Read, at most one for each table, and waiting for the stream to pass the mark.
    pub(super) chunks: VecDeque<Chunk>,
    /// No other table is read while there is one.
    pub(super) scan: Option<Box<Scan>>,
    /// Written after the chunks, or the scan's last chunk, were read.
    pub(super) mark: Mark,
    pub(super) held: HeldLog,
    /// The tables that a new consumer began with, until their snapshots begin.
    pub(super) unsent: HashSet<u32>,
    pub(super) connection: Option<Connection>,
    pub(super) paces: HashMap<u32, TableSchedule>,
    /// When to look for work; `None` if there is none.
    pub(super) due_at: Option<Instant>,
    /// Set by `snapshot_rate`.
    pub(super) rested_at: Instant,
    /// The table that was read last. They take turns.
    pub(super) last: u32,
}

impl SnapshotScheduler {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self {
            chunks: VecDeque::new(),
            scan: None,
            mark: Mark { lsn: Lsn(0), at_us: 0 },
            held: HeldLog::default(),
            unsent: HashSet::new(),
            connection: None,
            paces: HashMap::new(),
            due_at: Some(now),
            rested_at: now,
            last: 0,
        }
    }

    pub(super) fn wake(&mut self) {
        self.due_at = Some(self.rested_at);
    }

    /// Has the table's waiting chunk read again, or its scan begun again.
    pub(super) fn discard_chunk(&mut self, id: u32) {
        self.chunks.retain(|chunk| chunk.table.id != id);
        self.scan.take_if(|scan| scan.table.id == id);
    }

    /// Has a snapshot that was read, but has not begun, read again.
    pub(super) fn discard_first_chunk(&mut self, id: u32) {
        self.chunks.retain(|chunk| chunk.table.id != id || !chunk.is_first);
        self.scan.take_if(|scan| scan.table.id == id && !scan.is_begun);
    }

    pub(super) fn discard_any_chunk(&mut self) {
        self.chunks.clear();
        self.scan = None;
    }

    pub(super) fn schedule_mut(&mut self, id: u32) -> &mut TableSchedule {
        self.paces.entry(id).or_insert_with(|| TableSchedule {
            not_before: self.rested_at,
            backoff: BACKOFF,
            failures: 0,
            chunk_rows: FIRST_CHUNK_ROWS,
            group_tables: GROUP_TABLES,
            needs_scan: false,
            is_jobs_turn: false,
            writers: None,
        })
    }
}
