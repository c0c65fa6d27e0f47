//! The options of a relay and its sinks.
//!
//! Invariant: a relay can run with any options that have passed `check`.

use std::fmt::Display;
use std::time::Duration;

use postrider_core::limits::{BUDGET_BYTES, LEASE_TTL_MS};
use postrider_core::{
    ConsumerName, Error, EventFilter, GroupName, RelayId, Result, RetentionPolicy, RetryPolicy,
    StartFrom,
};

use crate::flow::rate::RateLimit;
use crate::shared::Shared;

/// The shortest lease that can be renewed in time over a network.
const MIN_LEASE_TTL: Duration = Duration::from_millis(100);
/// The smallest memory budget of a sink. It holds one page of small events.
const MIN_BUDGET_BYTES: usize = 64 * 1024;

/// Where the task that renews leases runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Keeper {
    /// The task runs on its own thread, where a stalled sink or a starved runtime cannot delay it.
    #[default]
    OwnThread,
    /// The task runs on the caller's runtime. This is for simulations, whose time is virtual.
    SameRuntime,
}

/// How often a relay prunes the outbox, and which events it deletes. Only one relay of a group
/// prunes at a time.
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
    /// checkpoint writes slow down, this time grows up to tenfold, but not above one second.
    pub checkpoint_every: Duration,
    /// Whether and how the group prunes old events (default: it does not).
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
    /// The lease thread and the memory budget that this relay shares with other relays of the
    /// process (default: none).
    pub shared: Option<Shared>,
    /// Leaves out the log lines about leases being acquired and released, for a relay
    /// that starts and stops often (default: false).
    pub is_quiet: bool,
    /// Whether a timer stops a [single run](crate::Relay::run_once), so that a lack of progress
    /// does not end it (default: false).
    pub has_deadline: bool,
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
            has_deadline: false,
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        if self.lease_ttl < MIN_LEASE_TTL {
            let problem = format!("lease_ttl is {:?}", self.lease_ttl);
            return refuse_too_small("lease_ttl", problem, format_args!("{MIN_LEASE_TTL:?}"));
        }
        if self.checkpoint_every.is_zero() {
            return refuse_too_small("checkpoint_every", "checkpoint_every is zero".into(), "1 ms");
        }
        Ok(())
    }

    /// Returns the time between two renewals. Three renewals fit into one `lease_ttl`.
    pub(crate) fn renew_every(&self) -> Duration {
        self.lease_ttl.mul_f64(0.3)
    }

    /// Returns how long a worker may publish after a renewal. The rest of `lease_ttl` is left for
    /// the calls that are still in flight when this time ends.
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
    /// Each partition gets an equal share, at least 1 MiB.
    ///
    /// Events over 1 MiB get extra memory: half of the budget in total, and always enough for one
    /// such event.
    pub budget_bytes: usize,
    /// Selects the events that the sink gets (default: all). The sink's checkpoint moves past the
    /// other events, and counts them as filtered.
    pub filter: EventFilter,
    /// The rate limit for all relays together (default: none). Retries count towards the limit too.
    pub rate: Option<RateLimit>,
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
            filter: EventFilter::default(),
            rate: None,
        }
    }

    /// Sets the filter.
    #[must_use]
    pub fn filter(self, filter: EventFilter) -> Self {
        Self { filter, ..self }
    }

    /// Sets the rate limit.
    #[must_use]
    pub fn rate(self, rate: RateLimit) -> Self {
        Self { rate: Some(rate), ..self }
    }

    pub(crate) fn check(&self) -> Result<()> {
        let name = &self.name;
        if self.budget_bytes < MIN_BUDGET_BYTES {
            let problem = format!("`budget` of sink {name} is {} bytes", self.budget_bytes);
            return refuse_too_small("budget", problem, MIN_BUDGET_BYTES);
        }
        if self.publish_timeout.is_zero() {
            let problem = format!("publish_timeout of sink {name} is zero");
            return refuse_too_small("publish_timeout", problem, "1 ms");
        }
        if self.retry.max_attempts == 0 {
            let problem = format!("max_attempts of sink {name} is zero");
            return refuse_too_small("max_attempts", problem, 1);
        }
        self.rate.map_or(Ok(()), RateLimit::check)
    }
}

fn refuse_too_small(key: &'static str, problem: String, least: impl Display) -> Result<()> {
    Err(Error::permanent(problem).with_remedy(format!("set it to at least {least}")).with_key(key))
}
