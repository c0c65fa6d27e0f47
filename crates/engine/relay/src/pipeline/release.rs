//! Reads released dead letters: the dead letters that the store allows to be sent again.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture};
use postrider_core::{Backoff, BatchLimit, DeadLetter, Result, Retry};

use super::letters::ReleasePage;
use super::release_schedule::{RELEASE_EVERY, RELEASE_PAGE};
use crate::lanes::Lanes;
use crate::store::ops::StoreWriter;

/// A page of dead letters that may be sent again, and the number of all dead letters that block
/// keys.
pub(super) type Released = (Vec<DeadLetter>, u64);

/// Reads the dead letters that may be sent again, one page at a time, and logs the failures of
/// these reads.
pub(super) struct ReleaseReader {
    /// The current read. While there is none, this future never completes.
    pub(super) read: Fuse<BoxFuture<'static, Result<Released>>>,
    retry: Retry,
}

impl ReleaseReader {
    pub(super) fn new(writer: &StoreWriter) -> Self {
        let retry = writer.retry("reading dead letters", Backoff::fixed(RELEASE_EVERY));
        Self { read: Fuse::terminated(), retry }
    }

    pub(super) fn is_reading(&self) -> bool {
        !self.read.is_terminated()
    }

    pub(super) fn start(&mut self, page: ReleasePage, lanes: &Lanes, writer: StoreWriter) {
        let (in_memory, bytes) = lanes.list_dead_letters();
        let read = async move {
            let partition = writer.lease.partition();
            // The store also returns the dead letters that are in memory already. Raise the limit,
            // so that they do not crowd out the new dead letters.
            let limit = BatchLimit {
                records: RELEASE_PAGE.records + in_memory.len(),
                bytes: RELEASE_PAGE.bytes + bytes,
            };
            let store = &writer.store.dead_letters;
            let consumer = &writer.consumer;
            let letters = if let ReleasePage::After(after, limit) = page {
                store.released(consumer, partition, Some(after), limit).await?
            } else {
                let mut letters = store.released(consumer, partition, None, limit).await?;
                letters.retain(|letter| !in_memory.contains(&letter.id));
                letters
            };
            store.count_blocking(consumer, partition).await.map(|blocking| (letters, blocking))
        };
        self.read = read.boxed().fuse();
    }

    pub(super) fn cancel(&mut self) {
        self.read = Fuse::terminated();
    }

    /// Logs that a read has failed, or that reads work again.
    pub(super) fn log_result(&mut self, result: &Result<Released>, now: Duration) {
        match result {
            Ok(_) => self.retry.record_success(),
            Err(error) => _ = self.retry.record_failure(error, now),
        }
    }
}
