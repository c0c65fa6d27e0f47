//! Reads from the table the rows that a consumer has not received and the slot no longer has.
//!
//! `delivery.rs` explains why this loses no event; the catch-up is its step 4.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{FutureExt, TryStreamExt};
use postrider_core::{Entry, Error, Result, Timestamp};
use postrider_postgres_connect::error::failed;
use postrider_postgres_connect::format_text_settings;
use postrider_postgres_replication::{Lsn, SlotKind, SlotSnapshot, Walsender};
use postrider_postgres_session::log::{
    SILENCE, WalPosition, describe_oldest_writer, watch_backend,
};
use postrider_postgres_session::{
    Connection, Decoder, LargeEvent, PIN_LOCALLY, Param, ReadCell, RowEvent, query_rows,
    quote_literal, select_bounded_event, select_pieces,
};
use postrider_store_postgres::tables::is_from_version_12;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSql, Type};

use crate::delivery::{Baseline, DeliveryState};
use crate::hub::BorrowedSnapshot;
use crate::shared::{SharedTracker, Wal};
use crate::{codes, slot};

mod early;
mod resume;

pub(crate) use early::EARLY_PASS_EVERY;

/// A page is sent to the reader when it has this many rows or bytes. Two pages may wait for it.
const PAGE_ROWS: usize = 512;
const PAGE_BYTES: usize = 1024 * 1024;
/// The timeout for importing the snapshot, and for other short statements.
const IMPORT_WITHIN: Duration = Duration::from_secs(10);

/// An entry with its position, and with its row's `xid` and `seq`, by which the row is later
/// recorded as delivered.
pub(crate) struct PositionedEntry {
    pub(crate) position: WalPosition,
    pub(crate) xid: Option<u64>,
    pub(crate) seq: i64,
    pub(crate) entry: Entry,
}

/// What a catch-up's task sends to the reader, in this order.
pub(crate) enum CatchUpItem {
    /// Explains why the catch-up has no database snapshot yet: its slot waits for open
    /// transactions. The catch-up continues.
    Waiting(Error),
    /// The database snapshot whose rows follow, and the position before its first row. Each read of
    /// the table while a new slot still waits (`early.rs`) also sends this item if it finds rows.
    /// Only the last snapshot is followed by `End`.
    Start(Baseline, WalPosition),
    Rows(Vec<PositionedEntry>),
    /// All rows of the slot's snapshot were sent.
    End,
}

/// Which rows a catch-up reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CatchUpScope {
    /// The rows that do not count as delivered.
    Missing,
    /// All rows, because the table stores no transaction ids that would show which are delivered.
    Everything,
    /// No rows. The catch-up only moves the consumer to a consistent point.
    Nothing,
}

/// The parameters of a catch-up.
#[derive(Clone, Copy)]
pub(crate) struct CatchUpPlan {
    /// The system identifier of the cluster that the relay is connected to.
    pub(crate) system: u64,
    pub(crate) scope: CatchUpScope,
    /// Whether to read the table already while the new slot waits for open transactions
    /// (`early.rs`). That is allowed only if rows stay in the table until every consumer has
    /// received them.
    pub(crate) reads_early: bool,
    /// If set, an interrupted catch-up is resumed (`resume.rs`) unless its consistent point is
    /// below this LSN, which is the slot's `confirmed_flush_lsn`.
    pub(crate) min_resume_lsn: Option<Lsn>,
}

/// A running catch-up. Dropping it cancels it.
pub(crate) struct CatchUp {
    items: mpsc::Receiver<Result<CatchUpItem>>,
    _task: JoinSet<()>,
}

impl CatchUp {
    /// Starts reading the rows that `tracker` does not count as delivered.
    pub(crate) fn begin(wal: Arc<Wal>, tracker: Arc<SharedTracker>, plan: CatchUpPlan) -> Self {
        wal.counts.count_catch_up();
        let (sender, items) = mpsc::channel(2);
        let mut task = JoinSet::new();
        task.spawn(async move {
            if let Err(error) = run(&wal, &tracker, plan, &sender).await {
                // Sending fails only if the reader has dropped the catch-up.
                let _ = sender.send(Err(error)).await;
            }
        });
        Self { items, _task: task }
    }

