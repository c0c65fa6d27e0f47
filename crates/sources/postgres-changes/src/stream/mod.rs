//! Merges the log's messages and the snapshots' chunks of one session into one order of events.
//!
//! [`Stream`] decides the order of effects. This file handles frames, and these modules the rest:
//!
//! | module | what it makes the stream do |
//! |---|---|
//! | `changes` | send the events of an insert, update, delete or truncate |
//! | `schema` | record a table's schema, and send the events about whole tables |
//! | `poll` | follow the catalog, for what the log does not announce |
//! | `snapshots`, `scan` | merge a snapshot's rows into the changes |
//!
//! The other modules each own a part of its state, or do one job for it:
//!
//! | module | its job |
//! |---|---|
//! | `log`, `held` | how far the log has been received, and what a scan holds back of it |
//! | `relations`, `old_rows` | the log's descriptions of tables and partitions |
//! | `tracker`, `watch` | each table's stored state, and what one poll leaves for the next |
//! | `builder` | applies the rules to a table, and checks the result |
//! | `filter`, `rows` | judges a change's rows, and writes them as JSON |
//! | `schedule`, `reading`, `sending` | chooses, reads and sends a snapshot's next chunk |

mod builder;
mod changes;
mod filter;
mod held;
mod log;
mod old_rows;
mod poll;
mod reading;
mod relations;
mod rows;
mod scan;
mod schedule;
mod schema;
mod sending;
mod snapshots;
mod tracker;
mod watch;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use postrider_core::{Error, Feed, Result};
use postrider_postgres_replication::pgoutput::{Message, decode};
use postrider_postgres_replication::{Frame, System};
use tokio::time::Instant;

use crate::envelope::Encoder;
use crate::session::checkpoints::StoredState;
use crate::session::output::{Output, PageBuilder};
use crate::session::slot::SessionStart;
use crate::shared::SharedState;
use builder::TableBuilder;
use filter::RowFilters;
use held::HeldLog;
use log::LogState;
use relations::Relations;
use schedule::SnapshotScheduler;
use tracker::TableTracker;
use watch::{SchemaEventQueue, SilentChangeWatch};

/// Turns the frames of one replication session into batches of events, called pages.
pub(crate) struct Stream<'a> {
    shared: Arc<SharedState>,
    pages: PageBuilder<'a>,
    encoder: Encoder,
    /// The JSON of the current change. The allocation is reused for each change.
    buffer: Vec<u8>,

    log: LogState,
    relations: Relations,
    pub(crate) filters: RowFilters,

    tables: TableTracker,
    builder: TableBuilder,
    watch: SilentChangeWatch,
    schema_events: SchemaEventQueue,
    /// When the next catalog poll is due.
    poll_at: Instant,

    snapshots: SnapshotScheduler,
    held: HeldLog,
}

impl<'a> Stream<'a> {
    pub(crate) fn new(
        output: &'a mut Output,
        system: System,
        start: &SessionStart,
        stored: StoredState,
        ack_limit: Arc<AtomicU64>,
    ) -> Result<Self> {
        let shared = Arc::clone(&output.shared);
        let log = LogState::new(system, start.lsn, ack_limit);
        Ok(Self {
            builder: TableBuilder::new(output, system.system, &start.slot),
            pages: PageBuilder::new(output, start.resume_position.unwrap_or(log.to_position(0, 0))),
            encoder: Encoder::new(&shared.config, &Feed::identity(&shared.store.0))?,
            buffer: Vec::new(),
            log,
            relations: Relations::default(),
            filters: RowFilters::default(),
            tables: TableTracker::new(Arc::clone(&shared), stored.tables),
            watch: SilentChangeWatch::default(),
            schema_events: SchemaEventQueue::default(),
            poll_at: Instant::now(),
            snapshots: SnapshotScheduler::new(),
            held: HeldLog::default(),
            shared,
        })
    }

    /// Runs the first catalog poll. A consumer that can't resume gets its first position, and a
    /// snapshot of each table if the settings allow.
    pub(crate) async fn begin(&mut self, start: &SessionStart) -> Result<()> {
        self.builder.load_edition().await?;
        let system = self.log.system.system;
        if self.pages.output.sent_position.is_some_and(|position| position.system != system) {
            self.tables.forget_other_cluster(self.pages.consumer()).await?;
        }
        self.poll_catalog(start.resume_position.is_none()).await?;
        self.read_newly_keyed().await?;
        if self.pages.output.sent_position.is_none() {
            self.snapshots.unsent = self.tables.states.keys().copied().collect();
        }
        if start.resume_position.is_none() {
            self.pages.advance_to(self.log.to_position(start.lsn.0, 0));
        }
        self.pages.flush().await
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
            Frame::Keepalive { end, .. } if !self.log.is_in_transaction() => {
                self.log.advance_to(end);
                return Ok(());
            }
            Frame::Keepalive { .. } => return Ok(()),
            Frame::End => return Err(Error::transient("the server ended the stream")),
        };
        self.apply_message(payload).await
    }

    async fn apply_message(&mut self, payload: Bytes) -> Result<()> {
        let mut message = decode(payload, false)?;
        if let Some((id, partition)) = self.relations.partitions.follow(&mut message)
            && !self.log.transaction().is_ok_and(|open| open.commit < self.pages.position.lsn)
        {
            self.tables.note_partition(id, &partition, &mut self.pages);
        }
        // The rare branches are boxed, because this future is built for each message.
        match message {
            Message::Begin { commit, at, xid } => {
                self.log.advance_to(commit);
                if self.builder.has_new_rules() {
                    Box::pin(self.poll_catalog(false)).await?;
                }
                if self.schema_events.is_due(self.log.received_lsn()) {
                    Box::pin(self.send_schema_events()).await?;
                }
                if self.snapshots.is_chunk_due(self.log.received_lsn()) {
                    Box::pin(self.send_chunks()).await?;
                }
                self.log.begin(xid, at, commit);
            }
            Message::Commit { end, .. } => {
                self.log.commit(end, &mut self.pages, &mut self.encoder)?;
                if self.schema_events.is_due(self.log.received_lsn()) {
                    Box::pin(self.send_schema_events()).await?;
                }
                if self.has_snapshot_work() {
                    Box::pin(self.advance_snapshots()).await?;
                }
            }
            Message::Relation { relation, .. } => self.relations.insert(relation),
            Message::Insert { relation, .. }
            | Message::Update { relation, .. }
            | Message::Delete { relation, .. } => self.filter_change(relation, &message).await?,
            Message::Truncate { relations } => {
                for relation in relations {
                    self.tables.note_truncate(relation, &mut self.pages);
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

    /// Runs the catalog poll, the schema events and the snapshot steps that are due, and sends the
    /// collected events to the relay. Call it after applying the frames that have arrived.
    pub(crate) async fn catch_up(&mut self) -> Result<()> {
        if Instant::now() >= self.poll_at {
            self.poll_catalog(false).await?;
        }
        if !self.log.is_in_transaction() {
            if self.schema_events.is_due(self.log.received_lsn()) {
                Box::pin(self.send_schema_events()).await?;
            }
            self.advance_snapshots().await?;
            Box::pin(self.release()).await?;
        }
        // `release` may have opened a transaction.
        if !self.log.is_in_transaction() {
            self.log.advance_idle_position(&mut self.pages);
        }
        self.log.update_ack_limit(&self.shared).await?;
        self.pages.flush().await
    }

    /// Stores a table's state with the next checkpoint.
    fn save(&mut self, id: u32) {
        self.pages.save_table(id, self.tables.states.get(&id));
    }
}
