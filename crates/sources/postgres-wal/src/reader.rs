//! A consumer's reader: it streams from the slot, and catches up from the table across a gap.
//!
//! `delivery.rs` shows the reader's states, and explains why no event is lost between them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use postrider_core::{
    Batch, BatchLimit, ConsumerName, Entry, Error, Position, ReadOutcome, Reader, Result,
};
use postrider_postgres_session::log::WalPosition;

use crate::Recover;
use crate::catch_up::{CatchUp, CatchUpItem, CatchUpPlan, CatchUpScope, PositionedEntry};
use crate::chunk_builder::Chunk;
use crate::hub::{JoinOutcome, ReaderHandle, SessionInfo};
use crate::shared::{SharedTracker, Wal};
use crate::slot::allow_retry;
use crate::start::{FirstCheckpoint, StartPosition, format_removal};

/// How often a long catch-up logs its progress.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// The progress of a catch-up, for log lines.
struct CatchUpProgress {
    began: Instant,
    reported: Instant,
    events: usize,
}

impl CatchUpProgress {
    fn start() -> Self {
        Self { began: Instant::now(), reported: Instant::now(), events: 0 }
    }

    fn add(&mut self, events: usize, sink: &ConsumerName) {
        self.events += events;
        if self.reported.elapsed() >= REPORT_EVERY {
            self.reported = Instant::now();
            let elapsed = self.began.elapsed();
            tracing::info!(
                event = "wal_catch_up_progress",
                %sink, events = self.events, ?elapsed,
                "catching up from the table"
            );
        }
    }
}

enum State {
    /// The reader has not returned its first batch.
    Starting(FirstCheckpoint),
    /// The reader must find out whether the slot has its next events.
    Choosing,
    CatchingUp {
        catch_up: CatchUp,
        /// The rows that the catch-up has read, and that no batch has taken yet.
        page: VecDeque<PositionedEntry>,
        /// The position of the snapshot's consistent point, once there is a snapshot.
        end: Option<WalPosition>,
    },
    Streaming {
        /// A piece of the stream that is partly returned, and the index of its next event.
        chunk: Option<(Arc<Chunk>, usize)>,
    },
}

/// The entries of the next batch, which ends at the reader's position. `None` means that there is
/// no batch yet, and the reader takes another step in its current state.
type Step = Option<Vec<Entry>>;

pub(crate) struct WalReader {
    wal: Arc<Wal>,
    consumer: ConsumerName,
    handle: ReaderHandle,
    tracker: Arc<SharedTracker>,
    state: State,
    /// The reader continues after this position.
    position: WalPosition,
    /// The position of the last batch, or `None` before the first batch.
    last_batch: Option<WalPosition>,
    /// The fingerprint of the publication under which the events up to `position` were read. It
    /// changes whenever the publication is altered. `None` if the consumer has no baseline, and so
    /// needs every row of the table.
    publication: Option<String>,
    /// Whether `position` lies inside a catch-up whose rows were not all returned.
    has_unfinished_catch_up: bool,
    /// Whether the consumer has read before, so that a gap means that it has missed events.
    is_known: bool,
    /// Whether the consumer was new when the reader was opened, and has `from = "now"`.
    starts_from_now: bool,
    /// The serial number of the last database snapshot that this reader has offered to its
    /// `tracker` as the next baseline.
    last_candidate: u64,
    progress: CatchUpProgress,
}

impl WalReader {
    pub(crate) fn new(
        wal: Arc<Wal>,
        consumer: ConsumerName,
        tracker: Arc<SharedTracker>,
        start: StartPosition,
    ) -> Self {
        let StartPosition { position, publication, is_known, first_checkpoint, stored_lsn } = start;
        let handle = wal.hub.register(&consumer, stored_lsn);
        let has_unfinished_catch_up = tracker.lock().delivered().is_catching_up();
        let is_new = !is_known && first_checkpoint != FirstCheckpoint::Skip;
        Self {
            wal,
            consumer,
            handle,
            tracker,
            state: State::Starting(first_checkpoint),
            position,
            last_batch: None,
            starts_from_now: is_new && publication.is_some(),
            publication,
            has_unfinished_catch_up,
            is_known,
            last_candidate: 0,
            progress: CatchUpProgress::start(),
        }
    }