    /// Returns the next item. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<CatchUpItem> {
        self.items.recv().await.unwrap_or_else(|| Err(Error::transient("the catch-up ended early")))
    }
}

/// The slot that has exported a snapshot. The snapshot can be imported only while this value lives.
enum Exporter<'a> {
    /// The outbox's own slot, which was just created and does not stream yet.
    Permanent(BorrowedSnapshot<'a>),
    /// A slot that only supplies a snapshot. The server drops it when the connection closes.
    Temporary { _walsender: Box<Walsender>, exported: SlotSnapshot },
}

impl Exporter<'_> {
    fn slot_snapshot(&self) -> &SlotSnapshot {
        match self {
            Self::Permanent(borrowed) => &borrowed.exported,
            Self::Temporary { exported, .. } => exported,
        }
    }
}

/// Creates a temporary slot, which waits for all open write transactions. During that wait,
/// `notices` receives errors that name the oldest such transaction.
async fn create_temporary_slot(
    wal: &Wal,
    walsender: &mut Walsender,
    name: &str,
    notices: Option<&mpsc::Sender<Result<CatchUpItem>>>,
) -> Result<SlotSnapshot> {
    let pid = i32::try_from(walsender.pid()).unwrap_or_default();
    let creation = walsender.create_slot(name, SlotKind::Temporary);
    let mut creation = pin!(watch_backend(wal.store.connections(), pid, creation));
    loop {
        if let Ok(created) = timeout(SILENCE, &mut creation).await {
            return created;
        }
        // The reader treats each notice as an error and backs off, so a notice is sent only if the
        // channel is empty.
        if let Some(items) = notices.filter(|items| items.capacity() == items.max_capacity()) {
            // If this query fails, the notice is sent without the transaction's details.
            let who = describe_oldest_writer(wal.store.connections()).await.unwrap_or_default();
            let notice = Error::transient(format!(
                "a catch-up from the table waits for open write transactions to end{who}"
            ));
            let _ = items.try_send(Ok(CatchUpItem::Waiting(notice)));
        }
    }
}

/// Decodes a value of the type `xid8`.
struct Xid(u64);

impl<'a> FromSql<'a> for Xid {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(Self(u64::from_be_bytes(raw.try_into()?)))
    }

    fn accepts(ty: &Type) -> bool {
        *ty == Type::XID8
    }
}

/// Builds the query for events; `rows` holds its WHERE and ORDER BY clauses. An adopted table may
/// lack `xid`, `seq` and `created_at`. A large event takes one result row for each piece of its
/// payload, and the join keeps the order of `rows`.
fn select_events(columns: &str, rows: &str) -> String {
    format!(
        "SELECT e.xid, coalesce(e.seq, 0), coalesce(e.created_at, now()), {columns},
            p.start, p.bytes
        FROM (SELECT l.xid, l.seq, l.created_at, l.id, l.key, l.topic, l.type, l.content_type,
                l.headers::text AS headers, {{payload_out}}::bytea AS payload
            FROM {{schema}}.{{outbox}} AS l{rows} OFFSET 0) AS e
        LEFT JOIN {} ON true",
        select_pieces()
    )
}

/// Selects the rows up to the baseline's `last_seq` (`$1`) that its snapshot does not see: their
/// transaction id is at or above its `xmax` (`$2`), or in its list of open transactions (`$3`).
const LATE_COMMITS: &str = " WHERE l.seq <= $1 AND (l.xid >= $2::text::xid8
        OR l.xid = ANY ($3::text[]::xid8[])) ORDER BY l.seq";
/// Selects the rows above the baseline's `last_seq` (`$1`). Its snapshot sees none of them.
const NEWER_ROWS: &str = " WHERE l.seq > $1 ORDER BY l.seq";
/// Selects all rows. Rows without a `seq` come last.
const ALL_ROWS: &str = " ORDER BY l.seq";

