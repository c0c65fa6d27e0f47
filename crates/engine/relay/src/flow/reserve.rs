//! A memory reserve for large events, which all partitions of one sink share.
//!
//! A partition's share of the budget can be smaller than one event. Without a common limit, each
//! partition would exceed its share by a whole event. `reading.rs` borrows; the pipeline repays.
//! Invariant: a reader has at most one loan, and waits for room only while it has none.

use std::sync::Arc;

use postrider_core::limits::MAX_PAYLOAD_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The reserve of one sink. Clones share it, and get loans in the order in which they ask.
#[derive(Clone)]
pub(crate) struct MemoryReserve {
    free_kib: Arc<Semaphore>,
    total_kib: u32,
}

/// Room for one large event. Dropping it repays it.
pub(crate) type Loan = OwnedSemaphorePermit;

/// Most room, in KiB (256 GiB): a semaphore holds this many permits on every platform.
const MAX_KIB: u32 = 1 << 28;

impl MemoryReserve {
    /// Creates room of half the budget, and at least for one event of the largest size.
    pub(crate) fn new(budget_bytes: usize) -> Self {
        let total_kib = to_kib(MAX_PAYLOAD_BYTES.max(budget_bytes / 2), MAX_KIB);
        Self { free_kib: Arc::new(Semaphore::new(total_kib as usize)), total_kib }
    }

    /// Borrows room if it is free now. An event larger than all the room takes all of it.
    pub(crate) fn try_borrow(&self, bytes: usize) -> Option<Loan> {
        Arc::clone(&self.free_kib).try_acquire_many_owned(to_kib(bytes, self.total_kib)).ok()
    }

    /// Waits for room and borrows it.
    pub(crate) async fn borrow(&self, bytes: usize) -> Loan {
        let loan = Arc::clone(&self.free_kib).acquire_many_owned(to_kib(bytes, self.total_kib));
        loan.await.expect("the semaphore is never closed")
    }
}

fn to_kib(bytes: usize, max_kib: u32) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).map_or(max_kib, |kib| kib.min(max_kib))
}
