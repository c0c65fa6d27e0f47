//! The documents of leases and of live relays.
//!
//! Invariant: every write changes a counter in the document, so that its ETag changes too.

use std::time::Duration;

use postrider_core::HeldLease;
use serde::{Deserialize, Serialize};

use crate::control::build_id;

pub(crate) const LEASE: &str = "lease";

pub(crate) const RELAY: &str = "relay";

/// A lease. Its document stays after a release, because an epoch must never repeat.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Lease {
    #[serde(rename = "leaseGroup")]
    pub(crate) group: String,
    pub(crate) partition: String,
    pub(crate) holder: String,
    pub(crate) epoch: u64,
    pub(crate) released: bool,
    pub(crate) ttl_ms: u64,
    /// Changes with each renewal, which extends the lease.
    pub(crate) renewals: u64,
    /// Changes with each write that is not a renewal, so that the document gets a new ETag.
    pub(crate) beat: u64,
}

impl Lease {
    pub(crate) fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    pub(crate) fn is_of(&self, lease: &HeldLease) -> bool {
        !self.released
            && self.holder == lease.holder().as_str()
            && self.epoch == lease.epoch().get()
    }

    /// Returns the same lease with a raised `beat` counter. Writing it changes the ETag, but does
    /// not extend the lease.
    pub(crate) fn with_next_version(&self) -> Self {
        Self { beat: self.beat.wrapping_add(1), ..self.clone() }
    }

    pub(crate) fn with_renewal(&self, ttl: Duration) -> Self {
        Self { renewals: self.renewals.wrapping_add(1), ttl_ms: to_ms(ttl), ..self.clone() }
    }

    /// Returns a text that changes when the time to live restarts, but not with other writes.
    pub(crate) fn format_renewal_id(&self) -> String {
        format!("{}/{}", self.epoch, self.renewals)
    }
}

pub(crate) fn build_lease_id(group: &str, partition: &str) -> String {
    build_id(LEASE, &[group.as_bytes(), partition.as_bytes()])
}

pub(crate) fn to_ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A live relay.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RelayDocument {
    #[serde(rename = "leaseGroup")]
    pub(crate) group: String,
    pub(crate) relay: String,
    pub(crate) ttl_ms: u64,
    pub(crate) beat: u64,
    /// The document's time to live in seconds. The database deletes a stopped relay's document
    /// after it.
    pub(crate) ttl: u64,
}