/// The work of one catch-up.
struct CatchUpTask<'a> {
    wal: &'a Wal,
    tracker: &'a SharedTracker,
    plan: CatchUpPlan,
    items: &'a mpsc::Sender<Result<CatchUpItem>>,
    /// Every read of the table uses this connection, so that a failover can't put another server
    /// between two reads.
    connection: Connection,
    /// The select list for an event's columns.
    columns: String,
    is_from_version_12: bool,
    /// Which rows the consumer has received up to its stored checkpoint. The catch-up skips those
    /// rows.
    delivered: DeliveryState,
    /// The database snapshot of the last read that was made while the new slot still waited
    /// (`early.rs`). Every row that it sees is delivered.
    early_pass: Option<Baseline>,
    /// The snapshot and consistent point of the interrupted catch-up, if this task resumes one.
    resumed: Option<Baseline>,
}

/// Runs one catch-up: imports a slot's snapshot, then sends `Start`, the rows and `End` to `items`.
async fn run(
    wal: &Wal,
    tracker: &SharedTracker,
    plan: CatchUpPlan,
    items: &mpsc::Sender<Result<CatchUpItem>>,
) -> Result<()> {
    let delivered = tracker.lock().delivered().clone();
    if delivered.baseline.as_ref().is_some_and(|baseline| baseline.system != plan.system) {
        // The database was restored from a dump. A tick in this cluster records the highest `seq`
        // that came with the dump (`restored_seq`).
        wal.store.tick().await?;
    }
    let names = wal.store.names();
    let connections = wal.store.connections();
    let columns = select_bounded_event(connections, names.schema(), names.outbox()).await?;
    let is_from_version_12 = is_from_version_12(connections, names).await?;
    let connection = connections.connect_dedicated().await?;
    connection.allow_streaming();
    let mut task = CatchUpTask {
        wal,
        tracker,
        plan,
        items,
        connection,
        columns,
        is_from_version_12,
        delivered,
        early_pass: None,
        resumed: None,
    };
    let (baseline, pid) = match task.resume().await? {
        Some(resumed) => resumed,
        None => {
            let exporter = task.find_exporter().await?;
            let (baseline, pid) = task.begin_transaction(Some(&exporter)).await?;
            // The stream must continue exactly at the consistent point. The current insert LSN is
            // later, and would skip the commits in between.
            (Baseline { lsn: exporter.slot_snapshot().consistent, ..baseline }, pid)
        }
    };
    let mut scan = task.begin_scan(baseline, pid);
    if scan.send_start().await {
        scan.read_scope().await?;
        // Sending fails only if the reader has dropped the catch-up.
        let _ = items.send(Ok(CatchUpItem::End)).await;
    }
    Ok(())
}

impl<'a> CatchUpTask<'a> {
    /// Gets an exported database snapshot from the outbox's slot if that slot is new, and otherwise
    /// from a temporary slot.
    async fn find_exporter(&mut self) -> Result<Exporter<'a>> {
        let wal = self.wal;
        let slot = wal.slot.as_str();
        self.wait_for_slot(slot, wal.hub.wait_until_created()).await?;

