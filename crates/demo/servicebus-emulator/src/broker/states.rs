//! The types that a queue consists of: messages, their states, locks and sessions.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use fe2o3_amqp_types::primitives::SimpleValue;
use uuid::Uuid;

use super::DeadLetterInfo;
use super::message::{Envelope, Message};

/// The application properties that a receiver wants to change.
pub(crate) type Changes = Vec<(String, SimpleValue)>;

/// The kind of an entity.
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

/// A receiver's lock on a message.
#[derive(Debug)]
pub(crate) struct Lock {
    pub sequence_number: i64,
    pub until_ms: i64,
    /// The message's session, if any. The message then stays locked as long as the session does.
    pub session: Option<String>,
    /// Whether the message was deferred before. If so, unlocking it makes it deferred again.
    pub was_deferred: bool,
}

/// How a receiver takes messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReceiveMode {
    PeekLock,
    Delete,
}

/// How a receiver settles a message.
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
    /// Unlocks the message without raising its delivery count.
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
    /// A topic's message, to be copied to all its subscriptions.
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

/// Identifies a link. It is unique for as long as the emulator runs.
pub(crate) type LinkId = u64;

/// A Service Bus session: its ready messages, its lock and its state.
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
    /// The sequence numbers of messages that were added, changed or removed.
    pub messages: BTreeSet<i64>,
    /// The ids of sessions whose state has changed.
    pub sessions: BTreeSet<String>,
    /// The new message ids for duplicate detection, each with the time until which it is
    /// remembered.
    pub seen: Vec<(String, i64)>,
}

impl UnsavedChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.sessions.is_empty() && self.seen.is_empty()
    }
}
