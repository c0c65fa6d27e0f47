//! One stream for all consumers of a process: who reads, how far each has come, and the part of the
//! stream that is kept for them.
//!
//! What lives here: the state that readers and the session share, and what a reader asks of it.
//! What does not: the connection that fills it (`session.rs`), and a consumer's delivery state
//! (`delivery.rs`).
//! Invariant: the slot is acknowledged up to the lowest durable place of all consumers, and never
//! beyond what the present server has sent; the buffer is bounded, whoever reads slowly.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use postrider_core::{ConsumerName, Error, ErrorKind, Notice, Result};
use postrider_postgres_replication::{Lsn, SlotSnapshot, System};
use postrider_postgres_session::log::WalPosition;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::adopted::AdoptedTable;
use crate::chunk_builder::Chunk;
use crate::delivery::Baseline;

/// Bytes of events kept for readers; the server is not read from while there are more.
const BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// The same for a single consumer, which needs no room to run ahead of another.
const LONE_BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// A reader that has nothing to read, because another one holds the buffer, waits this long before
/// that one is left behind: it reads again what it missed.
const STARVED_AFTER: Duration = Duration::from_millis(500);
/// The slot is held this long for a consumer that went away, so that it need not catch up from the
/// table when it comes back.
pub(crate) const HELD_FOR: Duration = Duration::from_secs(300);
/// A reader that was left behind by more log than this reads the table instead of making the others
/// wait while the server sends it again. In bytes.
const REWIND_BYTES: u64 = 64 * 1024 * 1024;

/// What readers need to know about the current replication session.
#[derive(Debug, Clone)]
pub(crate) struct SessionInfo {
    pub(crate) number: u64,
    pub(crate) server: System,
    /// All from here on comes in this session.
    pub(crate) confirmed_flush_lsn: Lsn,
    /// Under which the stream was begun.
    pub(crate) publication: String,
    pub(crate) table: TableCapabilities,
}

/// Whether the table can replace the stream in a catch-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableCapabilities {
    /// It tells which of its rows a consumer has had.
    pub(crate) has_xids: bool,
    /// A row stays until every consumer has had it, so that a consumer may be left behind by the
    /// stream on purpose, and go on from the table.
    pub(crate) allows_exact_catch_up: bool,
}

impl TableCapabilities {
    /// An outbox of Postrider's own.
    pub(crate) const OWN: Self = Self { has_xids: true, allows_exact_catch_up: true };

    pub(crate) fn from_adopted(adopted: Option<&AdoptedTable>) -> Self {
        adopted.map_or(Self::OWN, |adopted| Self {
            has_xids: adopted.columns,
            allows_exact_catch_up: adopted.columns && adopted.keeps_rows(),
        })
    }
}

/// A snapshot that may be imported, for as long as this is held.
pub(crate) struct BorrowedSnapshot<'a> {
    hub: &'a Hub,
    session: u64,
    pub(crate) exported: SlotSnapshot,
}

impl BorrowedSnapshot<'_> {
    /// Stops lending this snapshot, because the connection that exported it has ended.
    pub(crate) fn discard(&self) {
        let mut state = self.hub.state();
        if let Some(session) = state.session.as_mut().filter(|s| s.info.number == self.session) {
            session.exported = None;
        }
    }
}

impl Drop for BorrowedSnapshot<'_> {
    fn drop(&mut self) {
        let mut state = self.hub.state();
        if let Some(session) = state.session.as_mut().filter(|s| s.info.number == self.session) {
            session.importers -= 1;
        }
        drop(state);
        self.hub.wake_session.notify_one();
    }
}

/// How a reader continues after it asks to enter the stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JoinOutcome {
    /// In the stream.
    Joined,
    /// The stream begins again where this reader needs it: ask again.
    Restarting,
    /// The stream has passed it, or would cost the others too much.
    Behind,
}

struct Session {
    info: SessionInfo,
    /// Of a slot just made; gone once the stream begins.
    exported: Option<SlotSnapshot>,
    importers: usize,
    is_streaming: bool,
    chunks: VecDeque<Arc<Chunk>>,
    /// Number of the front chunk, and how far the one before it went.
    first_index: u64,
    buffer_start: (Lsn, u32),
    bytes: usize,
    /// How far the last chunk goes.
    buffer_end: (Lsn, u32),
    /// The highest LSN that the server has reported.
    received: Lsn,
    must_restart: bool,
}

