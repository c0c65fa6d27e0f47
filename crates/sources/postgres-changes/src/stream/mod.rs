//! One session's stream: the log's messages and the snapshots' chunks, merged into one order.
//!
//! What lives here: the state, transactions, and positions. What does not: rows (`changes.rs`),
//! tables (`tables.rs`) and snapshots (`snapshots.rs`).
//! Invariant: a change's position depends on the log alone, not on the settings or on when it is
//! read. Commit records begin at multiples of eight, so the positions between them are free.

mod changes;
mod entries;
mod filter;
mod footprints;
mod memory;
mod new_keys;
mod old_rows;
mod parents;
mod reading;
mod scan;
mod schedule;
mod sending;
mod snapshots;
mod tables;
mod weak_keys;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use postrider_core::{Error, Feed, Result};
use postrider_postgres_replication::pgoutput::{Message, Relation, decode};
use postrider_postgres_replication::{Frame, Lsn, System};
use postrider_postgres_session::log::{Snapshot, WalPosition};
use postrider_postgres_session::{ReadCell, only_row};
use tokio::time::Instant;
use uuid::Uuid;

use crate::catalog::history::TableHistory;
use crate::config::TableConfigs;
use crate::edition::Edition;
use crate::envelope::{Encoder, EventOrigin, EventStamp};
use crate::session::checkpoints::StoredState;
use crate::session::output::{Output, PageBuilder};
use crate::session::slot::SessionStart;
use crate::session::state::TableState;
use crate::shared::{SharedState, StateUpdate};
use crate::table::Table;
use crate::table::topics::TopicOwners;
use memory::{FilterQueue, FootprintWatch, InsertedKeys, RowFilter};
use old_rows::PartitionIdentities;
use schedule::SnapshotScheduler;

/// A quiet stream hands out its position after this much log, in bytes, or after this time.
/// Checkpointing it writes log itself.
const IDLE_BYTES: u64 = 1 << 20;
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// From 1970 to 2000, where the server's times begin, in microseconds.
const SERVER_EPOCH_US: i64 = 946_684_800_000_000;

/// The events that one change can cause, in their order. Each has an ordinal of its own.
#[derive(Clone, Copy)]
enum ChangePart {
    Begin,
    Schema,
    /// The row as a snapshot has read it, before it is changed.
    Read,
    Change,
    /// Follows a delete in Debezium's envelope.
    Tombstone,
    /// The insert of a changed key.
    Insert,
}

/// The ordinals of one change. Those that no [`ChangePart`] uses are kept for later versions.
const ORDINALS_PER_CHANGE: u32 = 8;

struct Transaction {
    origin: EventOrigin,
    xid: u32,
    /// Where its commit record begins.
    commit: Lsn,
    /// Its changes so far, with or without an event.
    changes: u32,
    /// The events of these changes.
    events: u64,
    inserted: InsertedKeys,
}

/// A table as the log last described it.
struct RelationState {
    relation: Relation,
    /// Built at its first change. The inner `None` means that no entry matches.
    table: Option<Option<Arc<Table>>>,
    is_schema_sent: bool,
    /// Where the log ended before the table was built, if a later commit needs a new look. The log
    /// announces neither a change of a composite type nor an approval.
    valid_until: Option<Lsn>,
    /// Compiled at its first change, if its entry has one.
    filter: Option<Box<RowFilter>>,
}

pub(crate) struct Stream<'a> {
    shared: Arc<SharedState>,
    pages: PageBuilder<'a>,
    encoder: Encoder,
    system: System,
    /// Every transaction whose commit record begins below this has been received.
    reached: Lsn,
    passed_at: Instant,
    /// Received transactions that a snapshot may not see yet, with their commit records. A commit
    /// is in the log before it is visible, for long if it waits for a standby.
    invisible: Vec<(u32, Lsn)>,
    /// The first of those, or `reached`. The slot must send them again after a restart.
    limit: Arc<AtomicU64>,
    transaction: Option<Transaction>,

    rules: Arc<TableConfigs>,
    edition: Edition,
    /// Of the followed tables, as of the last look at the catalog.
    topics: TopicOwners,
    described: HashMap<u32, RelationState>,
    partitions: PartitionIdentities,
    /// Of the published tables, as of the last look at the catalog.
    histories: HashMap<u32, TableHistory>,
    pub(crate) filters: FilterQueue,
    /// The tables of which the log can lack a key, once that is reported.
    unlogged_keys: HashSet<u32>,
    states: BTreeMap<u32, TableState>,
    /// Tables that are no longer followed, and where the log then ended.
    left: HashMap<u32, Lsn>,
    poll_at: Instant,
    watch: FootprintWatch,
    taken_requests: HashSet<Uuid>,
    /// The tables of which strict mode has just left out values that a snapshot would send, each
    /// with whether it left out whole changes.
    incomplete: Mutex<HashMap<u32, bool>>,
    snapshots: SnapshotScheduler,
    /// The JSON of the change in hand.
    buffer: Vec<u8>,
}

