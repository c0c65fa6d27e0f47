//! A consumer's reader. It reads from the stream, or from the table if the slot lacks events.
//!
//! What lives here: the choice between the two, and the batches. What does not: either source.
//! Invariant: a reader is in the stream only from a position that the slot has not passed; each
//! event is recorded in the consumer's tracker before it is handed out.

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
use crate::delivery::Baseline;
use crate::hub::{JoinOutcome, ReaderHandle, SessionInfo};
use crate::shared::{SharedTracker, Wal};
use crate::slot::allow_retry;
use crate::start::StartPosition;

/// How often a long catch-up logs how far it is.
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// How far a catch-up is, for the log.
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
                %sink,
                events = self.events,
                ?elapsed,
                "catching up from the table"
            );
        }
    }
}

enum ReadMode {
    /// Which one, is to be seen.
    Deciding,
    CatchUp {
        rows: CatchUp,
        page: VecDeque<PositionedEntry>,
        /// Where the stream goes on, once it has begun.
        end: Option<WalPosition>,
    },
    Stream {
        /// With the number of its events that were handed out.
        chunk: Option<(Arc<Chunk>, usize)>,
    },
}

pub(crate) struct WalReader {
    wal: Arc<Wal>,
    consumer: ConsumerName,
    handle: ReaderHandle,
    tracker: Arc<SharedTracker>,
    /// Up to where all was handed out.
    position: WalPosition,
    /// The publication under which all before that was read.
    publication: Option<String>,
    mode: ReadMode,
    /// Where it begins is not handed out yet.
    checkpoints_first: bool,
    /// As [`StartPosition::needs_slot`].
    needs_slot: bool,
    /// Whether the consumer was there before.
    is_known: bool,
    /// Where it begins, if it is new there: with what is committed from then on.
    from_now: bool,
    /// Number of the last base candidate.
    candidate: u64,
    /// The last position that was handed out.
    handed: Option<WalPosition>,
    /// Whether everything below the place was handed out: not so within a catch-up.
    whole: bool,
    /// Of the latest catch-up.
    tally: CatchUpProgress,
}

impl WalReader {
    pub(crate) fn new(
        wal: Arc<Wal>,
        consumer: ConsumerName,
        tracker: Arc<SharedTracker>,
        at: StartPosition,
    ) -> Self {
        let StartPosition {
            position,
            publication,
            is_known,
            checkpoints_first,
            needs_slot,
            stored_lsn,
        } = at;
        let handle = wal.hub.register(&consumer, stored_lsn);
        let whole = tracker.lock().delivered().partial_catch_ups.is_empty();
        Self {
            wal,
            consumer,
            handle,
            tracker,
            position,
            mode: ReadMode::Deciding,
            from_now: checkpoints_first && !is_known && publication.is_some(),
            checkpoints_first,
            needs_slot,
            publication,
            is_known,
            candidate: 0,
            handed: None,
            whole,
            tally: CatchUpProgress::start(),
        }
    }

    /// Returns the reason if the stream does not have the reader's next events.
    fn find_gap(&self, session: &SessionInfo) -> Option<String> {
        let based =
            self.tracker.lock().delivered().baseline.as_ref().map(|baseline| baseline.system);
        let elsewhere = based.is_some_and(|system| system != session.server.system);
        if self.position.system != session.server.system || self.handed.is_none() && elsewhere {
            return Some(
                "the database was restored from a dump, or is in another cluster".to_owned(),
            );
        }
        match &self.publication {
            None => return Some("the sink starts at the oldest event".to_owned()),
            Some(own) if *own != session.publication => {
                return Some("the publication was changed".to_owned());
            }
            Some(_) => {}
        }
        if !self.whole {
            return Some("an earlier catch-up did not finish".to_owned());
        }
        (self.position.lsn < session.confirmed_flush_lsn).then(|| {
            format!(
                "the slot begins at {}, the checkpoint is at {}",
                session.confirmed_flush_lsn, self.position.lsn
            )
        })
    }

    /// Returns whether the reader may be sent to the table just so that others need not wait.
    fn can_leave_stream(&self, session: &SessionInfo) -> bool {
        let options = &self.wal.options;
        options.messages.is_none()
            && session.table.allows_exact_catch_up
            && options.recover == Recover::Auto
    }

    /// Returns which rows a catch-up has to read.
    fn catch_up_scope(&self, session: &SessionInfo) -> CatchUpScope {
        if self.wal.options.messages.is_some() {
            return CatchUpScope::Nothing;
        }
        match (session.table.has_xids, self.is_known, self.from_now) {
            (true, ..) => CatchUpScope::Missing,
            // Nothing was promised yet, and it is unknown which rows existed before.
            (false, false, true) => CatchUpScope::Nothing,
            (false, ..) => CatchUpScope::Everything,
        }
    }

