//! The state of a connection that its sessions and links use.
//!
//! What lives here: outgoing frames, tokens and pending replies. What does not: the sessions.
//! Invariant: replies about tokens keep their order, also when a fault delays them.

use std::sync::Arc;

use super::frame_queue::FrameQueue;
use crate::request::Reply;
use crate::shared::Shared;
use crate::tokens::Tokens;

/// What sessions and links need of their connection.
#[derive(Debug)]
pub(crate) struct ConnectionContext {
    pub shared: Arc<Shared>,
    pub out: FrameQueue,
    pub tokens: Tokens,
    pub replies: Vec<Reply>,
    /// Answers to tokens that wait for the next one's.
    pub late_replies: Vec<Reply>,
    /// The largest frame that the peer takes, in bytes.
    pub frame_bytes_max: usize,
    /// A fault asks for the end of this connection.
    pub drop: bool,
}

impl ConnectionContext {
    /// Takes the answer to a request, which may have to wait for the next one about a token.
    pub(crate) fn reply(&mut self, reply: Reply) {
        if reply.node.is_none() {
            if self.shared.faults.is_token_answer_late() {
                self.late_replies.push(reply);
                return;
            }
            self.replies.append(&mut self.late_replies);
        }
        self.replies.push(reply);
    }
}