        if let Some(borrowed) = wal.hub.borrow_snapshot()
            // A checkpoint at or after the consistent point has already passed this snapshot.
            && self.delivered.checkpoint.is_none_or(|at| at.lsn < borrowed.exported.consistent)
        {
            return Ok(Exporter::Permanent(borrowed));
        }
        let mut walsender = Walsender::connect(wal.store.connections().hosts()).await?;
        // The random suffix keeps the slots of concurrent catch-ups apart.
        let random = uuid::Uuid::new_v4().as_fields().0;
        let name = format!("{}_{random:08x}", &slot[..slot.len().min(50)]);
        let notices = (!self.plan.reads_early).then_some(self.items);
        let creation = create_temporary_slot(wal, &mut walsender, &name, notices);
        let exported = self.wait_for_slot(&name, creation).await??;
        Ok(Exporter::Temporary { _walsender: Box::new(walsender), exported })
    }

    /// Begins a transaction with the database snapshot that a slot has exported (`exporter`), or
    /// else with an ordinary snapshot. Returns that snapshot as a baseline, and the id of the
    /// server process.
    async fn begin_transaction(&self, exporter: Option<&Exporter<'_>>) -> Result<(Baseline, i32)> {
        let Self { wal, connection, .. } = self;
        let imported = timeout(IMPORT_WITHIN, async {
            begin_with_snapshot(connection, exporter, self.is_from_version_12).await?;
            let found = read_baseline_and_pid(connection, wal).await?;
            if self.plan.scope != CatchUpScope::Nothing {
                check_adopted_table(connection, wal, exporter).await?;
            }
            Ok(found)
        });
        match imported.await {
            Ok(Ok((Some(baseline), pid))) => Ok((baseline, pid)),
            Ok(Ok((None, _))) => {
                wal.ensure_publication_while_running().await?;
                Err(Error::transient("the publication is being changed"))
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(Error::transient("import the snapshot: no answer in time; reconnecting")
                .with_code(codes::NET_CONNECT)),
        }
    }

    fn begin_scan(&self, baseline: Baseline, pid: i32) -> SnapshotScan<'_> {
        let mut position = WalPosition { lsn: Lsn(baseline.lsn.0 - 1), ..baseline.position() };
        // After a failure, the same snapshot may be read again. The checkpoint must not move back,
        // so the rows' ordinals continue after the checkpoint's.
        if let Some(checkpoint) = self.delivered.checkpoint
            && (checkpoint.system, checkpoint.lsn) == (position.system, position.lsn)
        {
            position.ordinal = checkpoint.ordinal;
        }
        let start_item = Some(CatchUpItem::Start(baseline, position));
        let decoder = Decoder::new(self.is_from_version_12);
        SnapshotScan { task: self, pid, start_item, decoder, position }
    }
}

/// Begins a read-only transaction, and imports the database snapshot of the slot `exporter`, if one
/// is given.
///
/// Values get the same text form as in the log. The transaction has no timeout, because the sink
/// sets its pace. The planner must use the index order, so that the first rows arrive at once.
async fn begin_with_snapshot(
    connection: &Connection,
    exporter: Option<&Exporter<'_>>,
    keeps_time_zone: bool,
) -> Result<()> {
    let snapshot = exporter.map_or_else(String::new, |exporter| {
        format!("SET TRANSACTION SNAPSHOT {};", quote_literal(&exporter.slot_snapshot().snapshot))
    });
    let texts = format_text_settings("SET ", ";");
    let zone = if keeps_time_zone { "RESET timezone;" } else { "" };
    let sql = format!(
        "SET statement_timeout = 0; SET idle_in_transaction_session_timeout = 0; \
         {texts} {zone} \
         SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_sort = off; \
         SET jit = off; SET enable_memoize = off; SET max_parallel_workers_per_gather = 0; \
         BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {snapshot} {PIN_LOCALLY}"
    );
    let imported = connection.client.batch_execute(&sql).await;
    imported.map_err(|error| match error.code().map(SqlState::code) {
        // The exporting connection has ended, so the snapshot no longer exists.
        Some("42704" | "22023" | "55000") => {
            if let Some(Exporter::Permanent(borrowed)) = exporter {
                borrowed.discard();
            }
            let text = "the snapshot was lost with its connection; taking a new one";
            Error::transient(text).with_source(error)
        }
        _ => failed("import the snapshot")(error),
    })
}

/// Returns a row for each part of an adopted table that was rewritten after this transaction's
/// snapshot: `pg_class` then shows the old file, and `pg_relation_filenode` the new file.
const REWRITTEN: &str = "WITH RECURSIVE part (oid) AS (
        SELECT {schema}.log_table({outbox_text})
        UNION SELECT i.inhrelid FROM pg_inherits AS i JOIN part AS p ON p.oid = i.inhparent)
    SELECT 1 FROM part JOIN pg_class AS c USING (oid)
    WHERE c.relfilenode <> pg_relation_filenode(c.oid)";

