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
use crate::delivery::Base;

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
    pub(crate) session: u64,
    pub(crate) system: System,
    /// All from here on comes in this session.
    pub(crate) start: Lsn,
    /// Under which the stream was begun.
    pub(crate) publication: String,
    pub(crate) table: TableCapabilities,
}

/// Whether the table can replace the stream in a catch-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableCapabilities {
    /// It tells which of its rows a consumer has had.
    pub(crate) exact: bool,
    /// A row stays until every consumer has had it, so that a consumer may be left behind by the
    /// stream on purpose, and go on from the table.
    pub(crate) lasting: bool,
}

impl TableCapabilities {
    /// An outbox of Postrider's own.
    pub(crate) const OWN: Self = Self { exact: true, lasting: true };

    pub(crate) fn from_adopted(adopted: Option<&AdoptedTable>) -> Self {
        adopted.map_or(Self::OWN, |adopted| Self {
            exact: adopted.columns,
            lasting: adopted.columns && adopted.keeps_rows(),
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
        if let Some(session) = state.session.as_mut().filter(|s| s.info.session == self.session) {
            session.exported = None;
        }
    }
}

impl Drop for BorrowedSnapshot<'_> {
    fn drop(&mut self) {
        let mut state = self.hub.state();
        if let Some(session) = state.session.as_mut().filter(|s| s.info.session == self.session) {
            session.importing -= 1;
        }
        drop(state);
        self.hub.task.notify_one();
    }
}

/// How a reader continues after it asks to enter the stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ResumeMode {
    /// In the stream.
    Stream,
    /// The stream begins again where this reader needs it: ask again.
    Again,
    /// The stream has passed it, or would cost the others too much.
    Behind,
}

struct Session {
    info: SessionInfo,
    /// Of a slot just made; gone once the stream begins.
    exported: Option<SlotSnapshot>,
    importing: usize,
    streaming: bool,
    chunks: VecDeque<Arc<Chunk>>,
    /// Number of the front chunk, and how far the one before it went.
    first: u64,
    dropped: (Lsn, u32),
    bytes: usize,
    /// How far the last chunk goes.
    end: (Lsn, u32),
    /// The highest LSN that the server has reported.
    received: Lsn,
    rewind: bool,
}

impl Session {
    /// Returns the index of the reader's next chunk: the first one, if it is about to enter.
    fn next_chunk_index(&self, reader: &ReaderState) -> Option<u64> {
        match reader.at {
            Some((session, index)) if session == self.info.session => Some(index),
            _ => (reader.wants && reader.left.is_none()).then_some(self.first),
        }
    }

    /// Returns whether the reader is in the stream and has read all of it.
    fn has_nothing_for(&self, reader: &ReaderState) -> bool {
        let end = self.first + self.chunks.len() as u64;
        reader.at.is_some_and(|(session, index)| session == self.info.session && index >= end)
    }
}

#[derive(Default)]
struct ReaderState {
    /// Of the reader that sits there.
    id: u64,
    acked: Lsn,
    /// Where the checkpoint stood when that was last heard of.
    durable: Option<WalPosition>,
    /// The session and the chunk that it reads next; none outside the stream.
    at: Option<(u64, u64)>,
    /// It wants to be in the stream.
    wants: bool,
    /// Since when it waits for a chunk.
    waits: Option<Instant>,
    /// Since when nobody sits there.
    left: Option<Instant>,
}

#[derive(Default)]
struct HubState {
    readers: HashMap<ConsumerName, ReaderState>,
    session: Option<Session>,
    /// The server, while its slot is being made and consumers may read the table meanwhile.
    forming: Option<System>,
    /// What keeps the stream from flowing, and its number.
    problem: Option<(u64, ErrorKind, Notice)>,
    /// Grows when another copy of the database answers.
    copy_number: u64,
    /// The copy of the database that answered last, with the highest LSN that it reported.
    seen: Option<System>,
    candidate: Option<(u64, Arc<Base>)>,
    /// The last number given to a reader, a session, a problem or a candidate.
    numbers: u64,
}

/// Shares one replication stream between all consumers of an outbox.
#[derive(Default)]
pub(crate) struct Hub {
    state: Mutex<HubState>,
    held_for: Option<Duration>,
    /// Wakes readers.
    wake_readers: Notify,
    /// Wakes the session.
    pub(crate) task: Notify,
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
    async fn wait_until<T>(&self, mut look: impl FnMut(&mut HubState) -> Option<T>) -> T {
        loop {
            let changed = self.wake_readers.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(found) = look(&mut self.state()) {
                return found;
            }
            changed.await;
        }
    }

    /// Like `wait_until`, but fails as soon as there is an error for the reader.
    async fn wait_as<T>(
        &self,
        reader: &mut ReaderHandle,
        look: impl Fn(&mut HubState, &ReaderHandle) -> Option<T>,
    ) -> Result<T> {
        self.wait_until(|state| state.check(reader).map(|()| look(state, reader)).transpose()).await
    }
}

/// For readers. All waits are cancel-safe.
impl Hub {
    /// Registers a consumer's reader. A later reader of the same consumer replaces it.
    pub(crate) fn register(&self, consumer: &ConsumerName, acked: Lsn) -> ReaderHandle {
        let mut state = self.state();
        let id = state.next_number();
        let reader = ReaderState { id, acked, ..ReaderState::default() };
        state.readers.insert(consumer.clone(), reader);
        // An earlier failure may be mended by now, so the reader waits for the next attempt.
        let view = ReaderHandle {
            consumer: consumer.clone(),
            id,
            copy_number: state.copy_number,
            last_problem: id,
        };
        drop(state);
        self.task.notify_one();
        view
    }

