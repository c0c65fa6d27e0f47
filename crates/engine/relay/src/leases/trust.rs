//! The trust window: how long a worker may rely on its lease without a renewal.
//!
//! Invariant: the window starts *before* the renewal is sent, so it ends before the lease does.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The end of one lease's trust window. The task that renews leases moves it, and the partition's
/// worker reads it.
#[derive(Debug)]
pub(crate) struct Trust {
    /// The end of the window, in milliseconds of `Clock::elapsed`; 0 once the lease is lost.
    until_ms: AtomicU64,
    /// Cancelled when the lease is lost, to wake the tasks that would sleep until the end of the
    /// window.
    lost: CancellationToken,
}

impl Trust {
    pub(crate) fn new(until: Duration) -> Self {
        Self { until_ms: AtomicU64::new(to_millis(until)), lost: CancellationToken::new() }
    }

    /// Moves the deadline, unless the lease was lost before.
    pub(crate) fn extend(&self, until: Duration) {
        let later = |now: u64| (now != 0).then(|| now.max(to_millis(until)));
        // The update fails only if the lease is lost, and then there is nothing to extend.
        let _ = self.until_ms.try_update(Ordering::AcqRel, Ordering::Acquire, later);
    }

    pub(crate) fn mark_lost(&self) {
        self.until_ms.store(0, Ordering::Release);
        self.lost.cancel();
    }

    /// Waits until the lease is known to be lost or expired. Cancel-safe.
    pub(crate) async fn wait_until_lost(&self) {
        self.lost.cancelled().await;
    }

    /// Returns the time left at `now`. After `None`, the caller must stop publishing at once.
    ///
    /// An expired window is marked as lost for all sinks, so that a late renewal cannot let one
    /// sink continue after another sink has stopped.
    pub(crate) fn remaining(&self, now: Duration) -> Option<Duration> {
        let until = Duration::from_millis(self.until_ms.load(Ordering::Acquire));
        let left = until.checked_sub(now).filter(|left| !left.is_zero());
        if left.is_none() {
            self.mark_lost();
        }
        left
    }
}

pub(crate) fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_renewal_never_revives_a_lost_lease() {
        let trust = Trust::new(Duration::from_secs(4));
        assert_eq!(trust.remaining(Duration::from_secs(1)), Some(Duration::from_secs(3)));
        trust.extend(Duration::from_secs(6));
        assert!(trust.remaining(Duration::from_secs(5)).is_some());
        trust.mark_lost();
        trust.extend(Duration::from_secs(60));
        assert_eq!(trust.remaining(Duration::from_secs(5)), None);
    }

    #[test]
    fn a_window_that_was_seen_to_end_stays_ended() {
        let trust = Trust::new(Duration::from_secs(4));
        assert_eq!(trust.remaining(Duration::from_secs(4)), None);
        trust.extend(Duration::from_secs(6));
        assert_eq!(trust.remaining(Duration::from_secs(5)), None);
    }
}
