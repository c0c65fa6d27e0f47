//! Implements `Leases`, and fences every write that is made under a lease.
//!
//! Invariant: each acquisition raises the epoch. A write under a lease also replaces the lease's
//! document in the same batch, and requires an ETag that was read under that epoch. If another
//! relay has taken the lease since, the whole batch fails.
//!
//! No two clocks are compared. A lease has expired once the relay that wants it has seen no renewal
//! for the whole time to live. Only at the first read of a long lease does the database's own
//! clock give its age.

pub(crate) mod document;
mod relays;

use std::time::Duration;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use postrider_core::store::fenced_error;
use postrider_core::{
    Acquired, ConsumerName, Epoch, Error, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases,
    PartitionId, RelayId, Renewal, Result, Timestamp,
};

use crate::CosmosStore;
use crate::cache::LeaseSlot;
use crate::clock::CLOCK_STEP;
use crate::control::{ControlContainer, Versioned, Write, WriteOutcome};
use crate::leases::document::{LEASE, Lease, RELAY, build_lease_id, to_ms};

/// After renewing, a heartbeat reads the group's state (`News`). The timeout of that read is the
/// lease's time to live divided by this number.
const NEWS_TIMEOUT_DIVISOR: u32 = 10;
/// How many times a write that conflicts is tried before the caller gets an error.
pub(crate) const TRIES: u32 = 20;
/// The shortest time between two polls of other relays' leases.
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A lease up to this length was chosen for quick takeovers, so it is polled at `POLL_INTERVAL`.
/// The database's clock is too coarse to tell its age.
const SHORT_TTL: Duration = Duration::from_secs(5);
/// How often a longer lease is polled within its time to live. Microsoft's change feed processor
/// polls a lease of 60 s every 13 s.
const POLLS_PER_TTL: u32 = 5;
/// The most renewals that are under way at once.
const MAX_RENEWALS: usize = 64;

/// Writes documents only while a lease is held, by replacing the lease's document in the same
/// batch. After a conflict, the caller reads its documents again and repeats the write.
pub(crate) struct FencedWriter<'a> {
    control: &'a ControlContainer,
    lease: &'a HeldLease,
    id: String,
    slot: LeaseSlot,
    tries: u32,
}

impl FencedWriter<'_> {
    /// Writes everything together with the lease's document, or nothing. Returns `false` if a
    /// document has changed since it was read.
    ///
    /// # Errors
    /// `Fenced` when the lease was taken over or released; then nothing was written.
    pub(crate) async fn write(&mut self, writes: Vec<Write>) -> Result<bool> {
        Ok(self.write_returning_etags(writes).await?.is_some())
    }

    /// Works like [`write`](Self::write), but returns the new ETags in the order of `writes`, or
    /// `None` after a conflict.
    pub(crate) async fn write_returning_etags(
        &mut self,
        mut writes: Vec<Write>,
    ) -> Result<Option<Vec<String>>> {
        self.tries += 1;
        if self.tries > TRIES {
            return Err(contention_error("write as the lease holder"));
        }
        // The lock is held for this one write only, because renewals wait for it.
        let mut cached = self.slot.lock().await;
        // Take the cached lease out, so that a cancelled call leaves no outdated ETag behind.
        let current = find_held(self.control, cached.take(), &self.id, self.lease).await?;
        let current = current.ok_or_else(|| fenced_error(self.lease))?;
        let next = current.body.with_next_version();
        writes.insert(0, self.control.plan_write(LEASE, &self.id, &next, Some(current.etag))?);
        let WriteOutcome::All(etags) = self.control.write(&writes).await? else { return Ok(None) };
        let mut etags = etags.into_iter();
        let etag = etags.next().unwrap_or_default();
        *cached = Some(Versioned { body: next, etag, written_at: current.written_at });
        Ok(Some(etags.collect()))
    }
}

fn build_held_id(lease: &HeldLease) -> String {
    build_lease_id(lease.group().as_str(), lease.partition().as_str())
}

/// Returns the lease's document, or `None` if the lease was released or taken over. Reads the
/// document unless `cached` is a version of the same lease.
async fn find_held(
    control: &ControlContainer,
    cached: Option<Versioned<Lease>>,
    id: &str,
    lease: &HeldLease,
) -> Result<Option<Versioned<Lease>>> {
    match cached {
        Some(cached) if cached.body.is_of(lease) => Ok(Some(cached)),
        _ => Ok(control.read::<Lease>(id).await?.filter(|found| found.body.is_of(lease))),
    }
}