    /// Returns an empty batch if the start position is to become the consumer's first checkpoint.
    async fn start(&mut self, first_checkpoint: FirstCheckpoint) -> Result<Step> {
        let mut returns_batch = first_checkpoint != FirstCheckpoint::Skip;
        if first_checkpoint == FirstCheckpoint::AfterSlot {
            let session = self.wal.hub.wait_for_session(&mut self.handle).await?;
            let WalPosition { system, lsn, .. } = self.position;
            if system == session.server.system && lsn < session.confirmed_flush_lsn {
                // The slot begins after the start position. After a restart, a checkpoint there
                // would look like a lost slot, so the catch-up gives the first checkpoint instead.
                self.tracker.lock().assume_first_baseline();
                returns_batch = false;
            }
        }
        self.state = State::Choosing;
        Ok(returns_batch.then(Vec::new))
    }

    /// Joins the stream if it has every event after the reader's position. Otherwise begins a
    /// catch-up, or fails if none is allowed.
    async fn choose_source(&mut self) -> Result<()> {
        let hub = &self.wal.hub;
        let may_catch_up = self.may_catch_up();
        let session = tokio::select! {
            biased;
            session = hub.wait_for_session(&mut self.handle) => session?,
            // A new slot begins beyond every checkpoint, so a catch-up is due anyway.
            server = hub.wait_until_creating(), if may_catch_up => {
                let plan = CatchUpPlan {
                    system: server.system,
                    scope: CatchUpScope::Missing,
                    reads_early: true,
                    min_resume_lsn: None,
                };
                self.begin_catch_up("the slot is being created", plan).await;
                return Ok(());
            }
        };
        let gap = match self.find_gap(&session) {
            Some(gap) => gap,
            None => match hub.join_stream(&self.handle, &self.position, self.may_leave(&session)) {
                JoinOutcome::Joined => {
                    self.is_known = true;
                    // After a promotion, the old and the new timeline share the log up to here.
                    self.position.timeline = session.server.timeline;
                    self.state = State::Streaming { chunk: None };
                    return Ok(());
                }
                JoinOutcome::Restarting => {
                    return hub.wait_for_next_session(&mut self.handle, &session).await;
                }
                JoinOutcome::Behind => "the sink fell behind the other sinks".to_owned(),
            },
        };
        let plan = self.plan_catch_up(&session, &gap)?;
        self.begin_catch_up(&gap, plan).await;
        Ok(())
    }

