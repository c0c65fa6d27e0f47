//! Limits how much a database may send in answer to one statement.
//!
//! Invariant: the answers to a store's call may have at most `MAX_ANSWER_BYTES`, unless the caller
//! chooses another `AnswerSize`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use tokio::task::futures::TaskLocalFuture;

/// The most bytes that a database may send with `AnswerSize::Bounded`: room for a page of events
/// and one more event of the largest size.
pub const MAX_ANSWER_BYTES: usize = 32 << 20;
/// The largest page of events that is sure to fit into `MAX_ANSWER_BYTES`. The relay asks for 1
/// MiB.
const MAX_PAGE_BYTES: usize = 2 << 20;

tokio::task_local! {
    static CURRENT: AnswerSize;
}

/// How large an answer a call expects from the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AnswerSize {
    /// At most [`MAX_ANSWER_BYTES`] in all.
    Bounded,
    /// Any number of rows, each of at most [`MAX_ANSWER_BYTES`]. The caller does not collect the
    /// rows.
    Streamed,
    /// No limit, because the application chose the statement or the size of the page.
    Unbounded,
}

impl AnswerSize {
    /// Returns the size of the answer for a page that holds about `bytes` of events.
    pub fn for_page(bytes: usize) -> Self {
        if bytes <= MAX_PAGE_BYTES { Self::Bounded } else { Self::Unbounded }
    }

    /// Applies this size to every connection that `call` takes from a pool.
    pub fn apply_to<F: Future>(self, call: F) -> TaskLocalFuture<Self, F> {
        CURRENT.scope(self, call)
    }

    /// Returns the size that applies to the running call; by default `Bounded`.
    pub fn current() -> Self {
        CURRENT.try_with(|size| *size).unwrap_or(Self::Bounded)
    }
}

/// The [`AnswerSize`] of one connection, shared with the `Scanner` that checks the connection's
/// incoming bytes. It starts as `Bounded`.
#[derive(Debug, Clone, Default)]
pub struct AnswerLimit(Arc<AtomicU8>);

impl AnswerLimit {
    /// Sets the size of the next answers.
    pub fn set(&self, size: AnswerSize) {
        self.0.store(size as u8, Ordering::Release);
    }

    /// Returns the size that was set last.
    pub fn get(&self) -> AnswerSize {
        match self.0.load(Ordering::Acquire) {
            0 => AnswerSize::Bounded,
            1 => AnswerSize::Streamed,
            _ => AnswerSize::Unbounded,
        }
    }
}
