//! The methods by which the replication session feeds the `Hub`, the buffer that all readers share.

use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};

use postrider_core::{ConsumerName, Error};
use postrider_postgres_replication::{Lsn, SlotSnapshot, System};
use postrider_postgres_session::log::WalPosition;

use super::{Hub, HubState, ReaderState, STARVED_AFTER, Session, SessionInfo, TableCapabilities};
use crate::chunk_builder::Chunk;
use crate::delivery::Baseline;

impl Hub {
    /// Makes every reader fail with `Fenced`, because a failover or a restore has replaced the
    /// database.
    fn fence_readers(&self, mut state: MutexGuard<'_, HubState>) {
        state.copy_number += 1;
        state.readers.clear();
        drop(state);
        self.wake_readers.notify_waiters();
    }

    /// Waits until a reader is registered.
    pub(crate) async fn wait_for_reader(&self) {
        loop {
            let woken = self.wake_session.notified();
            if self.is_wanted() {
                return;
            }
            woken.await;
        }
    }

    /// Returns whether any reader is registered.
    pub(crate) fn is_wanted(&self) -> bool {
        self.state().readers.values().any(|reader| reader.absent_since.is_none())
    }

    /// Opens a session whose slot is at the LSN `start`, and wakes the readers that wait for it.
    pub(crate) fn open(
        &self,
        server: System,
        start: Lsn,
        publication: String,
        table: TableCapabilities,
        exported: Option<SlotSnapshot>,
    ) {
        let mut state = self.state();
        let number = state.next_number();
        let info = SessionInfo { number, server, confirmed_flush_lsn: start, publication, table };
        state.session = Some(Session {
            info,
            exported,
            importers: 0,
            is_streaming: false,
            chunks: VecDeque::new(),
            first_index: 0,
            buffer_start: (start, 0),
            bytes: 0,
            buffer_end: (start, 0),
            received: start,
            must_restart: false,
        });
        state.problem = None;
        state.creating_slot = None;
        drop(state);
        self.wake_readers.notify_waiters();
    }

    /// Ends the session, and reports `problem` to the readers.
    pub(crate) fn close(&self, problem: Option<&Error>) {
        let mut state = self.state();
        if let Some(session) = state.session.take()
            && let Some(last_server) = &mut state.last_server
        {
            last_server.flushed = last_server.flushed.max(session.received);
        }
        state.candidate = None;
        state.creating_slot = None;
        if let Some(error) = problem {
            // The new serial number makes each reader get this error once.
            state.problem = Some((state.next_number(), error.kind(), error.to_notice()));
        }
        drop(state);
        self.wake_readers.notify_waiters();
    }

    /// Lets readers catch up from the table while the slot is being created, until the session
    /// opens or fails.
    pub(crate) fn report_slot_creation(&self, system: System) {
        self.state().creating_slot = Some(system);
        self.wake_readers.notify_waiters();
    }

    /// Gives each reader an error that says why there is no stream yet, for example that a new slot
    /// waits for open transactions.
    pub(crate) fn report_problem(&self, problem: &Error) {
        let mut state = self.state();
        state.problem = Some((state.next_number(), problem.kind(), problem.to_notice()));
        drop(state);
        self.wake_readers.notify_waiters();
    }

    /// Records the server's cluster, timeline and LSN, to notice a failover or a restore. If the
    /// cluster or the timeline has changed, or the log has become shorter, it fences the readers
    /// and returns true.
    pub(crate) fn observe_server(&self, now: &System) -> bool {
        let mut state = self.state();
        let other = state.last_server.as_ref().is_some_and(|last| {
            last.system != now.system || last.timeline != now.timeline || now.flushed < last.flushed
        });
        state.last_server = Some(*now);
        if other {
            self.fence_readers(state);
        }
        other
    }

    /// Lists the checkpoints that readers have reported as stored, for `compare_checkpoints`. Call
    /// it before reading the checkpoints from the database.
    pub(crate) fn list_checkpoints(&self) -> Vec<(ConsumerName, WalPosition)> {
        let state = self.state();
        let readers = state.readers.iter();
        readers.filter_map(|(name, reader)| Some((name.clone(), reader.checkpoint?))).collect()
    }

    /// Fences the readers and returns true if a checkpoint in `known_before` is missing from
    /// `stored` or has moved back. That reveals an older copy of the database, even if its log has
    /// since grown too long for [`Self::observe_server`] to notice.
    pub(crate) fn compare_checkpoints(
        &self,
        known_before: &[(ConsumerName, WalPosition)],
        stored: &[(ConsumerName, WalPosition)],
    ) -> bool {
        let state = self.state();
        let other = known_before.iter().any(|(consumer, known)| {
            let found = stored.iter().find(|(name, _)| name == consumer);
            found.is_none_or(|(_, at)| at.system != known.system || at.key() < known.key())
        });
        if other {
            self.fence_readers(state);
        }
        other
    }