pub(crate) fn contention_error(action: &str) -> Error {
    Error::transient(format!("{action}: other processes kept changing the same documents"))
        .with_remedy("try again")
}

impl CosmosStore {
    fn control(&self) -> &ControlContainer {
        &self.inner.control
    }

    /// Returns the lease's remaining time, counted from when this process first saw its latest
    /// renewal. A released lease has none.
    pub(crate) async fn compute_lease_remaining(
        &self,
        id: &str,
        found: &Versioned<Lease>,
    ) -> Result<Duration> {
        let lease = &found.body;
        if lease.released {
            return Ok(Duration::ZERO);
        }
        self.compute_remaining(id, &lease.format_renewal_id(), found.written_at, lease.ttl()).await
    }

    /// Returns how much of `ttl` is left to a version of a document. A new process asks the
    /// database for the document's age. Otherwise, after a crash, no run that is shorter than `ttl`
    /// would ever get the lease.
    async fn compute_remaining(
        &self,
        id: &str,
        version: &str,
        written_at: Timestamp,
        ttl: Duration,
    ) -> Result<Duration> {
        let observations = &self.inner.observations;
        if ttl > SHORT_TTL && !observations.has_seen(id) {
            let age = self.estimate_now().await?.since(written_at.plus(CLOCK_STEP));
            observations.backdate(id, version, age.min(ttl));
        }
        Ok(observations.compute_remaining(id, version, ttl))
    }

    /// Returns the lease's remaining time. If this process sees the lease's latest renewal for the
    /// first time, the time to live counts from now.
    fn observe_lease(&self, id: &str, lease: &Lease) -> Duration {
        self.inner.observations.compute_remaining(id, &lease.format_renewal_id(), lease.ttl())
    }

    /// Returns a writer whose writes succeed only while `lease` is held.
    pub(crate) fn begin_fenced_write<'a>(&'a self, lease: &'a HeldLease) -> FencedWriter<'a> {
        let id = build_held_id(lease);
        let slot = self.inner.observations.get_slot(&id);
        FencedWriter { control: self.control(), lease, id, slot, tries: 0 }
    }

    async fn put_lease(&self, id: &str, next: &Lease, etag: Option<String>) -> Result<bool> {
        let write = self.control().plan_write(LEASE, id, next, etag)?;
        let WriteOutcome::All(_) = self.control().write(&[write]).await? else { return Ok(false) };
        // The lease's time to live starts now, for this process as for all others.
        self.observe_lease(id, next);
        Ok(true)
    }

    /// Renews one lease, and caches its document and ETag for the next write under the lease.
    async fn renew_one(&self, lease: &HeldLease, ttl: Duration) -> Result<Renewal> {
        let lease_id = build_held_id(lease);
        let slot = self.inner.observations.get_slot(&lease_id);
        let mut cached = slot.lock().await;
        for _ in 0..TRIES {
            let current = find_held(self.control(), cached.take(), &lease_id, lease).await?;
            let Some(current) = current else { return Ok(Renewal::Lost) };
            let next = current.body.with_renewal(ttl);
            let write = self.control().plan_write(LEASE, &lease_id, &next, Some(current.etag))?;
            if let WriteOutcome::All(etags) = self.control().write(&[write]).await? {
                let etag = etags.into_iter().next().unwrap_or_default();
                self.observe_lease(&lease_id, &next);
                *cached = Some(Versioned { body: next, etag, written_at: current.written_at });
                return Ok(Renewal::Renewed);
            }
        }
        Err(contention_error("renew a lease"))
    }

    async fn renew_leases(&self, leases: &[&HeldLease], ttl: Duration) -> Result<Vec<Renewal>> {
        let renewals: Vec<_> = leases.iter().map(|lease| self.renew_one(lease, ttl)).collect();
        // A failure must not cancel the other renewals, which would lose their ETags.
        let answers: Vec<_> = stream::iter(renewals).buffered(MAX_RENEWALS).collect().await;
        answers.into_iter().collect()
    }
}