impl Session {
    /// Returns the index of the reader's next chunk: the first one, if it is about to enter.
    fn next_chunk_index(&self, reader: &ReaderState) -> Option<u64> {
        match reader.cursor {
            Some((session, index)) if session == self.info.number => Some(index),
            _ => reader.is_asking_for_stream().then_some(self.first_index),
        }
    }

    /// Returns whether the reader is in the stream and has read all of it.
    fn has_nothing_for(&self, reader: &ReaderState) -> bool {
        let end = self.first_index + self.chunks.len() as u64;
        reader.cursor.is_some_and(|(session, index)| session == self.info.number && index >= end)
    }
}

#[derive(Default)]
struct ReaderState {
    /// Of the reader that sits there.
    id: u64,
    checkpoint_lsn: Lsn,
    /// Where the checkpoint stood when that was last heard of.
    checkpoint: Option<WalPosition>,
    /// The session and the chunk that it reads next; none outside the stream.
    cursor: Option<(u64, u64)>,
    /// It wants to be in the stream.
    wants_stream: bool,
    /// Since when it waits for a chunk.
    waiting_since: Option<Instant>,
    /// Since when nobody sits there.
    absent_since: Option<Instant>,
}

impl ReaderState {
    fn is_asking_for_stream(&self) -> bool {
        self.wants_stream && self.absent_since.is_none()
    }
}

#[derive(Default)]
struct HubState {
    readers: HashMap<ConsumerName, ReaderState>,
    session: Option<Session>,
    /// The server, while its slot is being made and consumers may read the table meanwhile.
    creating_slot: Option<System>,
    /// What keeps the stream from flowing, and its number.
    problem: Option<(u64, ErrorKind, Notice)>,
    /// Grows when another copy of the database answers.
    copy_number: u64,
    /// The copy of the database that answered last, with the highest LSN that it reported.
    last_server: Option<System>,
    candidate: Option<(u64, Arc<Baseline>)>,
    /// The last number given to a reader, a session, a problem or a candidate.
    last_number: u64,
}

/// Shares one replication stream between all consumers of an outbox.
#[derive(Default)]
pub(crate) struct Hub {
    state: Mutex<HubState>,
    held_for: Option<Duration>,
    /// Wakes readers.
    wake_readers: Notify,
    /// Wakes the session.
    pub(crate) wake_session: Notify,
}

impl Hub {
    /// Creates a hub. The slot keeps a departed consumer's log for `held_for`, or forever if that
    /// is `None`.
    pub(crate) fn new(held_for: Option<Duration>) -> Self {
        Self { held_for, ..Self::default() }
    }

    fn state(&self) -> MutexGuard<'_, HubState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `look` finds what it wants.
    async fn wait_until<T>(&self, mut find: impl FnMut(&mut HubState) -> Option<T>) -> T {
        loop {
            let changed = self.wake_readers.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(found) = find(&mut self.state()) {
                return found;
            }
            changed.await;
        }
    }

    /// Like `wait_until`, but fails as soon as there is an error for the reader.
    async fn wait_as<T>(
        &self,
        reader: &mut ReaderHandle,
        find: impl Fn(&mut HubState, &ReaderHandle) -> Option<T>,
    ) -> Result<T> {
        self.wait_until(|state| state.check(reader).map(|()| find(state, reader)).transpose()).await
    }
}

/// For readers. All waits are cancel-safe.
impl Hub {
    /// Registers a consumer's reader. A later reader of the same consumer replaces it.
    pub(crate) fn register(&self, consumer: &ConsumerName, checkpoint_lsn: Lsn) -> ReaderHandle {
        let mut state = self.state();
        let id = state.next_number();
        let reader = ReaderState { id, checkpoint_lsn, ..ReaderState::default() };
        state.readers.insert(consumer.clone(), reader);

        let copy_number = state.copy_number;
        drop(state);
        self.wake_session.notify_one();
        // The cause of an earlier failure may be gone, so only newer problems reach this reader.
        ReaderHandle { consumer: consumer.clone(), id, copy_number, last_problem: id }
    }