/// Fails if the catch-up would miss rows of an adopted table. Row security can hide rows, and a
/// table that was rewritten (by a change of a column's type) looks empty to an older snapshot.
///
/// The lock keeps the table as it is until the catch-up ends. Another connection checks the
/// policies, because the imported snapshot would not show the newest ones.
async fn check_adopted_table(
    connection: &Connection,
    wal: &Wal,
    exporter: Option<&Exporter<'_>>,
) -> Result<()> {
    if wal.load_adopted().await?.is_none() {
        return Ok(());
    }
    let names = wal.store.names();
    let lock = "LOCK TABLE {schema}.{outbox} IN ACCESS SHARE MODE; SET LOCAL row_security = on";
    let locked = connection.client.batch_execute(&names.fill(lock)).await;
    // If the outbox's view is gone, both the lock and this check fail. This check's error is
    // returned first, because it names the remedy.
    wal.store.query("catch up", "SELECT {schema}.{outbox_check}(session_user)", &[]).await?;
    locked.map_err(failed("catch up"))?;
    wal.check_event_ids(None).await?;
    let rewritten = query_rows(&connection.client, &names.fill(REWRITTEN), &[]).await;
    if rewritten.map_err(failed("catch up"))?.is_empty() {
        return Ok(());
    }
    if let Some(Exporter::Permanent(borrowed)) = exporter {
        borrowed.discard();
    }
    Err(Error::transient("the table was rewritten after the snapshot; taking a new one"))
}

/// Returns the transaction's snapshot as a baseline, and the id of the server process. There is no
/// baseline while the publication leaves out rows.
async fn read_baseline_and_pid(
    connection: &Connection,
    wal: &Wal,
) -> Result<(Option<Baseline>, i32)> {
    let publication: [Param<'_>; 1] = [(&wal.options.publication, Type::TEXT)];
    let sql = wal.baseline_sql();
    let action = "read the imported snapshot";
    let found = query_rows(&connection.client, &sql, &publication).await;
    let rows = found.map_err(failed(action))?;
    let baseline = rows.first().map(slot::parse_baseline).transpose()?.flatten();
    let found = query_rows(&connection.client, "SELECT pg_backend_pid()", &[]).await;
    let pid = found.map_err(failed(action))?.first().map(|row| row.cell(0)).transpose()?;
    let pid = pid.ok_or_else(|| Error::corrupt("the server returned no row for a status query"))?;
    Ok((baseline, pid))
}

/// Reads the outbox's rows under one database snapshot, and gives each a position.
struct SnapshotScan<'a> {
    task: &'a CatchUpTask<'a>,
    pid: i32,
    /// The `CatchUpItem::Start` for the reader, until it is sent. A read that is made while the new
    /// slot still waits sends it only if it finds a row.
    start_item: Option<CatchUpItem>,
    decoder: Decoder,
    position: WalPosition,
}

