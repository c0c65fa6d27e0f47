//! Shares one replication stream between the readers of a process, through a bounded buffer.
//!
//! Invariant: the slot is acknowledged only up to the lowest checkpoint of the consumers whose log
//! it must keep, and never beyond what the current server has sent.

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

/// The size of the buffer of decoded events that all readers share. While the buffer is full,
/// nothing is read from the server.
const BUFFER_BYTES: usize = 8 * 1024 * 1024;
/// The size of the buffer for a single consumer, which needs no room to run ahead of another.
const LONE_BUFFER_BYTES: usize = 2 * 1024 * 1024;
/// If a slow reader keeps the buffer full while another reader has waited this long for events, the
/// slow reader is dropped from the stream and reads the missed events later.
const STARVED_AFTER: Duration = Duration::from_millis(500);
/// The slot keeps a consumer's log for this long after its reader was closed, so that it need not
/// catch up from the table when it comes back.
pub(crate) const HELD_FOR: Duration = Duration::from_secs(300);
/// A slow reader that has left the shared stream catches up from the table if it is this many bytes
/// of log behind. Sending that log again would make the other readers wait too long.
const REWIND_BYTES: u64 = 64 * 1024 * 1024;

/// What readers need to know about the current replication session.
#[derive(Debug, Clone)]
pub(crate) struct SessionInfo {
    pub(crate) number: u64,
    pub(crate) server: System,
    /// The slot's position when the session opened; for a new slot, its consistent point. The
    /// stream has every transaction whose commit LSN is at or after it.
    pub(crate) confirmed_flush_lsn: Lsn,
    /// The publication's fingerprint when the session opened: a text that changes whenever the
    /// publication is altered.
    pub(crate) publication: String,
    pub(crate) table: TableCapabilities,
}

/// Whether the outbox's table can supply the events that a consumer has missed in the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TableCapabilities {
    /// Whether the rows have `xid` and `seq`, which show whether a consumer has received them.
    pub(crate) has_xids: bool,
    /// Whether the rows have `xid` and `seq`, and also stay until every consumer has received them.
    /// Only then may a slow or absent consumer be made to catch up from the table, so that the
    /// stream and the slot can move on.
    pub(crate) allows_exact_catch_up: bool,
}

impl TableCapabilities {
    /// The capabilities of an outbox that Postrider created.
    pub(crate) const OWN: Self = Self { has_xids: true, allows_exact_catch_up: true };

    pub(crate) fn from_adopted(adopted: Option<&AdoptedTable>) -> Self {
        adopted.map_or(Self::OWN, |adopted| Self {
            has_xids: adopted.columns,
            allows_exact_catch_up: adopted.columns && adopted.keeps_rows(),
        })
    }
}

/// A new slot's exported snapshot. Starting the stream would end the snapshot, so the stream waits
/// until this value is dropped.
pub(crate) struct BorrowedSnapshot<'a> {
    hub: &'a Hub,
    session: u64,
    pub(crate) exported: SlotSnapshot,
}

impl BorrowedSnapshot<'_> {
    /// Keeps later catch-ups from borrowing this exported snapshot, because it can no longer be
    /// used.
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

/// The answer to a reader that asks to join the stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JoinOutcome {
    /// The reader is in the stream.
    Joined,
    /// The stream restarts at the slot's position. The reader must ask again in the next session.
    Restarting,
    /// The slot has passed the reader, or a restart would delay the other readers too long.
    Behind,
}

struct Session {
    info: SessionInfo,
    /// The snapshot of a slot that this session created. It is `None` once the stream has started.
    exported: Option<SlotSnapshot>,
    /// How many catch-ups have borrowed the exported snapshot.
    importers: usize,
    is_streaming: bool,
    chunks: VecDeque<Arc<Chunk>>,
    /// The index of the oldest buffered chunk, counted from the session's start.
    first_index: u64,
    /// The buffer has all events after this LSN and ordinal.
    buffer_start: (Lsn, u32),
    bytes: usize,
    /// The LSN and ordinal at which the newest chunk ends.
    buffer_end: (Lsn, u32),
    /// The highest LSN that the server has reported.
    received: Lsn,
    must_restart: bool,
}

