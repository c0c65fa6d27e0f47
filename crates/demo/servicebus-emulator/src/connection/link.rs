//! The state of a link, for each purpose that it can have.
//!
//! What lives here: the types that a session holds. What does not: attaching (`attach.rs`) and
//! transfers (`ingress.rs`, `egress.rs`).
//! Invariant: a link keeps its purpose until it is detached.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::performatives::Attach;

use crate::broker::LinkId;
use crate::broker::queue::ReceiveMode;

/// How many transfers a sender may have in flight.
pub(super) const SENDER_CREDIT: u32 = 1_000;

/// The filter that names a session, or asks for any.
pub(super) const SESSION_FILTER: &str = "com.microsoft:session-filter";

/// One link.
#[derive(Debug)]
pub(super) struct Link {
    pub id: LinkId,
    pub delivery_count: u32,
    pub credit: u32,
    pub drain: bool,
    pub node: Node,
}

/// What a link is for.
#[derive(Debug)]
pub(super) enum Node {
    /// Messages come in.
    Ingress(Ingress),
    /// Messages go out.
    Egress(Egress),
    /// Requests come in.
    Requests(RequestLink),
    /// Their answers go out.
    Answers(ReplyLink),
    /// This side has detached it; the peer has not said so yet.
    Detached,
}

impl Link {
    /// Returns the entity that it uses, if it needs a token.
    pub(super) fn key(&self) -> Option<&str> {
        match &self.node {
            Node::Ingress(ingress) => Some(&ingress.key),
            Node::Egress(egress) => Some(&egress.key),
            Node::Requests(_) | Node::Answers(_) | Node::Detached => None,
        }
    }
}

/// Where a sender's messages go.
#[derive(Debug)]
pub(super) struct Ingress {
    pub key: String,
    pub message_bytes_max: u64,
    pub partial: Option<PartialDelivery>,
}

/// A link on which requests arrive.
#[derive(Debug)]
pub(super) struct RequestLink {
    /// The entity that they are about; none for tokens.
    pub path: Option<String>,
    pub partial: Option<PartialDelivery>,
}

/// A delivery of which frames are still to come.
#[derive(Debug)]
pub(super) struct PartialDelivery {
    pub delivery_id: u32,
    pub format: u32,
    pub settled: bool,
    pub bytes: BytesMut,
    /// All that came, whether it was kept or not.
    pub size: u64,
}

impl Ingress {
    pub(super) fn new(key: String, message_bytes_max: u64) -> Self {
        Self { key, message_bytes_max, partial: None }
    }
}

impl RequestLink {
    pub(super) fn cbs() -> Self {
        Self { path: None, partial: None }
    }

    pub(super) fn management(path: String) -> Self {
        Self { path: Some(path), partial: None }
    }
}

/// Where a receiver's messages come from.
#[derive(Debug)]
pub(super) struct Egress {
    pub key: String,
    pub mode: ReceiveMode,
    pub hold: SessionHold,
}

/// Whether a receiver holds a session, or waits for one.
#[derive(Debug)]
pub(super) enum SessionHold {
    /// Its entity has none.
    None,
    /// It waits; its attach is not answered yet.
    Waiting { asked: Option<String>, attach: Box<Attach>, until_ms: i64 },
    /// It holds this one.
    Held(String),
}

/// A link on which answers go out.
#[derive(Debug)]
pub(super) struct ReplyLink {
    pub node: Option<String>,
    pub address: String,
    pub waiting: VecDeque<Bytes>,
}

impl ReplyLink {
    pub(super) fn new(node: Option<String>, address: String) -> Self {
        Self { node, address, waiting: VecDeque::new() }
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        self.waiting.pop_front()
    }
}

/// Builds the answer to an attach: the same link with the opposite role.
pub(super) fn mirror_attach(attach: &Attach, role: Role) -> Attach {
    let initial_delivery_count = match role {
        Role::Sender => Some(0),
        Role::Receiver => None,
    };
    Attach {
        role,
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count,
        max_message_size: None,
        offered_capabilities: None,
        desired_capabilities: None,
        ..attach.clone()
    }
}
