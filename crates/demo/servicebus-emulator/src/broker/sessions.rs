//! Service Bus sessions: their locks and their stored state.
//!
//! Invariant: a session has at most one holder. When the holder loses the session, its messages are
//! unlocked too.

use bytes::Bytes;
use uuid::Uuid;

use super::LinkId;
use super::queue::Queue;
use super::states::{Holder, Session};
use super::timers::TimerEvent;
use crate::clock::millis;
use crate::refusal::{Refusal, condition};

/// A session lock that a receiver was granted.
#[derive(Debug)]
pub(crate) struct SessionGrant {
    pub id: String,
    pub until_ms: i64,
}

impl Queue {
    /// Locks the session `id` for a receiver's link.
    pub(crate) fn accept_session(
        &mut self,
        id: &str,
        link: LinkId,
        now_ms: i64,
    ) -> Result<SessionGrant, Refusal> {
        let until_ms = now_ms.saturating_add(millis(self.settings.lock_duration));
        let session = self.sessions.entry(id.to_owned()).or_default();
        if session.holder.is_some() {
            let text = format!("The requested session '{id}' cannot be accepted: it is locked.");
            return Err(Refusal::new(condition::SESSION_CANNOT_BE_LOCKED, text));
        }
        session.holder = Some(Holder { link, until_ms });
        self.timers.add(until_ms, TimerEvent::Session(id.to_owned()));
        Ok(SessionGrant { id: id.to_owned(), until_ms })
    }

    /// Locks the unlocked session whose first message has waited longest, if there is one.
    pub(crate) fn accept_next_session(
        &mut self,
        link: LinkId,
        now_ms: i64,
    ) -> Option<SessionGrant> {
        let free = self.sessions.iter().filter(|(_, session)| session.holder.is_none());
        let waiting = free.filter_map(|(id, session)| Some((*session.ready.first()?, id)));
        let id = waiting.min().map(|(_, id)| id.clone())?;
        self.accept_session(&id, link, now_ms).ok()
    }

    /// Returns whether the receiver holds the session.
    pub(crate) fn is_session_holder(&self, id: &str, link: LinkId) -> bool {
        self.sessions.get(id).is_some_and(|session| session.is_held_by(link))
    }

    /// Renews a session's lock, and returns when it expires.
    pub(crate) fn renew_session(&mut self, id: &str, now_ms: i64) -> Result<i64, Refusal> {
        let until_ms = now_ms.saturating_add(millis(self.settings.lock_duration));
        let holder = self.sessions.get_mut(id).and_then(|session| session.holder.as_mut());
        let holder = holder.ok_or_else(|| session_lost(id))?;
        self.timers.remove(holder.until_ms, TimerEvent::Session(id.to_owned()));
        holder.until_ms = until_ms;
        self.timers.add(until_ms, TimerEvent::Session(id.to_owned()));
        Ok(until_ms)
    }

    /// Unlocks a session and its messages, if `link` holds the session's lock.
    pub(crate) fn release_session(&mut self, id: &str, link: LinkId, now_ms: i64) {
        if self.is_session_holder(id, link) {
            // Releasing a session does not raise the delivery count of its messages.
            self.free_session(id, false, now_ms);
        }
    }

    pub(super) fn expire_session(&mut self, id: &str, now_ms: i64) {
        let over = |session: &Session| session.held_until_ms().is_some_and(|until| until <= now_ms);
        if self.sessions.get(id).is_some_and(over) {
            self.free_session(id, true, now_ms);
        }
    }

    fn free_session(&mut self, id: &str, counts_as_delivery: bool, now_ms: i64) {
        let Some(session) = self.sessions.get_mut(id) else { return };
        if let Some(holder) = session.holder.take() {
            self.timers.remove(holder.until_ms, TimerEvent::Session(id.to_owned()));
        }
        let held = self.locks.iter().filter(|(_, lock)| lock.session.as_deref() == Some(id));
        let held: Vec<Uuid> = held.map(|(token, _)| *token).collect();
        for token in held {
            self.unlock(token, counts_as_delivery, now_ms);
        }
        self.remove_empty_session(id);
    }

    /// Removes a session that has no ready messages, no holder and no state.
    pub(super) fn remove_empty_session(&mut self, id: &str) {
        let empty = |session: &Session| {
            session.ready.is_empty() && session.holder.is_none() && session.state.is_none()
        };
        if self.sessions.get(id).is_some_and(empty) {
            self.sessions.remove(id);
        }
    }

    /// Returns the session state that the last holder stored.
    pub(crate) fn session_state(&self, id: &str) -> Option<Bytes> {
        self.sessions.get(id)?.state.clone()
    }

    /// Sets a session's state, or clears it with `None`. The session must be locked.
    pub(crate) fn set_session_state(
        &mut self,
        id: &str,
        state: Option<Bytes>,
    ) -> Result<(), Refusal> {
        let bytes = state.as_ref().map_or(0, Bytes::len) as u64;
        if bytes > self.settings.max_message_bytes {
            let text = format!("The session state has {bytes} bytes.");
            return Err(Refusal::new(condition::RESOURCE_LIMIT, text));
        }
        let session = self.sessions.get_mut(id).filter(|session| session.holder.is_some());
        session.ok_or_else(|| session_lost(id))?.state = state;
        self.touch_session(id);
        Ok(())
    }
}

pub(crate) fn session_lost(id: &str) -> Refusal {
    let text = format!("The lock of the session '{id}' has expired. Accept it again.");
    Refusal::new(condition::SESSION_LOCK_LOST, text)
}