    /// Unregisters a reader. The slot still keeps the consumer's log for a while.
    pub(crate) fn unregister(&self, reader: &ReaderHandle) {
        let mut state = self.state();
        if let Some(reader) = state.reader_mut(reader) {
            reader.at = None;
            reader.wants = false;
            reader.left = Some(Instant::now());
        }
        state.trim();
        drop(state);
        self.task.notify_one();
    }

    /// Holds the slot for a consumer that is known and has no reader yet.
    pub(crate) fn expect(&self, consumer: ConsumerName, acked: Lsn) {
        let mut state = self.state();
        let left = Some(Instant::now());
        let reader = ReaderState { acked, left, ..ReaderState::default() };
        state.readers.entry(consumer).or_insert(reader);
    }

    /// Records that the consumer's checkpoint is at `place`.
    pub(crate) fn acknowledge(&self, reader: &ReaderHandle, place: WalPosition) {
        let mut state = self.state();
        if let Some(reader) = state.reader_mut(reader) {
            reader.acked = reader.acked.max(place.lsn);
            let is_older = |known: WalPosition| known.key() <= place.key();
            if reader.durable.is_none_or(is_older) {
                reader.durable = Some(place);
            }
        }
        drop(state);
        self.task.notify_one();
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
        self.wait_until(|state| state.forming).await
    }

    /// Waits until the slot is no longer being made.
    pub(crate) async fn wait_until_created(&self) {
        self.wait_until(|state| state.forming.is_none().then_some(())).await;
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
            (session.info.session != known.session).then_some(())
        })
        .await
    }

    /// Asks to read the stream from `place` on.
    pub(crate) fn enter(
        &self,
        reader: &ReaderHandle,
        place: &WalPosition,
        may_leave: bool,
    ) -> ResumeMode {
        let mut state = self.state();
        let alone = !state
            .readers
            .iter()
            .any(|(consumer, other)| *consumer != reader.consumer && other.at.is_some());
        let Some(session) = state.session.as_mut() else { return ResumeMode::Again };
        if place.lsn < session.info.start {
            return ResumeMode::Behind;
        }
        let entrance = if place.key() >= session.dropped || !session.streaming {
            ResumeMode::Stream
        } else if alone || !may_leave || session.end.0.0 - place.lsn.0 < REWIND_BYTES {
            session.rewind = true;
            ResumeMode::Again
        } else {
            ResumeMode::Behind
        };
        let at = (session.info.session, session.first);
        if let Some(reader) = state.reader_mut(reader) {
            reader.wants = entrance != ResumeMode::Behind;
            reader.at = (entrance == ResumeMode::Stream).then_some(at);
        }
        drop(state);
        self.task.notify_one();
        entrance
    }

    /// Borrows the snapshot of a new slot, if it can still be imported.
    pub(crate) fn borrow_snapshot(&self) -> Option<BorrowedSnapshot<'_>> {
        let mut state = self.state();
        let session = state.session.as_mut()?;
        let exported = session.exported.clone()?;
        session.importing += 1;
        Some(BorrowedSnapshot { hub: self, session: session.info.session, exported })
    }

    /// Returns the reader's next chunk, or `None` if it has to enter the stream again.
    ///
    /// # Errors
    /// As [`Self::wait_for_session`].
    pub(crate) async fn next_chunk(&self, reader: &mut ReaderHandle) -> Result<Option<Arc<Chunk>>> {
        self.wait_as(reader, |state, reader| {
            let session = state.session.as_ref();
            let own = state.readers.get_mut(&reader.consumer).filter(|own| own.id == reader.id)?;
            let (Some((number, index)), Some(session)) = (own.at, session) else {
                return Some(None);
            };
            if number != session.info.session || index < session.first {
                own.at = None;
                return Some(None);
            }
            let offset = usize::try_from(index - session.first).unwrap_or(usize::MAX);
            let chunk = session.chunks.get(offset).map(Arc::clone);
            own.waits = match chunk {
                Some(_) => None,
                None => own.waits.or_else(|| Some(Instant::now())),
            };
            chunk.map(Some)
        })
        .await
    }

    /// Moves the reader past its current chunk.
    pub(crate) fn finish_chunk(&self, reader: &ReaderHandle) {
        let mut state = self.state();
        if let Some((_, index)) = state.reader_mut(reader).and_then(|reader| reader.at.as_mut()) {
            *index += 1;
        }
        let was_full = state.is_full();
        state.trim();
        let woken = was_full && !state.is_full();
        drop(state);
        if woken {
            self.task.notify_one();
        }
    }

    /// Returns the newest base candidate after number `seen`.
    pub(crate) fn candidate_after(&self, seen: u64) -> Option<(u64, Arc<Base>)> {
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
        self.numbers += 1;
        self.numbers
    }

    fn reader_mut(&mut self, view: &ReaderHandle) -> Option<&mut ReaderState> {
        self.readers.get_mut(&view.consumer).filter(|reader| reader.id == view.id)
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
        let at = |reader: &ReaderState| session.next_chunk_index(reader);
        let lowest = self.readers.values().filter_map(at).min().unwrap_or(u64::MAX);
        while session.first < lowest {
            let Some(chunk) = session.chunks.pop_front() else { break };
            session.first += 1;
            session.bytes -= chunk.bytes;
            session.dropped = chunk.end;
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
