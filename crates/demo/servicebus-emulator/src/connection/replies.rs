//! Answers to requests, on their way back.
//!
//! What lives here: finding the link that an answer belongs to.
//! What does not: the answers (`cbs.rs`, `management/`).
//! Invariant: an answer goes to a link of the same connection and the same node; one that nobody
//! can take is dropped.

use super::link::{Node, ReplyLink};
use super::session::Session;
use crate::request::Reply;

/// How many answers wait for credit on one link. A client has asked for each.
const ANSWERS_MAX: usize = 64;

/// Gives an answer to its link: the one whose address the request named, or else the newest.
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
