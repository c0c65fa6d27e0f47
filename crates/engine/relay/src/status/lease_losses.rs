//! Detects leases that are lost again and again, although the relay can acquire them.
//!
//! Invariant: one outage raises no alarm, however many partitions it costs.

use std::time::Duration;

use postrider_core::codes;

use super::Fault;

/// From this many losses in a series on, they are a fault.
const MANY_LOSSES: u32 = 3;
/// A series ends after this many times `lease_ttl` without a loss.
const QUIET_TTLS: u32 = 3;

/// The latest series of lost leases.
#[derive(Debug, Default)]
pub(super) struct LeaseLosses {
    count: u32,
    first_at: Duration,
    last_at: Duration,
    ends_at: Duration,
}

impl LeaseLosses {
    pub(super) fn record(&mut self, lease_ttl: Duration, now: Duration) {
        if now >= self.ends_at {
            *self = Self { first_at: now, ..Self::default() };
        }
        // One renewal covers all partitions, so their leases are lost together.
        if self.count == 0 || now >= self.last_at + lease_ttl / 2 {
            (self.count, self.last_at) = (self.count + 1, now);
        }
        self.ends_at = now + lease_ttl * QUIET_TTLS;
    }

    pub(super) fn find_fault(&self, now: Duration) -> Option<Fault> {
        (self.count >= MANY_LOSSES && now < self.ends_at).then(|| {
            let text = format!("the relay has lost its leases {} times in a row", self.count);
            let fault = Fault::new(now.saturating_sub(self.first_at), text.into());
            Fault { code: codes::RELAY_LEASES, is_unready: false, ..fault }
        })
    }
}
