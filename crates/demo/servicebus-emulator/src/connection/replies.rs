//! Finds the link on which the reply to a request is sent.
//!
//! Invariant: a reply goes to a link of the same connection and the same node (`$cbs`, or one
//! entity's `$management`). If no such link has room in its queue, the reply is dropped.

use super::link::{Node, ReplyLink};
use super::session::Session;
use crate::request::Reply;

/// The most replies that wait for credit on one link.
const ANSWERS_MAX: usize = 64;

/// Queues a reply on a link of the request's node: the link that `reply-to` names, or else the
/// newest.
pub(super) fn enqueue<'a>(sessions: impl Iterator<Item = &'a mut Session>, reply: Reply) {
    let mut best: Option<(bool, u64, &mut ReplyLink)> = None;
    for session in sessions {
        for link in session.links.values_mut() {
            let Node::Answers(answers) = &mut link.node else { continue };
            if answers.node != reply.node || answers.waiting.len() >= ANSWERS_MAX {
                continue;
            }
            let named = reply.reply_to.as_ref().is_some_and(|to| *to == answers.address);
            if best.as_ref().is_none_or(|(best, id, _)| (*best, *id) < (named, link.id)) {
                best = Some((named, link.id, answers));
            }
        }
    }
    if let Some((_, _, answers)) = best {
        answers.waiting.push_back(reply.bytes);
    }
}