    /// Returns whether the stream may start: a reader wants it, and nobody is importing the
    /// exported snapshot. Starting ends that snapshot, so after `true` no catch-up can borrow it.
    pub(crate) fn can_stream(&self) -> bool {
        let mut state = self.state();
        let wanted = state.readers.values().any(ReaderState::is_asking_for_stream);
        let Some(session) = state.session.as_mut() else { return false };
        let may = wanted && session.importers == 0;
        if may {
            session.exported = None;
            session.is_streaming = true;
        }
        may
    }

    /// Ends the stream, if there is one, and waits until its session is closed.
    pub(crate) async fn end_stream(&self) {
        let number = {
            let mut state = self.state();
            let Some(session) = state.session.as_mut().filter(|s| s.is_streaming) else { return };
            session.must_restart = true;
            session.info.number
        };
        self.wake_session.notify_one();
        self.wait_until(|state| {
            state.session.as_ref().is_none_or(|s| s.info.number != number).then_some(())
        })
        .await;
    }

    /// Returns whether the session must end, for a reader that fell behind or for
    /// [`Self::end_stream`].
    pub(crate) fn must_restart(&self) -> bool {
        self.state().session.as_ref().is_none_or(|session| session.must_restart)
    }

    /// Returns whether more may be read from the server. A slow reader that fills the buffer while
    /// another waits is dropped from the stream.
    pub(crate) fn has_room(&self) -> bool {
        let mut state = self.state();
        if !state.is_full() {
            return true;
        }
        // `waiting_since` alone is not enough: a chunk may have arrived that the reader has not
        // fetched.
        let starved = state.readers.values().any(|reader| {
            state.session.as_ref().is_some_and(|session| session.has_nothing_for(reader))
                && reader.waiting_since.is_some_and(|since| since.elapsed() > STARVED_AFTER)
        });
        if !starved {
            return false;
        }
        let HubState { readers, session, .. } = &mut *state;
        let index = |reader: &ReaderState| {
            session.as_ref().and_then(|session| session.next_chunk_index(reader))
        };
        let slowest =
            readers.iter_mut().filter_map(|(name, reader)| Some((index(reader)?, name, reader)));
        if let Some((_, name, reader)) = slowest.min_by_key(|(index, ..)| *index) {
            tracing::info!(
                event = "wal_sink_behind",
                sink = %name,
                "a slow sink will catch up from the table, so that the other sinks can continue"
            );
            reader.cursor = None;
            reader.wants_stream = false;
        }
        state.trim();
        drop(state);
        self.wake_readers.notify_waiters();
        true
    }

    /// Adds a piece of the stream to the buffer, and wakes the readers.
    pub(crate) fn push(&self, chunk: Chunk) {
        let mut state = self.state();
        if let Some(session) = &mut state.session {
            session.bytes += chunk.bytes;
            session.buffer_end = chunk.end;
            session.received = session.received.max(chunk.end.0);
            session.chunks.push_back(Arc::new(chunk));
        }
        state.trim();
        drop(state);
        self.wake_readers.notify_waiters();
    }

    /// Records an LSN that the server has reported.
    pub(crate) fn record_received(&self, lsn: Lsn) {
        if let Some(session) = &mut self.state().session {
            session.received = session.received.max(lsn);
        }
    }

    /// Returns the highest LSN that may be acknowledged to the slot.
    pub(crate) fn lsn_to_acknowledge(&self) -> Lsn {
        let HubState { readers, session, .. } = &mut *self.state();
        let Some(Session { info, received, .. }) = session else { return Lsn(0) };
        // A consumer that stays away stops holding the slot back, but only if it can catch up from
        // the table later.
        if let Some(held_for) = self.held_for
            && info.table.allows_exact_catch_up
        {
            readers
                .retain(|_, reader| reader.absent_since.is_none_or(|at| at.elapsed() < held_for));
        }
        let lowest = readers.values().map(|reader| reader.checkpoint_lsn).min().unwrap_or_default();
        // The server would silently skip the commits up to an LSN that it has not sent yet.
        lowest.clamp(info.confirmed_flush_lsn, *received)
    }

    pub(crate) fn offer_baseline(&self, baseline: Baseline) {
        let mut state = self.state();
        let number = state.next_number();
        state.candidate = Some((number, Arc::new(baseline)));
    }
}