    /// Unregisters a reader. The slot still keeps the consumer's log for a while.
    pub(crate) fn unregister(&self, reader: &ReaderHandle) {
        let mut state = self.state();
        if let Some(reader) = state.reader_mut(reader) {
            reader.cursor = None;
            reader.wants_stream = false;
            reader.absent_since = Some(Instant::now());
        }
        state.trim();
        drop(state);
        self.wake_session.notify_one();
    }

    /// Holds the slot for a consumer that is known and has no reader yet.
    pub(crate) fn expect_consumer(&self, consumer: ConsumerName, checkpoint_lsn: Lsn) {
        let absent_since = Some(Instant::now());
        let reader = ReaderState { checkpoint_lsn, absent_since, ..ReaderState::default() };
        self.state().readers.entry(consumer).or_insert(reader);
    }

    /// Records that the consumer's checkpoint is at `place`.
    pub(crate) fn record_checkpoint(&self, reader: &ReaderHandle, position: WalPosition) {
        let mut state = self.state();
        if let Some(reader) = state.reader_mut(reader) {
            reader.checkpoint_lsn = reader.checkpoint_lsn.max(position.lsn);
            let is_older = |known: WalPosition| known.key() <= position.key();
            if reader.checkpoint.is_none_or(is_older) {
                reader.checkpoint = Some(position);
            }
        }
        drop(state);
        self.wake_session.notify_one();
    }

    /// Waits for a replication session, and returns its description.
    ///
    /// # Errors
    /// Each problem that prevents a session, once; `Fenced` if the database was replaced by another
    /// copy since the reader registered.
    pub(crate) async fn wait_for_session(&self, reader: &mut ReaderHandle) -> Result<SessionInfo> {
        self.wait_as(reader, |state, _| Some(state.session.as_ref()?.info.clone())).await
    }

    /// Waits until the slot is being made and the table may be read meanwhile. Returns the server.
    pub(crate) async fn wait_until_creating(&self) -> System {
        self.wait_until(|state| state.creating_slot).await
    }

    /// Waits until the slot is no longer being made.
    pub(crate) async fn wait_until_created(&self) {
        self.wait_until(|state| state.creating_slot.is_none().then_some(())).await;
    }

    /// Waits for the session after `known`, which begins again for this reader.
    ///
    /// # Errors
    /// As [`Self::wait_for_session`].
    pub(crate) async fn wait_for_next_session(
        &self,
        reader: &mut ReaderHandle,
        known: &SessionInfo,
    ) -> Result<()> {
        self.wait_as(reader, |state, _| {
            let session = state.session.as_ref()?;
            (session.info.number != known.number).then_some(())
        })
        .await
    }

    /// Asks to read the stream from `place` on.
    pub(crate) fn join_stream(
        &self,
        reader: &ReaderHandle,
        position: &WalPosition,
        may_leave: bool,
    ) -> JoinOutcome {
        let mut state = self.state();
        let mut others = state.readers.iter().filter(|(name, _)| **name != reader.consumer);
        let alone = others.all(|(_, other)| other.cursor.is_none());
        let Some(session) = state.session.as_mut() else { return JoinOutcome::Restarting };
        if position.lsn < session.info.confirmed_flush_lsn {
            return JoinOutcome::Behind;
        }
        let outcome = if position.key() >= session.buffer_start || !session.is_streaming {
            JoinOutcome::Joined
        } else if alone || !may_leave || session.buffer_end.0.0 - position.lsn.0 < REWIND_BYTES {
            session.must_restart = true;
            JoinOutcome::Restarting
        } else {
            JoinOutcome::Behind
        };
        let cursor = (session.info.number, session.first_index);
        if let Some(reader) = state.reader_mut(reader) {
            reader.wants_stream = outcome != JoinOutcome::Behind;
            reader.cursor = (outcome == JoinOutcome::Joined).then_some(cursor);
        }
        drop(state);
        self.wake_session.notify_one();
        outcome
    }