    async fn choose_mode(&mut self) -> Result<()> {
        // A catch-up that has begun was allowed then, so a restart may finish it.
        let may_recover =
            !self.is_known || !self.whole || self.wal.options.recover == Recover::Auto;
        let session = tokio::select! {
            biased;
            session = self.wal.hub.wait_for_session(&mut self.handle) => session?,
            // A new slot begins beyond every checkpoint, so a catch-up is due anyway.
            server = self.wal.hub.wait_until_creating(), if may_recover => {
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
            None => {
                match self.wal.hub.join_stream(
                    &self.handle,
                    &self.position,
                    self.can_leave_stream(&session),
                ) {
                    JoinOutcome::Joined => {
                        // From here on it has something to lose.
                        self.is_known = true;
                        // What is below a promotion is the same on both sides of it.
                        self.position.timeline = session.server.timeline;
                        self.mode = ReadMode::Stream { chunk: None };
                        return Ok(());
                    }
                    JoinOutcome::Restarting => {
                        return self
                            .wal
                            .hub
                            .wait_for_next_session(&mut self.handle, &session)
                            .await;
                    }
                    JoinOutcome::Behind => "the sink fell behind the other sinks".to_owned(),
                }
            }
        };
        if self.is_known && self.wal.options.messages.is_some() {
            return Err(Error::corrupt(format!(
                "messages for {0} after {1} were lost ({gap}); to accept the loss, run `postrider \
                 consumers remove {0}` and start with from = \"now\"",
                self.consumer, self.position.lsn
            )));
        }
        if !may_recover {
            return Err(Error::unsupported(format!(
                "reading has halted for {} (recover = \"halt\"): {gap}. The events are still in \
                 the outbox; to deliver them, set recover = \"auto\" in [source] and restart",
                self.consumer
            )));
        }
        let scope = self.catch_up_scope(&session);
        let reads_early = scope == CatchUpScope::Missing && session.table.allows_exact_catch_up;
        // Messages since a catch-up that was interrupted are only in the slot.
        let needs_log = !session.table.allows_exact_catch_up
            || !self.whole && self.wal.options.messages.is_some();
        let min_resume_lsn = needs_log.then_some(session.confirmed_flush_lsn);
        let plan =
            CatchUpPlan { system: session.server.system, scope, reads_early, min_resume_lsn };
        self.begin_catch_up(&gap, plan).await;
        Ok(())
    }

    async fn begin_catch_up(&mut self, gap: &str, plan: CatchUpPlan) {
        if self.is_known {
            let what = match plan.scope {
                CatchUpScope::Missing | CatchUpScope::Nothing => {
                    "the events that the slot does \
                     not have"
                }
                CatchUpScope::Everything => "all rows, because the table stores no transaction ids",
            };
            tracing::warn!(
                event = "wal_catch_up_started",
                sink = %self.consumer, position = %self.position.lsn, gap,
                "reading from the table: {what}"
            );
        }
        // What is under way would be read again otherwise.
        if let Some(position) = self.handed {
            self.tracker.wait_for_checkpoint(position).await;
        }
        let rows = CatchUp::begin(Arc::clone(&self.wal), Arc::clone(&self.tracker), plan);
        self.tally = CatchUpProgress::start();
        self.mode = ReadMode::CatchUp { rows, page: VecDeque::new(), end: None };
    }

    /// Builds a batch of the events, and records them in the consumer's tracker.
    fn build_batch(
        &mut self,
        events: Vec<(WalPosition, Option<u64>, i64, Entry)>,
    ) -> Result<ReadOutcome> {
        let mut entries = Vec::with_capacity(events.len());
        {
            let mut delivery = self.tracker.lock();
            for (position, xid, seq, entry) in events {
                delivery.record_pending(position, xid, seq);
                entries.push(entry);
                self.position = position;
            }
        }
        Ok(ReadOutcome::Batch(Batch { entries, position: self.position.encode()? }))
    }

    /// Returns the catch-up's next batch, or `None` when it is over.
    async fn read_catch_up(&mut self, limit: BatchLimit) -> Result<Option<ReadOutcome>> {
        let ReadMode::CatchUp { rows, page, end } = &mut self.mode else { return Ok(None) };
        if page.is_empty() {
            match rows.next().await {
                Err(error) => {
                    self.mode = ReadMode::Deciding;
                    return Err(error);
                }
                Ok(CatchUpItem::Waiting(notice)) => return Err(notice),
                Ok(CatchUpItem::Start(baseline, position)) => {
                    let Baseline { system, timeline, lsn, .. } = baseline;
                    *end = Some(WalPosition { system, timeline, lsn, ordinal: 0 });
                    self.position = position;
                    self.publication = Some(baseline.publication.clone());
                    self.whole = false;
                    self.tracker.lock().begin_catch_up(baseline);
                    // Its beginning becomes durable before anything else, and only then may the
                    // slot move to where the stream goes on.
                    return self.build_batch(Vec::new()).map(Some);
                }
                Ok(CatchUpItem::Rows(more)) => *page = more.into(),
                Ok(CatchUpItem::End) => {
                    let end = *end;
                    return self.finish_catch_up(end).map(Some);
                }
            }
        }
        let mut taken = BatchBuilder::new(limit);
        while let Some(row) = page.pop_front_if(|row| taken.try_reserve(&row.entry)) {
            taken.events.push((row.position, row.xid, row.seq, row.entry));
        }
        self.tally.add(taken.events.len(), &self.consumer);
        self.build_batch(taken.events).map(Some)
    }

    /// Returns to the stream, after all rows of the snapshot were handed out.
    fn finish_catch_up(&mut self, end: Option<WalPosition>) -> Result<ReadOutcome> {
        self.mode = ReadMode::Deciding;
        let end =
            end.ok_or_else(|| Error::corrupt("internal error: a catch-up ended before it began"))?;
        self.position = end;
        self.whole = true;
        self.is_known = true;
        tracing::info!(
            event = "wal_catch_up_finished",
            sink = %self.consumer, position = %end.lsn, events = self.tally.events,
            took = ?self.tally.began.elapsed(), "caught up; reading from the log again"
        );
        Ok(ReadOutcome::Batch(Batch { entries: Vec::new(), position: end.encode()? }))
    }

    /// Returns the stream's next batch, or `None` if a chunk had nothing for this reader.
    async fn read_stream(&mut self, limit: BatchLimit) -> Result<Option<ReadOutcome>> {
        let ReadMode::Stream { chunk } = &mut self.mode else { return Ok(None) };
        let (chunk, from) = match chunk {
            Some((chunk, from)) => (Arc::clone(chunk), *from),
            None => {
                let Some(next) = self.wal.hub.next_chunk(&mut self.handle).await? else {
                    self.mode = ReadMode::Deciding;
                    return Ok(None);
                };
                self.offer_baseline();
                let own = self.position.key();
                let from = next.events.partition_point(|event| (event.lsn, event.ordinal) <= own);
                self.mode = ReadMode::Stream { chunk: Some((Arc::clone(&next), from)) };
                (next, from)
            }
        };
        let mut taken = BatchBuilder::new(limit);
        let WalPosition { system, timeline, .. } = self.position;
        for event in &chunk.events[from..] {
            if !taken.try_reserve(&event.entry) {
                break;
            }
            let position = WalPosition { system, timeline, lsn: event.lsn, ordinal: event.ordinal };
            taken.events.push((position, event.xid, event.seq, event.entry.clone()));
        }
        let next = from + taken.events.len();
        let before = self.position;
        let mut outcome = self.build_batch(taken.events)?;
        if next < chunk.events.len() {
            self.mode = ReadMode::Stream { chunk: Some((chunk, next)) };
            return Ok(Some(outcome));
        }
        self.mode = ReadMode::Stream { chunk: None };
        self.wal.hub.finish_chunk(&self.handle);
        if chunk.end > self.position.key() {
            self.position.lsn = chunk.end.0;
            self.position.ordinal = chunk.end.1;
            if let ReadOutcome::Batch(batch) = &mut outcome {
                batch.position = self.position.encode()?;
            }
        }
        Ok((self.position != before).then_some(outcome))
    }

    fn offer_baseline(&mut self) {
        if let Some((number, baseline)) = self.wal.hub.candidate_after(self.candidate) {
            self.candidate = number;
            self.tracker.lock().offer_baseline(Arc::unwrap_or_clone(baseline));
        }
    }
}

/// Collects events up to a limit; the first one always fits.
struct BatchBuilder {
    events: Vec<(WalPosition, Option<u64>, i64, Entry)>,
    bytes: usize,
    limit: BatchLimit,
}

impl BatchBuilder {
    fn new(limit: BatchLimit) -> Self {
        Self { events: Vec::new(), bytes: 0, limit }
    }