    /// Returns the reason if the stream may lack events that the consumer has not received.
    fn find_gap(&self, session: &SessionInfo) -> Option<String> {
        let SessionInfo { server, confirmed_flush_lsn, .. } = *session;
        let WalPosition { system, lsn, .. } = self.position;
        let baseline_system = self.tracker.lock().delivered().baseline.as_ref().map(|it| it.system);
        // Only a reader that has just started goes by the stored baseline. After a catch-up, that
        // baseline stays the other cluster's until the next checkpoint is stored.
        let has_foreign_baseline =
            self.last_batch.is_none() && baseline_system.is_some_and(|it| it != server.system);
        let reason = if system != server.system || has_foreign_baseline {
            "the database was restored from a dump, or is in another cluster"
        } else if self.publication.is_none() {
            "the sink starts at the oldest event"
        } else if self.publication.as_ref() != Some(&session.publication) {
            "the publication was changed"
        } else if self.has_unfinished_catch_up {
            "an earlier catch-up did not finish"
        } else if lsn < confirmed_flush_lsn {
            &format!("the slot begins at {confirmed_flush_lsn}, the checkpoint is at {lsn}")
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Returns whether the setting `recover` permits a catch-up. Even with `halt`, a new consumer
    /// may catch up, and a catch-up that has begun may be finished.
    fn may_catch_up(&self) -> bool {
        !self.is_known || self.has_unfinished_catch_up || self.wal.options.recover == Recover::Auto
    }

    /// Returns whether this reader may be made to catch up from the table when it is far behind, so
    /// that the other readers need not wait for the stream to restart.
    fn may_leave(&self, session: &SessionInfo) -> bool {
        let options = &self.wal.options;
        options.messages.is_none()
            && session.table.allows_exact_catch_up
            && options.recover == Recover::Auto
    }

    /// Decides how a catch-up closes the gap. Fails if the table can't or may not be read for that.
    fn plan_catch_up(&self, session: &SessionInfo, gap: &str) -> Result<CatchUpPlan> {
        let reads_messages = self.wal.options.messages.is_some();
        if self.is_known && reads_messages {
            return Err(Error::corrupt(format!(
                "messages for {} after {} were lost ({gap})",
                self.consumer, self.position.lsn
            ))
            .with_remedy(format!(
                "to accept the loss, run {} and start with from = \"now\"",
                format_removal(&self.consumer, &self.wal.selection)
            )));
        }
        if !self.may_catch_up() {
            return Err(Error::unsupported(format!(
                "reading has halted for {} (recover = \"halt\"): {gap}. The events are still in \
                 the outbox",
                self.consumer
            ))
            .with_remedy("to deliver them, set recover = \"auto\" in [source] and restart"));
        }
        let table = session.table;
        let scope = if reads_messages {
            CatchUpScope::Nothing
        } else if table.has_xids {
            CatchUpScope::Missing
        } else if self.starts_from_now && !self.is_known {
            // Without transaction ids, the rows from before "now" look the same as later rows. The
            // consumer has no checkpoint yet, so it may begin at the slot's start instead.
            CatchUpScope::Nothing
        } else {
            CatchUpScope::Everything
        };
        // Deleted rows and logical decoding messages are only in the slot. A new snapshot would
        // skip those that were committed since an interrupted catch-up began.
        let prefers_resume =
            !table.allows_exact_catch_up || reads_messages && self.has_unfinished_catch_up;
        Ok(CatchUpPlan {
            system: session.server.system,
            scope,
            reads_early: scope == CatchUpScope::Missing && table.allows_exact_catch_up,
            min_resume_lsn: prefers_resume.then_some(session.confirmed_flush_lsn),
        })
    }

    async fn begin_catch_up(&mut self, gap: &str, plan: CatchUpPlan) {
        if self.is_known {
            let what = if plan.scope == CatchUpScope::Everything {
                "all rows, because the table stores no transaction ids"
            } else {
                "the events that the slot does not have"
            };
            tracing::warn!(
                event = "wal_catch_up_started",
                sink = %self.consumer, position = %self.position.lsn, gap,
                "reading from the table: {what}"
            );
        }
        // Events in flight do not count as delivered yet, so the catch-up would repeat them.
        if let Some(position) = self.last_batch {
            self.tracker.wait_for_checkpoint(position).await;
        }
        let catch_up = CatchUp::begin(Arc::clone(&self.wal), Arc::clone(&self.tracker), plan);
        self.progress = CatchUpProgress::start();
        self.state = State::CatchingUp { catch_up, page: VecDeque::new(), end: None };
    }

    /// Returns the catch-up's next rows. Its start and its end each give an empty batch, so that a
    /// checkpoint is stored there.
    async fn read_catch_up(&mut self, limit: BatchLimit) -> Result<Step> {
        let State::CatchingUp { catch_up, page, end } = &mut self.state else { return Ok(None) };
        if page.is_empty() {
            match catch_up.next().await {
                Ok(CatchUpItem::Waiting(notice)) => return Err(notice),
                Ok(CatchUpItem::Start(baseline, position)) => {
                    *end = Some(baseline.position());
                    self.position = position;
                    self.publication = Some(baseline.publication.clone());
                    self.has_unfinished_catch_up = true;
                    self.tracker.lock().begin_catch_up(baseline);
                    return Ok(Some(Vec::new()));
                }
                Ok(CatchUpItem::Rows(rows)) => *page = rows.into(),
                Ok(CatchUpItem::End) => {
                    let end = *end;
                    return self.finish_catch_up(end).map(|()| Some(Vec::new()));
                }
                Err(error) => {
                    self.state = State::Choosing;
                    return Err(error);
                }
            }
        }
        let mut batch = BatchBuilder::new(limit);
        while let Some(row) = page.pop_front_if(|row| batch.try_reserve(&row.entry)) {
            batch.events.push(row);
        }
        self.progress.add(batch.events.len(), &self.consumer);
        Ok(Some(self.record_pending(batch)))
    }

    /// Moves the reader to the consistent point, after all rows of the snapshot were returned.
    fn finish_catch_up(&mut self, end: Option<WalPosition>) -> Result<()> {
        self.state = State::Choosing;
        self.position =
            end.ok_or_else(|| Error::corrupt("internal error: a catch-up ended before it began"))?;
        self.has_unfinished_catch_up = false;
        self.is_known = true;
        tracing::info!(
            event = "wal_catch_up_finished",
            sink = %self.consumer, position = %self.position.lsn, events = self.progress.events,
            took = ?self.progress.began.elapsed(), "caught up; reading from the log again"
        );
        Ok(())
    }

    /// Returns the stream's next events after the reader's position.
    async fn read_stream(&mut self, limit: BatchLimit) -> Result<Step> {
        let State::Streaming { chunk } = &mut self.state else { return Ok(None) };
        let (chunk, from) = match chunk.take() {
            Some(current) => current,
            None => {
                let Some(chunk) = self.wal.hub.next_chunk(&mut self.handle).await? else {
                    self.state = State::Choosing;
                    return Ok(None);
                };
                self.offer_baseline();
                // The shared stream starts at the slowest consumer, so this reader skips the events
                // up to its own position.
                let own = self.position.key();
                let from = chunk.events.partition_point(|event| (event.lsn, event.ordinal) <= own);
                (chunk, from)
            }
        };
        let before = self.position;
        let mut batch = BatchBuilder::new(limit);
        for event in &chunk.events[from..] {
            if !batch.try_reserve(&event.entry) {
                break;
            }
            let position = WalPosition { lsn: event.lsn, ordinal: event.ordinal, ..before };
            let entry = event.entry.clone();
            batch.events.push(PositionedEntry { position, xid: event.xid, seq: event.seq, entry });
        }
        let entries = self.record_pending(batch);
        let next = from + entries.len();
        if next < chunk.events.len() {
            self.state = State::Streaming { chunk: Some((chunk, next)) };
            return Ok(Some(entries));
        }
        self.wal.hub.finish_chunk(&self.handle);
        // A chunk can end after its last event: after the commit record, or after unrelated log.
        (self.position.lsn, self.position.ordinal) = self.position.key().max(chunk.end);
        Ok((self.position != before).then_some(entries))
    }

    /// Passes the replication session's newest database snapshot to the `DeliveryTracker`, as a
    /// candidate for the next baseline. The tracker ignores it until a catch-up is checkpointed,
    /// and an idle outbox gets no later one, so the candidate waits until then.
    fn offer_baseline(&mut self) {
        if self.tracker.lock().is_catching_up() {
            return;
        }
        if let Some((number, baseline)) = self.wal.hub.candidate_after(self.last_candidate) {
            self.last_candidate = number;
            self.tracker.lock().offer_baseline(Arc::unwrap_or_clone(baseline));
        }
    }

    /// Records the batch's events in the `DeliveryTracker` as awaiting a checkpoint, moves the
    /// reader past them, and returns them.
    fn record_pending(&mut self, batch: BatchBuilder) -> Vec<Entry> {
        let mut entries = Vec::with_capacity(batch.events.len());
        let mut tracker = self.tracker.lock();
        for PositionedEntry { position, xid, seq, entry } in batch.events {
            tracker.record_pending(position, xid, seq);
            entries.push(entry);
            self.position = position;
        }
        entries
    }
}

/// Collects events up to a limit. The first event always fits.
struct BatchBuilder {
    events: Vec<PositionedEntry>,
    bytes: usize,
    limit: BatchLimit,
}

impl BatchBuilder {
    fn new(limit: BatchLimit) -> Self {
        Self { events: Vec::new(), bytes: 0, limit }
    }

    fn try_reserve(&mut self, entry: &Entry) -> bool {
        let bytes = self.bytes.saturating_add(entry.cost_bytes());
        let is_full = self.events.len() >= self.limit.records.max(1) || bytes > self.limit.bytes;
        if is_full && !self.events.is_empty() {
            return false;
        }
        self.bytes = bytes;
        true
    }
}

#[async_trait]
impl Reader for WalReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        loop {
            let step = match self.state {
                State::Starting(first_checkpoint) => self.start(first_checkpoint).await,
                State::Choosing => self.choose_source().await.map(|()| None),
                State::CatchingUp { .. } => self.read_catch_up(limit).await,
                State::Streaming { .. } => self.read_stream(limit).await,
            };
            if let Some(entries) = step.map_err(allow_retry)? {
                let position = self.position.encode()?;
                self.last_batch = Some(self.position);
                return Ok(ReadOutcome::Batch(Batch { entries, position }));
            }
        }
    }

    fn confirmed(&mut self, position: &Position) {
        if let Ok(position) = WalPosition::decode(position) {
            self.wal.hub.record_checkpoint(&self.handle, position);
        }
    }
}

impl Drop for WalReader {
    fn drop(&mut self) {
        self.wal.hub.unregister(&self.handle);
    }
}