impl Session {
    /// Returns the index of the reader's next chunk. A reader that is about to join the stream gets
    /// the oldest buffered chunk, which therefore stays in the buffer.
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
    /// The id of the consumer's newest reader, or 0 if the consumer has had none.
    id: u64,
    /// The slot must not be acknowledged beyond this LSN.
    checkpoint_lsn: Lsn,
    /// The last checkpoint that the reader has reported as stored.
    checkpoint: Option<WalPosition>,
    /// The session's number and the index of the reader's next chunk; `None` outside the stream.
    cursor: Option<(u64, u64)>,
    /// Whether the reader has joined the stream, or waits for a restart to join it.
    wants_stream: bool,
    /// When the reader began to wait for the stream's next events.
    waiting_since: Option<Instant>,
    /// When the consumer's absence began; `None` while the consumer has a reader.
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
    /// Set while the slot is being created on this server, and readers may catch up from the table
    /// meanwhile.
    creating_slot: Option<System>,
    /// The latest reason why there is no stream, with a serial number, so that each reader gets it
    /// only once.
    problem: Option<(u64, ErrorKind, Notice)>,
    /// Grows when a failover or a restore replaces the database. Readers that registered earlier
    /// are then fenced.
    copy_number: u64,
    /// The cluster and timeline of the server that answered last, with the highest LSN that it
    /// reported.
    last_server: Option<System>,
    /// The newest database snapshot that may become a consumer's baseline, with a serial number, so
    /// that each reader takes it only once.
    candidate: Option<(u64, Arc<Baseline>)>,
    /// The last serial number that was given to a reader, a session, a `problem` or a `candidate`.
    last_number: u64,
}

/// Shares one replication stream between all consumers of an outbox.
#[derive(Default)]
pub(crate) struct Hub {
    state: Mutex<HubState>,
    held_for: Option<Duration>,
    wake_readers: Notify,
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

    /// Waits until `find` returns a value. It is called again whenever the readers are woken.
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

/// The methods that readers call. All waits are cancel-safe.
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
        // The cause of an earlier failure may be gone, so this reader gets only the stream's errors
        // from now on.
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

    /// Makes the slot keep the log after `checkpoint_lsn`, for a consumer that has a stored
    /// checkpoint but no reader yet.
    pub(crate) fn expect_consumer(&self, consumer: ConsumerName, checkpoint_lsn: Lsn) {
        let absent_since = Some(Instant::now());
        let reader = ReaderState { checkpoint_lsn, absent_since, ..ReaderState::default() };
        self.state().readers.entry(consumer).or_insert(reader);
    }

    /// Records that the consumer's checkpoint at `position` is stored, so that the slot may move
    /// there.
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
    /// Each failure to open a session is returned once. `Fenced` if the database was replaced by
    /// another copy since the reader registered, or if the consumer has a newer reader.
    pub(crate) async fn wait_for_session(&self, reader: &mut ReaderHandle) -> Result<SessionInfo> {
        self.wait_as(reader, |state, _| Some(state.session.as_ref()?.info.clone())).await
    }

    /// Waits until the slot is being created and readers may catch up from the table meanwhile.
    /// Returns the server's cluster and timeline.
    pub(crate) async fn wait_until_creating(&self) -> System {
        self.wait_until(|state| state.creating_slot).await
    }

    /// Waits until the slot is no longer being created.
    pub(crate) async fn wait_until_created(&self) {
        self.wait_until(|state| state.creating_slot.is_none().then_some(())).await;
    }

    /// Waits until another session than `known` is open.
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

    /// Asks to read the stream after `position`. If the buffer no longer has those events, the
    /// stream restarts. With `may_leave`, a reader that is far behind the others gets `Behind`
    /// instead, and must catch up from the table.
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

    /// Returns the next piece of the stream for this reader, or `None` if the reader has to join
    /// the stream again.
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

    /// Returns the newest database snapshot that may become a baseline, and its serial number, if
    /// that number is above `seen`.
    pub(crate) fn candidate_after(&self, seen: u64) -> Option<(u64, Arc<Baseline>)> {
        let state = self.state();
        state.candidate.as_ref().filter(|(number, _)| *number > seen).cloned()
    }
}

/// Identifies a reader to the `Hub`, which shares the replication stream between the readers.
pub(crate) struct ReaderHandle {
    consumer: ConsumerName,
    id: u64,
    copy_number: u64,
    /// The serial number of the last error of the stream that this reader was given.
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

    /// Fails if the reader is fenced, or with the stream's latest error if the reader has not been
    /// given it yet.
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
                Err(notice.to_error(*kind))
            }
            _ => Ok(()),
        }
    }

    /// Drops the chunks that every reader in the stream has finished.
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