    fn try_reserve(&mut self, entry: &Entry) -> bool {
        let cost = entry.cost_bytes();
        let full = self.events.len() >= self.limit.records.max(1)
            || self.bytes.saturating_add(cost) > self.limit.bytes;
        if full && !self.events.is_empty() {
            return false;
        }
        self.bytes = self.bytes.saturating_add(cost);
        true
    }
}

#[async_trait]
impl Reader for WalReader {
    async fn next(&mut self, limit: BatchLimit) -> Result<ReadOutcome> {
        // A checkpoint promises every later commit, so the table or a slot must keep them.
        if self.checkpoints_first && self.needs_slot {
            let waited = self.wal.hub.wait_for_session(&mut self.handle).await;
            let session = waited.map_err(allow_retry)?;
            if self.position.system == session.server.system
                && self.position.lsn < session.confirmed_flush_lsn
            {
                // The first checkpoint is the catch-up's, from which a restart meets the stream.
                self.tracker.lock().assume_first_baseline();
                self.checkpoints_first = false;
            }
        }
        if self.checkpoints_first {
            self.checkpoints_first = false;
            self.handed = Some(self.position);
            let position = self.position.encode()?;
            return Ok(ReadOutcome::Batch(Batch { entries: Vec::new(), position }));
        }
        loop {
            let found = match &self.mode {
                ReadMode::Deciding => self.choose_mode().await.map(|()| None),
                ReadMode::CatchUp { .. } => self.read_catch_up(limit).await,
                ReadMode::Stream { .. } => self.read_stream(limit).await,
            };
            if let Some(outcome) = found.map_err(allow_retry)? {
                self.handed = Some(self.position);
                return Ok(outcome);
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
