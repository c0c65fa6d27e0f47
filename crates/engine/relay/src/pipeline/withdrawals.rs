//! Notices that an operator has skipped or dropped a dead letter that is in the lanes.
//!
//! Invariant: the store decides whether a dead letter may be sent. A copy that stays in memory is
//! compared with the store about once a second, however many copies there are.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use postrider_core::{Backoff, DeadLetterFilter, DeadLetterId, DeadLetterState, Result, Retry};

use super::release_schedule::{READ_AT_MOST_ONE_IN, RELEASE_EVERY};
use crate::lanes::Lanes;
use crate::store::ops::{MAX_LETTERS, StoreWriter};

/// The dead letters that are skipped or gone.
type Withdrawn = HashSet<DeadLetterId>;

pub(super) struct WithdrawalReader {
    /// The current read. While there is none, this future never completes.
    pub(super) read: Fuse<BoxFuture<'static, Result<Withdrawn>>>,
    began: Duration,
    /// When the next read is due. It is `None` during a read, and while the lanes have no dead
    /// letter. So dead letters that are confirmed at once cost no read.
    pub(super) due_at: Option<Duration>,
    retry: Retry,
}

impl WithdrawalReader {
    pub(super) fn new(writer: &StoreWriter) -> Self {
        let retry = writer.retry("reading dead letters", Backoff::fixed(RELEASE_EVERY));
        Self { read: Fuse::terminated(), began: Duration::ZERO, due_at: None, retry }
    }

    /// Starts a read if it is due.
    pub(super) fn poll(&mut self, lanes: &Lanes, writer: &StoreWriter, now: Duration) {
        if lanes.dead_letters() == 0 || !self.read.is_terminated() {
            self.due_at = None;
        } else if now >= *self.due_at.get_or_insert(now + RELEASE_EVERY) {
            (self.began, self.due_at) = (now, None);
            self.read = find_withdrawn(writer.clone(), lanes.list_dead_letters().0).boxed().fuse();
        }
    }

    /// Applies the result of the read that has just ended.
    pub(super) fn accept(&mut self, result: Result<Withdrawn>, lanes: &mut Lanes, now: Duration) {
        let took = now.saturating_sub(self.began);
        self.due_at = Some(now + RELEASE_EVERY.max(took * READ_AT_MOST_ONE_IN));
        match result {
            Ok(withdrawn) => {
                self.retry.record_success();
                if !withdrawn.is_empty() {
                    lanes.withdraw(&withdrawn);
                }
            }
            Err(error) => _ = self.retry.record_failure(&error, now),
        }
    }
}

async fn find_withdrawn(writer: StoreWriter, mut ids: HashSet<DeadLetterId>) -> Result<Withdrawn> {
    let mut asked = Vec::from_iter(ids.iter().copied());
    asked.sort_unstable();
    for chunk in asked.chunks(MAX_LETTERS) {
        let filter = DeadLetterFilter { ids: chunk.to_vec(), ..DeadLetterFilter::default() };
        for head in writer.store.dead_letters.list_heads(&filter, None, chunk.len()).await? {
            if head.state != DeadLetterState::Skipped {
                ids.remove(&head.id);
            }
        }
    }
    Ok(ids)
}