    /// Borrows the snapshot of a new slot, if it can still be imported.
    pub(crate) fn borrow_snapshot(&self) -> Option<BorrowedSnapshot<'_>> {
        let mut state = self.state();
        let session = state.session.as_mut()?;
        let exported = session.exported.clone()?;
        session.importers += 1;
        Some(BorrowedSnapshot { hub: self, session: session.info.number, exported })
    }

    /// Returns the reader's next chunk, or `None` if it has to enter the stream again.
    ///
    /// # Errors
    /// As [`Self::wait_for_session`].
    pub(crate) async fn next_chunk(&self, reader: &mut ReaderHandle) -> Result<Option<Arc<Chunk>>> {
        self.wait_as(reader, |state, reader| {
            let session = state.session.as_ref();
            let own = state.readers.get_mut(&reader.consumer).filter(|own| own.id == reader.id)?;
            let (Some((number, index)), Some(session)) = (own.cursor, session) else {
                return Some(None);
            };
            if number != session.info.number || index < session.first_index {
                own.cursor = None;
                return Some(None);
            }
            let offset = usize::try_from(index - session.first_index).unwrap_or(usize::MAX);
            let chunk = session.chunks.get(offset).map(Arc::clone);
            own.waiting_since = match chunk {
                Some(_) => None,
                None => own.waiting_since.or_else(|| Some(Instant::now())),
            };
            chunk.map(Some)
        })
        .await
    }

    /// Moves the reader past its current chunk.
    pub(crate) fn finish_chunk(&self, reader: &ReaderHandle) {
        let mut state = self.state();
        if let Some((_, index)) = state.reader_mut(reader).and_then(|reader| reader.cursor.as_mut())
        {
            *index += 1;
        }
        let was_full = state.is_full();
        state.trim();
        let woken = was_full && !state.is_full();
        drop(state);
        if woken {
            self.wake_session.notify_one();
        }
    }

    /// Returns the newest base candidate after number `seen`.
    pub(crate) fn candidate_after(&self, seen: u64) -> Option<(u64, Arc<Baseline>)> {
        let state = self.state();
        state.candidate.as_ref().filter(|(number, _)| *number > seen).cloned()
    }
}

/// A reader's handle to its state in the hub.
pub(crate) struct ReaderHandle {
    consumer: ConsumerName,
    id: u64,
    copy_number: u64,
    /// The number of the last problem reported to this reader.
    last_problem: u64,
}

impl HubState {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn reader_mut(&mut self, handle: &ReaderHandle) -> Option<&mut ReaderState> {
        self.readers.get_mut(&handle.consumer).filter(|reader| reader.id == handle.id)
    }

    fn check(&self, reader: &mut ReaderHandle) -> Result<()> {
        if reader.copy_number < self.copy_number {
            return Err(Error::fenced(
                "the database was replaced by another copy; reading again from its checkpoint",
            ));
        }
        if self.readers.get(&reader.consumer).is_some_and(|own| own.id > reader.id) {
            return Err(Error::fenced("a newer reader of this consumer has replaced this one"));
        }
        match &self.problem {
            Some((number, kind, notice)) if *number > reader.last_problem => {
                reader.last_problem = *number;
                Err(Error::new(*kind, notice.text.clone()).with_code(notice.code))
            }
            _ => Ok(()),
        }
    }

    /// Drops the chunks that every reader in the stream has.
    fn trim(&mut self) {
        let Some(session) = &mut self.session else { return };
        let cursor = |reader: &ReaderState| session.next_chunk_index(reader);
        let lowest = self.readers.values().filter_map(cursor).min().unwrap_or(u64::MAX);
        while session.first_index < lowest {
            let Some(chunk) = session.chunks.pop_front() else { break };
            session.first_index += 1;
            session.bytes -= chunk.bytes;
            session.buffer_start = chunk.end;
        }
    }

    fn is_full(&self) -> bool {
        let limit = if self.readers.len() > 1 { BUFFER_BYTES } else { LONE_BUFFER_BYTES };
        self.session.as_ref().is_some_and(|session| session.bytes >= limit)
    }
}

mod serving;
#[cfg(test)]
mod tests;
