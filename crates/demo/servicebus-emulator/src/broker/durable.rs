//! Tracks a queue's unsaved changes, and restores a queue from the data file.
//!
//! Invariant: every change to a message, a session's state, a message id for duplicate detection or
//! the next sequence number is tracked until it is saved. Locks are not saved: after a restart,
//! locked messages are as if they had not been delivered.

use bytes::Bytes;

use super::queue::{EntityKind, Queue, QueuedMessage, State};
use super::states::UnsavedChanges;
use super::timers::TimerEvent;

impl Queue {
    /// Makes the queue track its changes, so that they can be saved to the data file.
    pub(crate) fn make_durable(&mut self) {
        self.unsaved = Some(UnsavedChanges::default());
    }

    /// Returns the unsaved changes, if there are any.
    pub(crate) fn unsaved(&self) -> Option<&UnsavedChanges> {
        self.unsaved.as_ref().filter(|unsaved| !unsaved.is_empty())
    }

    /// Records that all changes are saved.
    pub(crate) fn mark_saved(&mut self) {
        if let Some(unsaved) = &mut self.unsaved {
            *unsaved = UnsavedChanges::default();
        }
    }

    pub(super) fn touch(&mut self, sequence_number: i64) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.messages.insert(sequence_number);
        }
    }

    pub(super) fn touch_session(&mut self, id: &str) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.sessions.insert(id.to_owned());
        }
    }

    /// Returns the state to save for a message. Locks do not survive a restart, so a locked message
    /// is saved as ready, or as deferred if it was that before.
    pub(crate) fn durable_state(&self, stored: &QueuedMessage) -> State {
        match stored.state {
            State::Locked { token } => match self.locks.get(&token) {
                Some(lock) if lock.was_deferred => State::Deferred,
                _ => State::Ready,
            },
            state => state,
        }
    }

    pub(crate) fn next_sequence_number(&self) -> i64 {
        self.next_sequence_number
    }

    /// Restores the next sequence number from the data file. The number never decreases.
    pub(crate) fn restore_number(&mut self, next: i64) {
        self.next_sequence_number = self.next_sequence_number.max(next);
    }

    /// Restores a message from the data file.
    pub(crate) fn restore(&mut self, stored: QueuedMessage) {
        let number = stored.sequence_number;
        let state = stored.state;
        // A topic holds only scheduled messages. Any other message would stay in it for ever.
        if self.kind == EntityKind::Topic && !matches!(state, State::Scheduled { .. }) {
            return;
        }
        self.bytes += stored.message.size as u64;
        if let Some(expires_ms) = stored.expires_ms {
            self.timers.add(expires_ms, TimerEvent::Expiry(number));
        }
        self.messages.insert(number, stored);
        self.restore_number(number.saturating_add(1));
        match state {
            State::Scheduled { due_ms } => {
                self.timers.add(due_ms, TimerEvent::Scheduled(number));
            }
            State::Deferred => {}
            State::Ready | State::Locked { .. } => self.make_ready(number),
        }
    }

    /// Restores a message id for duplicate detection from the data file.
    pub(crate) fn restore_seen(&mut self, id: String, until_ms: i64) {
        if self.settings.duplicate_detection_window.is_some() {
            self.seen.is_new(id, until_ms);
        }
    }

    /// Restores a session's state from the data file.
    pub(crate) fn restore_session(&mut self, id: &str, state: Bytes) {
        self.sessions.entry(id.to_owned()).or_default().state = Some(state);
    }
}
