//! The options of a relay and its sinks.
//!
//! What lives here: options, their defaults and their check. What does not: configuration files.
//! Invariant: options that passed `check` can be run.

use std::time::Duration;

use postrider_core::limits::{BUDGET_BYTES, LEASE_TTL_MS};
use postrider_core::{
    ConsumerName, Error, GroupName, RelayId, Result, RetentionPolicy, RetryPolicy, StartFrom,
};

use crate::shared::Shared;

/// Shortest lease that can be renewed in time over a network.
const MIN_LEASE_TTL: Duration = Duration::from_millis(100);
/// Smallest budget of a sink: one page of small events.
const MIN_BUDGET_BYTES: usize = 64 * 1024;

/// Where the task that renews leases runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Keeper {
    /// On its own thread, where a stalled sink or a starved runtime cannot delay it.
    #[default]
    OwnThread,
    /// On the caller's runtime: for simulations, whose time is virtual.
    SameRuntime,
}

/// When and what the group's leader prunes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retain {
    /// The time between two rounds of pruning.
    pub every: Duration,
    /// Which events may be deleted.
    pub policy: RetentionPolicy,
}

/// The options of a whole relay.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RelayOptions {
    /// Relays of one group share the partitions between them.
    pub group: GroupName,
    /// The id of this process. It must be unique for each start.
    pub relay: RelayId,
    /// How long a lease lasts without renewal (default 5 s). A killed relay's partitions are taken
    /// over within this time plus one second.
    pub lease_ttl: Duration,
    /// How long a stopping relay waits for outstanding confirmations (default 10 s).
    pub drain_timeout: Duration,
    /// The shortest time between two checkpoints of one sink in one partition (default 100 ms). If
    /// checkpoint writes slow down, it grows up to tenfold, but not above one second.
    pub checkpoint_every: Duration,
    /// Pruning by the group's leader (default: none).
    pub retention: Option<Retain>,
    /// Whether to keep retrying if the database rejects the first call (default: false, which ends
    /// the relay).
    pub wait_at_start: bool,
    /// Where leases are renewed.
    pub keeper: Keeper,
    /// The seed for jitter (default: random).
    pub seed: Option<u64>,
    /// The label `route` of every metric, for a process with several relays (default: none). To
    /// name the route in log lines, run the relay in a span.
    pub route: Option<String>,
    /// The thread and the memory budget that it shares with other relays (default: none).
    pub shared: Option<Shared>,
    /// Leaves out the log lines about leases being acquired and released, for a relay
    /// that starts and stops often (default: false).
    pub is_quiet: bool,
}

impl RelayOptions {
    /// Creates options with all defaults.
    pub fn new(group: GroupName, relay: RelayId) -> Self {
        Self {
            group,
            relay,
            lease_ttl: Duration::from_millis(LEASE_TTL_MS),
            drain_timeout: Duration::from_secs(10),
            checkpoint_every: Duration::from_millis(100),
            retention: None,
            wait_at_start: false,
            keeper: Keeper::default(),
            seed: None,
            route: None,
            shared: None,
            is_quiet: false,
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.lease_ttl < MIN_LEASE_TTL {
            return Err(Error::permanent(format!(
                "lease_ttl is {:?}; set it to at least {MIN_LEASE_TTL:?}",
                self.lease_ttl
            )));
        }
        if self.checkpoint_every.is_zero() {
            return Err(Error::permanent("checkpoint_every is zero; set it to at least 1 ms"));
        }
        Ok(())
    }

    /// Returns the time between renewals. Three of them fit into one time to live.
    pub(crate) fn renew_every(&self) -> Duration {
        self.lease_ttl.mul_f64(0.3)
    }

    /// Returns how long a worker may publish after a renewal. The rest of the time to live is for
    /// calls that are still in flight then.
    pub(crate) fn trust_window(&self) -> Duration {
        self.lease_ttl.mul_f64(0.8)
    }
}

/// The options of one sink.
#[derive(Debug, Clone)]
pub struct SinkOptions {
    /// The name of the sink and its checkpoints. It must be unique in the relay and stay the same
    /// across restarts.
    pub name: ConsumerName,
    /// Where the sink starts if it has no checkpoint yet (default: the oldest record).
    pub from: StartFrom,
    /// How failed events are retried.
    pub retry: RetryPolicy,
    /// How long one call to the sink may take (default 30 s). A third of it is the call's
    /// [`sending_time`](postrider_core::Publish::sending_time).
    pub publish_timeout: Duration,
    /// The most bytes that are read and not yet confirmed, over all partitions (default 32 MiB).
    /// Each partition gets an equal share, at least 1 MiB. Events over 1 MiB may exceed the shares
    /// by half of the budget in total, or by one such event.
    pub budget_bytes: usize,
}

impl SinkOptions {
    /// Creates options with all defaults.
    pub fn new(name: ConsumerName) -> Self {
        Self {
            name,
            from: StartFrom::Oldest,
            retry: RetryPolicy::default(),
            publish_timeout: Duration::from_secs(30),
            budget_bytes: BUDGET_BYTES,
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        let name = &self.name;
        if self.budget_bytes < MIN_BUDGET_BYTES {
            return Err(Error::permanent(format!(
                "`budget` of sink {name} is {} bytes; set it to at least {MIN_BUDGET_BYTES}",
                self.budget_bytes
            )));
        }
        if self.publish_timeout.is_zero() {
            return Err(Error::permanent(format!(
                "publish_timeout of sink {name} is zero; set it to at least 1 ms"
            )));
        }
        if self.retry.max_attempts == 0 {
            return Err(Error::permanent(format!(
                "max_attempts of sink {name} is zero; set it to at least 1"
            )));
        }
        Ok(())
    }
}
