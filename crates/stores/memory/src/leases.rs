//! Leases and the list of live relays.
//!
//! Invariant: each acquisition raises the epoch; only the newest epoch, unreleased, may write.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::{
    Acquired, ConsumerName, Epoch, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases, PartitionId,
    RelayId, Renewal, Result,
};

use crate::MemoryStore;
use crate::tables::LeaseRow;

#[async_trait]
impl Leases for MemoryStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        let now = self.inner.clock.elapsed();
        let mut tables = self.inner.tables();
        let members = tables.members.entry(group.clone()).or_default();
        members.retain(|_, until| *until > now);
        members.insert(relay.clone(), now + ttl);
        Ok(members.keys().cloned().collect())
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        let now = self.inner.clock.elapsed();
        let tables = self.inner.tables();
        let members = tables.members.get(group).into_iter().flatten();
        Ok(members.filter(|(_, until)| **until > now).map(|(relay, _)| relay.clone()).collect())
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        if let Some(members) = self.inner.tables().members.get_mut(group) {
            members.remove(relay);
        }
        Ok(())
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let now = self.inner.clock.elapsed();
        let mut tables = self.inner.tables();
        let leases = tables.leases.entry(group.clone()).or_default();
        let mut epoch = Epoch::new(1);
        if let Some(row) = leases.get(partition) {
            let remaining = row.remaining(now);
            if !remaining.is_zero() && row.holder != *relay {
                return Ok(Acquired::Busy { holder: row.holder.clone(), remaining });
            }
            // A new holder must outrank every write that the old one still has in flight.
            epoch = Epoch::new(row.epoch.get() + 1);
        }
        let row = LeaseRow { holder: relay.clone(), epoch, until: Some(now + ttl) };
        leases.insert(partition.clone(), row);
        let lease = HeldLease::granted(group.clone(), partition.clone(), relay.clone(), epoch);
        Ok(Acquired::Held(lease))
    }

    async fn heartbeat(
        &self,
        _: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let now = self.inner.clock.elapsed();
        let mut tables = self.inner.tables();
        let renewed = leases.iter().map(|lease| match tables.find_lease_mut(lease) {
            Some(row) => {
                row.until = Some(now + ttl);
                Renewal::Renewed
            }
            None => Renewal::Lost,
        });
        Ok(Heartbeat { renewals: renewed.collect(), news: None })
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        if let Some(row) = self.inner.tables().find_lease_mut(lease) {
            row.until = None;
        }
        Ok(())
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let now = self.inner.clock.elapsed();
        let tables = self.inner.tables();
        let rows = tables.leases.get(group).into_iter().flatten();
        let infos = rows.map(|(partition, row)| LeaseInfo {
            partition: partition.clone(),
            holder: row.holder.clone(),
            epoch: row.epoch,
            remaining: row.remaining(now),
        });
        Ok(infos.collect())
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        let mut tables = self.inner.tables();
        let now = self.inner.clock.elapsed();
        let until = tables.rates.entry(consumer.clone()).or_default();
        let ahead = until.saturating_sub(now).min(max_ahead).saturating_add(cost);
        *until = now.saturating_add(ahead);
        Ok(Some(ahead))
    }
}