impl<'a> Stream<'a> {
    pub(crate) fn new(
        output: &'a mut Output,
        system: System,
        start: &SessionStart,
        stored: StoredState,
        limit: Arc<AtomicU64>,
    ) -> Result<Self> {
        let shared = Arc::clone(&output.shared);
        let (lsn, ordinal) = start.resumed.map_or((Lsn(0), 0), |place| place.key());
        let fresh = to_position(system, lsn, ordinal);
        Ok(Self {
            pages: PageBuilder::new(output, start.resumed.unwrap_or(fresh)),
            encoder: Encoder::new(&shared.config, &Feed::identity(&shared.store.0))?,
            system,
            reached: start.lsn,
            passed_at: Instant::now(),
            invisible: Vec::new(),
            limit,
            transaction: None,
            rules: shared.rules(),
            edition: Edition::default(),
            topics: TopicOwners::default(),
            described: HashMap::new(),
            partitions: PartitionIdentities::default(),
            histories: HashMap::new(),
            filters: FilterQueue::default(),
            unlogged_keys: HashSet::new(),
            states: stored.tables,
            left: HashMap::new(),
            poll_at: Instant::now(),
            watch: FootprintWatch::default(),
            taken_requests: HashSet::new(),
            incomplete: Mutex::default(),
            snapshots: SnapshotScheduler::new(),
            buffer: Vec::new(),
            shared,
        })
    }

    /// Looks at the tables. A consumer that can't resume gets its first position, and with it a
    /// snapshot of each table.
    pub(crate) async fn begin(&mut self, start: &SessionStart) -> Result<()> {
        let store = &self.shared.store;
        self.edition =
            Edition::read(store.connections(), store.names(), &self.shared.config).await?;
        self.edition.store_if_missing(store.connections(), store.names()).await?;
        if self.pages.output.sent.is_some_and(|place| place.system != self.system.system) {
            self.forget_other_cluster().await?;
        }
        self.poll_catalog(start.resumed.is_none()).await?;
        self.read_newly_keyed().await?;
        if self.pages.output.sent.is_none() {
            self.snapshots.unsent = self.states.keys().copied().collect();
        }
        if start.resumed.is_none() {
            self.pages.advance_to(self.to_place(start.lsn.0, 0));
        }
        self.pages.flush().await
    }

    fn to_place(&self, lsn: u64, ordinal: u32) -> WalPosition {
        to_position(self.system, Lsn(lsn), ordinal)
    }

    /// Returns when [`Self::catch_up`] has something to do without a frame.
    pub(crate) fn next_deadline(&self) -> Instant {
        self.find_snapshot_deadline().map_or(self.poll_at, |at| at.min(self.poll_at))
    }

    pub(crate) async fn apply(&mut self, frame: Frame) -> Result<()> {
        if self.is_holding() {
            return Box::pin(self.hold(frame)).await;
        }
        let payload = match frame {
            Frame::Data { payload, .. } => payload,
            Frame::Keepalive { end, .. } if self.transaction.is_none() => {
                self.reached = self.reached.max(end);
                return Ok(());
            }
            Frame::Keepalive { .. } => return Ok(()),
            Frame::End => return Err(Error::transient("the server ended the stream")),
        };
        self.apply_message(payload).await
    }

    async fn apply_message(&mut self, payload: Bytes) -> Result<()> {
        let mut message = decode(payload, false)?;
        self.partitions.follow(&mut message);
        if let Some((id, partition)) = self.partitions.take_written() {
            self.note_partition(id, &partition);
        }
        // The rare branches are boxed, because this future is built for each message.
        match message {
            Message::Begin { commit, at, xid } => {
                self.reached = self.reached.max(commit);
                if self.has_new_rules() {
                    Box::pin(self.poll_catalog(false)).await?;
                }
                if self.is_notice_due() {
                    Box::pin(self.send_notices()).await?;
                }
                if self.is_chunk_due() {
                    Box::pin(self.send_chunks()).await?;
                }
                let origin =
                    EventOrigin::new(Some(xid), at.saturating_add(SERVER_EPOCH_US), commit);
                let inserted = InsertedKeys::default();
                self.transaction =
                    Some(Transaction { origin, xid, commit, changes: 0, events: 0, inserted });
            }
            Message::Commit { end, .. } => {
                self.commit(end)?;
                if self.is_notice_due() {
                    Box::pin(self.send_notices()).await?;
                }
                if self.has_snapshot_work() {
                    Box::pin(self.advance_snapshots()).await?;
                }
            }
            Message::Relation { relation, .. } => self.describe(relation),
            Message::Insert { relation, .. }
            | Message::Update { relation, .. }
            | Message::Delete { relation, .. } => self.filter_change(relation, &message).await?,
            Message::Truncate { relations } => {
                for relation in relations {
                    self.note_truncate(relation);
                    Box::pin(self.truncate(relation)).await?;
                }
            }
            Message::Origin { .. } | Message::Type | Message::Logical { .. } => {}
            _ => {
                return Err(Error::corrupt(
                    "the server sent a kind of message that the relay did not request",
                ));
            }
        }
        if self.pages.is_full() {
            Box::pin(self.pages.flush()).await?;
        }
        Ok(())
    }

