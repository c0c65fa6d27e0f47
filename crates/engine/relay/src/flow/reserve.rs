//! A memory reserve for large events, which all partitions of one sink share.
//!
//! A partition's share of the sink's memory budget can be smaller than one event. Without a shared
//! limit, each partition could exceed its share by a whole event. So a reader borrows memory from
//! the reserve for each large event, and its pipeline repays that loan.
//!
//! Invariant: a reader has at most one loan, and waits for room only while it has none.

use std::sync::Arc;

use postrider_core::limits::MAX_PAYLOAD_BYTES;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory reserve of one sink. Clones share the reserve, and get loans in the order in which
/// they ask.
#[derive(Clone)]
pub(crate) struct MemoryReserve {
    free_kib: Arc<Semaphore>,
    total_kib: u32,
}

/// The memory that is borrowed for one large event. Dropping the loan repays it.
pub(crate) type Loan = OwnedSemaphorePermit;

/// The largest reserve, in KiB (256 GiB). A semaphore can hold this many permits on every platform.
const MAX_KIB: u32 = 1 << 28;

impl MemoryReserve {
    /// Creates a reserve of half the sink's memory budget, but at least of the size of the largest
    /// payload.
    pub(crate) fn new(budget_bytes: usize) -> Self {
        let total_kib = to_kib(MAX_PAYLOAD_BYTES.max(budget_bytes / 2), MAX_KIB);
        Self { free_kib: Arc::new(Semaphore::new(total_kib as usize)), total_kib }
    }

    /// Borrows `bytes` if they are free now. An event larger than the reserve borrows the whole
    /// reserve.
    pub(crate) fn try_borrow(&self, bytes: usize) -> Option<Loan> {
        Arc::clone(&self.free_kib).try_acquire_many_owned(to_kib(bytes, self.total_kib)).ok()
    }

    /// Waits until `bytes` are free, and borrows them.
    pub(crate) async fn borrow(&self, bytes: usize) -> Loan {
        let loan = Arc::clone(&self.free_kib).acquire_many_owned(to_kib(bytes, self.total_kib));
        loan.await.expect("the semaphore is never closed")
    }
}

fn to_kib(bytes: usize, max_kib: u32) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).map_or(max_kib, |kib| kib.min(max_kib))
}