#[async_trait]
impl Leases for CosmosStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        self.register_relay(group, relay, ttl).await?;
        let mut live = self.read_group(group, &[RELAY]).await?.list_relays()?;
        if let Err(index) = live.binary_search(relay) {
            live.insert(index, relay.clone());
        }
        Ok(live)
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        self.list_recent_relays(group).await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        self.deregister_relay(group, relay).await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let lease_id = build_lease_id(group.as_str(), partition.as_str());
        for _ in 0..TRIES {
            let found = self.control().read::<Lease>(&lease_id).await?;
            let mut next = Lease {
                group: group.as_str().to_owned(),
                partition: partition.as_str().to_owned(),
                holder: relay.as_str().to_owned(),
                epoch: 1,
                released: false,
                ttl_ms: to_ms(ttl),
                renewals: 0,
                beat: 0,
            };
            if let Some(found) = &found {
                let remaining = self.compute_lease_remaining(&lease_id, found).await?;
                if !remaining.is_zero() && found.body.holder != relay.as_str() {
                    let holder = RelayId::new(found.body.holder.clone())?;
                    return Ok(Acquired::Busy { holder, remaining });
                }
                // Raise the epoch, so that any write that the previous holder still has in flight
                // is fenced.
                next.epoch = found.body.epoch + 1;
                next.beat = found.body.beat.wrapping_add(1);
            }
            if self.put_lease(&lease_id, &next, found.map(|found| found.etag)).await? {
                // The previous holder may have moved dead letters to the partition's successors. A
                // page from before that split would let later events overtake them.
                self.inner.pages.forget(partition);
                let group = group.clone();
                let partition = partition.clone();
                let epoch = Epoch::new(next.epoch);
                let lease = HeldLease::granted(group, partition, relay.clone(), epoch);
                return Ok(Acquired::Held(lease));
            }
        }
        Err(contention_error("acquire a lease"))
    }

    /// Renews the leases, and reads the group's state (`News`), such as its live relays. A failed
    /// read does not affect the renewals.
    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let renewals = self.renew_leases(leases, ttl).await?;
        // The caller learns of the renewals only when this call returns, so a slow read of the
        // group's state must not delay it.
        let timeout = ttl / NEWS_TIMEOUT_DIVISOR;
        let news = match tokio::time::timeout(timeout, self.read_news(group, leases, ttl)).await {
            Ok(Ok(news)) => Some(news),
            // If `news` is `None`, the caller reads the group's state itself when it needs it, and
            // then sees the error.
            Ok(Err(error)) => {
                tracing::debug!(
                    event = "cosmos_group_read_failed",
                    error = %error.chain(),
                    code = error.code_id(),
                    "could not read the group's state during lease renewal"
                );
                None
            }
            Err(_) => None,
        };
        Ok(Heartbeat { renewals, news })
    }

    /// Returns the time between two polls of other relays' leases. Each poll is a query, and costs
    /// request units.
    fn poll_interval(&self) -> Duration {
        POLL_INTERVAL
    }

    fn idle_poll_interval(&self, ttl: Duration) -> Duration {
        if ttl > SHORT_TTL { ttl / POLLS_PER_TTL } else { POLL_INTERVAL }
    }

    /// Keeps no shared rate, so each relay takes a share in proportion to its partitions.
    async fn reserve_rate(
        &self,
        _consumer: &ConsumerName,
        _cost: Duration,
        _max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        Ok(None)
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        let lease_id = build_held_id(lease);
        let slot = self.inner.observations.get_slot(&lease_id);
        let mut cached = slot.lock().await;
        *cached = None;
        for _ in 0..TRIES {
            let found = find_held(self.control(), None, &lease_id, lease).await?;
            let Some(found) = found else { return Ok(()) };
            let next = Lease { released: true, ..found.body.with_next_version() };
            if self.put_lease(&lease_id, &next, Some(found.etag)).await? {
                return Ok(());
            }
        }
        Err(contention_error("release a lease"))
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let mut leases = Vec::new();
        // Read the relays' documents too. Their times to live count from when this process first
        // sees them, so a relay that has died is noticed as soon as its leases expire.
        for found in self.read_group(group, &[LEASE, RELAY]).await?.leases {
            let id = build_lease_id(&found.body.group, &found.body.partition);
            leases.push(LeaseInfo {
                partition: PartitionId::new(found.body.partition.clone())?,
                holder: RelayId::new(found.body.holder.clone())?,
                epoch: Epoch::new(found.body.epoch),
                remaining: self.compute_lease_remaining(&id, &found).await?,
            });
        }
        leases.sort_unstable_by(|a, b| a.partition.cmp(&b.partition));
        Ok(leases)
    }
}