    fn commit(&mut self, end: Lsn) -> Result<()> {
        let done = self.transaction.take().ok_or_else(describe_stray_message)?;
        self.reached = self.reached.max(end);
        if done.changes > 0 {
            self.invisible.push((done.xid, done.commit));
        }
        let place = self.to_place(done.commit.0.saturating_add(1), 0);
        if done.events > 0 && self.pages.is_new(place) {
            let stamp = EventStamp { origin: &done.origin, place, order: None };
            match self.encoder.encode_transaction(Some(done.events), stamp)? {
                Some(entry) => self.pages.push(entry, place),
                None => self.pages.advance_to(place),
            }
        }
        Ok(())
    }

    /// Does what is due after the frames that have arrived, and sends the page.
    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        if Instant::now() >= self.poll_at {
            self.poll_catalog(false).await?;
        }
        if self.transaction.is_none() {
            if self.is_notice_due() {
                Box::pin(self.send_notices()).await?;
            }
            self.advance_snapshots().await?;
            Box::pin(self.release()).await?;
        }
        if self.transaction.is_none() {
            // The position below `reached` is that of the chunks.
            let place = self.to_place(self.reached.0.saturating_sub(2), 0);
            let quiet_bytes = place.lsn.0.saturating_sub(self.pages.place.lsn.0);
            let is_due = quiet_bytes >= IDLE_BYTES
                || self.passed_at.elapsed() >= IDLE_AFTER
                || self.shared.mark.is_between(self.pages.place.lsn, place.lsn);
            if is_due || self.pages.has_update {
                self.pages.advance_to(place);
                self.passed_at = Instant::now();
            }
        }
        let limit = self.invisible.first().map_or(self.reached, |(_, commit)| *commit);
        self.limit.store(limit.0, Ordering::Relaxed);
        self.pages.flush().await
    }

    /// Forgets the received transactions that are visible by now, and returns the end of the log.
    async fn check_visibility(&mut self) -> Result<Lsn> {
        let sql = "SELECT pg_current_snapshot()::text, pg_current_wal_insert_lsn()::text";
        let rows = self.shared.store.connections().query("take a snapshot", sql, &[]).await?;
        let snapshot = Snapshot::parse(only_row(&rows)?.cell(0)?)?;
        self.invisible.retain(|(xid, _)| !is_visible(&snapshot, *xid));
        Lsn::parse(only_row(&rows)?.cell(1)?)
    }

    /// Stores a table's state with the next position.
    fn save(&mut self, id: u32) {
        self.pages.save(StateUpdate::Table(id, self.states.get(&id).cloned().map(Box::new)));
    }
}

impl Transaction {
    /// Returns where a part of the present change stands.
    fn stamp(&self, system: System, part: ChangePart) -> EventStamp<'_> {
        let ordinal = self.changes * ORDINALS_PER_CHANGE + part as u32;
        let place = to_position(system, self.commit, ordinal);
        let order = matches!(part, ChangePart::Change | ChangePart::Insert).then_some(self.changes);
        EventStamp { origin: &self.origin, place, order }
    }
}

/// The log has the low 32 bits of an id. A slot keeps it within 2^31 of the present ones.
fn is_visible(snapshot: &Snapshot, xid: u32) -> bool {
    let distance = xid.wrapping_sub(snapshot.xmax() as u32).cast_signed();
    snapshot.sees(snapshot.xmax().saturating_add_signed(distance.into()))
}

fn describe_stray_message() -> Error {
    Error::corrupt("the server sent a change outside a transaction, or for an unknown table")
}

fn to_position(system: System, lsn: Lsn, ordinal: u32) -> WalPosition {
    WalPosition { system: system.system, timeline: system.timeline, lsn, ordinal }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_judged_across_the_wraparound() {
        let wrap = 1u64 << 32;
        let snapshot = Snapshot::parse(&format!("{0}:{1}:{0}", wrap - 2, wrap + 5)).unwrap();
        let seen =
            [u32::MAX - 2, u32::MAX - 1, u32::MAX, 4, 5].map(|xid| is_visible(&snapshot, xid));
        assert_eq!(seen, [true, false, true, true, false]);
    }
}
