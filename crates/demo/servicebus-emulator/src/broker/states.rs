//! What a queue is made of: messages, the states that they are in, claims on them.
//!
//! What lives here: the types, and what a state is called on the wire. What does not: the ways
//! between states (`queue.rs`).
//! Invariant: a message's state has all that belongs to it, and nothing of another state.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fe2o3_amqp_types::primitives::SimpleValue;
use uuid::Uuid;

use super::DeadLetterInfo;
use super::message::{Envelope, Message};

/// The application properties that a receiver wants to change.
pub(crate) type Changes = Vec<(String, SimpleValue)>;

/// What an entity is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntityKind {
    Queue,
    Topic,
    Subscription,
    DeadLetters,
}

/// The state of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Scheduled { due_ms: i64 },
    Ready,
    Locked { token: Uuid },
    Deferred,
}

/// A message in a queue.
#[derive(Debug, Clone)]
pub(crate) struct QueuedMessage {
    pub sequence_number: i64,
    pub message: Arc<Message>,
    pub enqueued_ms: i64,
    pub expires_ms: Option<i64>,
    pub delivery_count: u32,
    pub state: State,
    pub dead_letter: Option<DeadLetterInfo>,
}

/// A receiver's claim on a message.
#[derive(Debug)]
pub(crate) struct Lock {
    pub sequence_number: i64,
    pub until_ms: i64,
    /// With a session, the session's lock decides.
    pub session: Option<String>,
    /// Without success it goes back there.
    pub was_deferred: bool,
}

/// How a receiver takes messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReceiveMode {
    PeekLock,
    Delete,
}

/// What a receiver wants to become of a message.
#[derive(Debug, Clone)]
pub(crate) enum Settlement {
    Complete,
    Abandon(Changes),
    Defer(Changes),
    DeadLetter {
        reason: Option<String>,
        description: Option<String>,
        changes: Changes,
    },
    /// As if it had never been delivered.
    Release,
}

/// A message on its way to a receiver.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub token: Uuid,
    pub bytes: Bytes,
}

/// A message that moves from this queue to another.
#[derive(Debug)]
pub(crate) enum ForwardedMessage {
    DeadLetter(Box<QueuedMessage>),
    /// To all subscriptions.
    Publish(Arc<Message>),
}

impl QueuedMessage {
    pub(super) fn envelope(&self, locked_until_ms: Option<i64>) -> Envelope<'_> {
        Envelope {
            sequence_number: self.sequence_number,
            enqueued_ms: self.enqueued_ms,
            delivery_count: self.delivery_count,
            locked_until_ms,
            state: match self.state {
                State::Ready | State::Locked { .. } => 0,
                State::Deferred => 1,
                State::Scheduled { .. } => 2,
            },
            dead_letter: self.dead_letter.as_ref(),
        }
    }
}

/// Names a link for as long as the emulator runs.
pub(crate) type LinkId = u64;

/// What is kept of one session.
#[derive(Debug, Default)]
pub(crate) struct Session {
    pub ready: BTreeSet<i64>,
    pub(super) holder: Option<Holder>,
    pub(super) state: Option<Bytes>,
}

#[derive(Debug)]
pub(super) struct Holder {
    pub link: LinkId,
    pub until_ms: i64,
}

impl Session {
    pub(super) fn is_held_by(&self, link: LinkId) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.link == link)
    }

    pub(super) fn held_until_ms(&self) -> Option<i64> {
        self.holder.as_ref().map(|holder| holder.until_ms)
    }
}

/// What has changed since a queue was last saved.
#[derive(Debug, Default)]
pub(crate) struct UnsavedChanges {
    /// Messages that came, changed or went.
    pub messages: BTreeSet<i64>,
    /// Sessions whose state is another.
    pub sessions: BTreeSet<String>,
    /// Ids that are known since, and until when.
    pub seen: Vec<(String, i64)>,
}

impl UnsavedChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.sessions.is_empty() && self.seen.is_empty()
    }
}
