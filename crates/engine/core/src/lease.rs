//! Leases: which relay may work on a partition, and the epoch that fences all others.
//!
//! Leases are kept in the source's database, and expire by its clock.
//!
//! Invariant: each acquisition by another holder has a higher epoch. Every write under a lease
//! carries the lease's epoch, and is rejected if a higher epoch exists.

use std::time::Duration;

use async_trait::async_trait;

use crate::{ConsumerName, GroupName, PartitionId, RelayId, Result};

/// A lease's fencing number, which grows with each new holder of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(u64);

impl Epoch {
    /// Wraps a store's number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Proof that a lease was acquired. Every fenced write requires this proof.
#[derive(Debug, PartialEq, Eq)]
pub struct HeldLease {
    group: GroupName,
    partition: PartitionId,
    holder: RelayId,
    epoch: Epoch,
}

impl HeldLease {
    /// Creates the proof. Only implementations of [`Leases`] call this, after the database has
    /// granted the lease.
    pub fn granted(
        group: GroupName,
        partition: PartitionId,
        holder: RelayId,
        epoch: Epoch,
    ) -> Self {
        Self { group, partition, holder, epoch }
    }

    /// Returns the group in which the lease was acquired.
    pub fn group(&self) -> &GroupName {
        &self.group
    }

    /// Returns the lease's partition.
    pub fn partition(&self) -> &PartitionId {
        &self.partition
    }

    /// Returns the relay that holds the lease.
    pub fn holder(&self) -> &RelayId {
        &self.holder
    }

    /// Returns the lease's fencing number.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }
}

/// The result of [`Leases::acquire`].
#[derive(Debug)]
pub enum Acquired {
    /// The caller holds the lease until its time to live passes without a renewal.
    Held(HeldLease),
    /// Another relay holds the lease.
    Busy {
        /// The relay that holds the lease.
        holder: RelayId,
        /// The time until the lease expires, unless it is renewed.
        remaining: Duration,
    },
}

/// The result of renewing one lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Renewal {
    /// The lease is valid for the full time to live again.
    Renewed,
    /// Another relay has acquired the lease, or the lease was released.
    Lost,
}

/// The state that an idle relay would otherwise have to poll for. A store may return it with a
/// [heartbeat](Leases::heartbeat).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct News {
    /// The group's live relays, as [`Leases::join`] lists them. A relay that does not find itself
    /// in this list joins again.
    pub relays: Vec<RelayId>,
    /// Whether any consumer has a `Requeued` dead letter.
    pub requeued: bool,
    /// The number of the history's newest entry plus the version of the record
    /// [`WANTED_KIND`](crate::WANTED_KIND), so it rises with each change of either. `None` if the
    /// store would need another request to read it.
    pub revision: Option<u64>,
}

/// The result of [`Leases::heartbeat`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// One result for each lease, in the order in which the leases were passed.
    pub renewals: Vec<Renewal>,
    /// The state of the group. `None` if the store cannot read it in the same round trip; the relay
    /// then asks separately.
    pub news: Option<News>,
}

/// One lease as `status` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The partition.
    pub partition: PartitionId,
    /// The relay that holds the lease, or that held it last.
    pub holder: RelayId,
    /// The epoch of the lease's latest acquisition.
    pub epoch: Epoch,
    /// The time until the lease expires; zero if it is free or has expired.
    pub remaining: Duration,
}

/// Stores each group's leases and its list of live relays. All times use the database's clock.
#[async_trait]
pub trait Leases: Send + Sync {
    /// Marks `relay` as alive for another `ttl`. Returns all live relays of the group, including
    /// `relay`, in a stable order. Relays use this list to share partitions evenly.
    ///
    /// If the database's clock was set back, leases and the relays' `ttl` would end too late. A
    /// store shortens both in this call.
    async fn join(&self, group: &GroupName, relay: &RelayId, ttl: Duration)
    -> Result<Vec<RelayId>>;

    /// Returns the live relays of the group in the order of [`join`](Self::join), without joining.
    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>>;

    /// Removes `relay` from the live relays. Idempotent.
    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()>;

    /// Acquires the lease if it is free or expired. If the current holder asks again, that holder
    /// gets the lease with a higher epoch.
    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired>;

    /// Renews several leases of `group`, with one result for each lease, in order. An expired
    /// lease is renewed if no other relay has acquired it, because its epoch is still the highest.
    ///
    /// A store may return [`News`], such as the live relays, in the same round trip. An idle relay
    /// then needs only one statement for each renewal. Such a store also keeps the holders among
    /// the live relays for another `ttl`. A relay that has left the group is not added again.
    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat>;

    /// Frees the lease at once. Releasing a lost lease does nothing.
    async fn release(&self, lease: &HeldLease) -> Result<()>;

    /// Returns how often a relay reads the leases while it shares partitions with other relays. The
    /// relay notices a free partition within this time. A store that charges for each read returns
    /// a longer time.
    fn poll_interval(&self) -> Duration {
        Duration::from_millis(50)
    }

    /// Returns how often a relay polls while every partition has a holder, and leases last `ttl`.
    fn idle_poll_interval(&self, _ttl: Duration) -> Duration {
        self.poll_interval()
    }

    /// Returns every lease of the group, ordered by partition.
    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>>;

    /// Reserves `cost` of a consumer's sending time, for a rate limit that all its relays share.
    /// Returns how far into the future the sending time is now reserved, or `None` if the store
    /// does not support shared rate limits.
    ///
    /// The store keeps one time, `until`, for each consumer, in microseconds of the database's
    /// clock. It atomically sets `until = clamp(until, now, now + max_ahead) + cost`. So
    /// `max_ahead` limits the wait after a clock was set back or a rate was raised. A caller passes
    /// `events / rate` as the cost, and then waits for the result minus `burst / rate`.
    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>>;
}