impl SnapshotScan<'_> {
    /// Sends the `Start` item unless it was sent already. Returns false if the reader is gone.
    async fn send_start(&mut self) -> bool {
        let Some(start_item) = self.start_item.take() else { return true };
        self.task.items.send(Ok(start_item)).await.is_ok()
    }

    /// Sends a page of rows. Returns false if the reader is gone.
    async fn send(&mut self, rows: Vec<PositionedEntry>) -> bool {
        self.send_start().await && self.task.items.send(Ok(CatchUpItem::Rows(rows))).await.is_ok()
    }

    async fn read_scope(&mut self) -> Result<()> {
        match self.task.plan.scope {
            CatchUpScope::Missing => self.read_missing().await,
            CatchUpScope::Everything => self.read(ALL_ROWS, &[]).await,
            CatchUpScope::Nothing => Ok(()),
        }
    }

    /// Reads the rows that the stored baseline does not see. If the table was already read while
    /// the new slot waited, that read's snapshot takes the baseline's place. The two queries
    /// together return the rows in `seq` order, which [`crate::delivery::PartialCatchUp`] relies
    /// on.
    async fn read_missing(&mut self) -> Result<()> {
        let CatchUpTask { plan, delivered, early_pass, .. } = self.task;
        let Some(baseline) = early_pass.as_ref().or(delivered.baseline.as_ref()) else {
            return self.read(NEWER_ROWS, &[(&i64::MIN, Type::INT8)]).await;
        };
        // A snapshot of another cluster says nothing about this cluster's transactions, so an
        // `xmax` of 0 selects every row.
        let Baseline { snapshot, last_seq, system, .. } = baseline;
        let (xmax, xip) =
            if *system == plan.system { (snapshot.xmax(), snapshot.open()) } else { (0, &[][..]) };
        let xmax = xmax.to_string();
        let xip: Vec<String> = xip.iter().map(u64::to_string).collect();
        let params: [Param<'_>; 3] =
            [(last_seq, Type::INT8), (&xmax, Type::TEXT), (&xip, Type::TEXT_ARRAY)];
        self.read(LATE_COMMITS, &params).await?;
        self.read(NEWER_ROWS, &[(last_seq, Type::INT8)]).await
    }

    /// Runs one query, and sends the reader each row that the consumer has not received and will
    /// not get from the stream.
    async fn read(&mut self, selection: &str, params: &[Param<'_>]) -> Result<()> {
        let CatchUpTask { wal, delivered, items, connection, columns, .. } = self.task;
        let sql = wal.store.names().fill(&select_events(columns, selection));
        let rows = connection.client.query_typed_raw(&sql, params.to_vec()).await;
        let mut rows = pin!(rows.map_err(failed("catch up"))?);
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut large = None;
        loop {
            let row = match rows.try_next().now_or_never() {
                Some(row) => row.map_err(failed("catch up"))?,
                None => {
                    let row = async { rows.try_next().await.map_err(failed("catch up")) };
                    watch_backend(wal.store.connections(), self.pid, row).await?
                }
            };
            let Some(row) = row else { break };
            let xid = row.cell::<Option<Xid>>(0)?.map(|xid| xid.0);
            let seq = row.cell(1)?;
            let system = self.position.system;
            if delivered.is_delivered(system, xid, seq) || self.task.is_in_stream(xid, seq) {
                continue;
            }
            let Some(entry) = self.read_entry(&row, &mut large)? else { continue };
            let cost = entry.cost_bytes();
            bytes += cost;
            page.push(PositionedEntry { position: self.position, xid, seq, entry });
            if page.len() >= PAGE_ROWS || bytes >= PAGE_BYTES {
                bytes = 0;
                if !self.send(std::mem::take(&mut page)).await {
                    return Ok(());
                }
            }
            if cost > PAGE_BYTES {
                // Waits until the channel is empty, so that only one large event is read ahead.
                drop(items.reserve_many(items.max_capacity()).await);
            }
        }
        if large.is_some() {
            return Err(Error::corrupt("catch up: the end of a large payload is missing"));
        }
        if !page.is_empty() {
            // If the reader is gone, the next attempt to send notices that.
            self.send(page).await;
        }
        Ok(())
    }

    /// Returns the entry that this result row completes. `large` holds an event whose payload has
    /// arrived only in part.
    fn read_entry(
        &mut self,
        row: &Row,
        large: &mut Option<Box<LargeEvent>>,
    ) -> Result<Option<Entry>> {
        let mut event = match large.take() {
            Some(event) => event,
            None => match self.begin_event(row)? {
                RowEvent::Complete(entry) => return Ok(Some(entry)),
                RowEvent::Large(event) => event,
            },
        };
        let entry = event.add_piece(row)?;
        *large = entry.is_none().then_some(event);
        Ok(entry)
    }

    fn begin_event(&mut self, row: &Row) -> Result<RowEvent> {
        self.position.ordinal = self.position.ordinal.checked_add(1).ok_or_else(|| {
            Error::permanent("the outbox has too many rows for one catch-up")
                .with_remedy("prune it")
        })?;
        let at: SystemTime = row.cell(2)?;
        let millis = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
        let at = Timestamp::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
        let position = self.position.encode()?;
        self.decoder.read(row, 3, position, at).map_err(failed("catch up"))
    }
}
