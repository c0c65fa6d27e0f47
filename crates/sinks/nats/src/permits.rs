//! Limits how many events may wait for their acknowledgement.
//!
//! Invariant: each call has a few permits of its own, so another call's unanswered events cannot
//! block it.

use tokio::sync::{Semaphore, SemaphorePermit};

/// How many unacknowledged events all partitions together may have, beyond each call's
/// `OWN_PERMITS`. The server buffers 10,000 messages for a stream by default.
pub(crate) const SHARED_PERMITS: usize = 2_000;
/// How many unacknowledged events each `publish` call may have even when the shared limit is
/// reached. With these, 256 partitions of four calls each stay near the server's buffer of 10,000
/// messages.
const OWN_PERMITS: usize = 8;

/// Limits the unacknowledged events of one `publish` call. Each event holds a permit: one of the
/// call's own, or one that all calls share.
pub(crate) struct Permits<'a> {
    shared: &'a Semaphore,
    own: Semaphore,
}

impl<'a> Permits<'a> {
    pub(crate) fn new(shared: &'a Semaphore) -> Self {
        Self { shared, own: Semaphore::new(OWN_PERMITS) }
    }

    pub(crate) fn try_acquire(&self) -> Option<SemaphorePermit<'_>> {
        self.own.try_acquire().or_else(|_| self.shared.try_acquire()).ok()
    }

    /// Waits for a permit. Cancel-safe.
    pub(crate) async fn acquire(&self) -> Option<SemaphorePermit<'_>> {
        tokio::select! {
            biased;
            permit = self.own.acquire() => permit.ok(),
            permit = self.shared.acquire() => permit.ok(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_its_own_permits_and_the_shared_ones() {
        let shared = Semaphore::new(3);
        let first = Permits::new(&shared);
        let second = Permits::new(&shared);
        let taken: Vec<_> = std::iter::from_fn(|| first.try_acquire()).collect();
        let left: Vec<_> = std::iter::from_fn(|| second.try_acquire()).collect();
        assert_eq!((taken.len(), left.len()), (OWN_PERMITS + 3, OWN_PERMITS));
    }
}
