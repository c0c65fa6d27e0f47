//! Stores leases and the list of live relays, using the database's clock.
//!
//! Heartbeats and joins run without a transaction. No lock outlasts its statement, so relays do
//! not deadlock there.
//!
//! Invariant: each acquisition raises the epoch. Only the holder of the newest epoch may write,
//! until it releases the lease.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::{LeaseKey, to_duration, to_i64};
use postrider_core::{
    Acquired, ConsumerName, Epoch, Error, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases, News,
    PartitionId, RelayId, Renewal, Result,
};
use serde::Serialize;
use tiberius::Row;

use crate::connections::{Param, Purpose};
use crate::error::short_answer_error;
use crate::names::check_no_trailing_space;
use crate::row::{get_number, get_optional_number, get_optional_text, get_text};
use crate::{SqlServerStore, sql, take_last_row};

/// Longest name of a partition that fits its column.
const MAX_PARTITION_CHARS: usize = 32;

/// Converts a time to live to milliseconds that fit a SQL `int`: up to 24 days.
fn to_ttl_ms(ttl: Duration) -> i32 {
    i32::try_from(ttl.as_millis()).unwrap_or(i32::MAX)
}

fn check(group: &GroupName, partition: &PartitionId, relay: &RelayId) -> Result<()> {
    check_no_trailing_space("group", group.as_str())?;
    check_no_trailing_space("relay id", relay.as_str())?;
    check_no_trailing_space("partition", partition.as_str())?;
    if partition.as_str().encode_utf16().count() > MAX_PARTITION_CHARS {
        return Err(Error::permanent(format!(
            "the name of partition {partition} is longer than {MAX_PARTITION_CHARS} characters; \
             it belongs to another kind of source"
        )));
    }
    Ok(())
}

/// A lease as `lease_heartbeat.sql` reads it.
#[derive(Serialize)]
struct LeaseRow<'a> {
    n: usize,
    g: &'a str,
    p: &'a str,
    h: &'a str,
    e: i64,
}

fn decode_relays(rows: &[Row]) -> Result<Vec<RelayId>> {
    rows.iter().map(|row| RelayId::new(get_text(row, 0, "relay")?)).collect()
}

impl SqlServerStore {
    async fn renew_all(&self, leases: &[&HeldLease], ttl: Duration) -> Result<Heartbeat> {
        let held = leases.iter().enumerate().map(|(n, lease)| {
            let LeaseKey { group, partition, holder, epoch } = LeaseKey::from_lease(lease);
            LeaseRow { n, g: group, p: partition, h: holder, e: epoch }
        });
        let held = serde_json::to_string(&held.collect::<Vec<_>>()).expect("texts serialise");
        let group = leases.first().map_or("", |lease| lease.group().as_str());
        let ttl = to_ttl_ms(ttl);
        let params: [Param<'_>; 3] = [&held, &ttl, &group];
        let action = "renew the leases";
        let sets = self.run_for(Purpose::Lease, action, sql::LEASE_HEARTBEAT, &params).await?;
        let [renewed, live, news] = &sets[..] else { return Err(short_answer_error(action)) };
        let mut renewals = vec![Renewal::Lost; leases.len()];
        for row in renewed {
            let n = usize::try_from(get_number(row, 0, "n")?).ok();
            let renewal =
                n.and_then(|n| renewals.get_mut(n)).ok_or_else(|| short_answer_error(action))?;
            *renewal = Renewal::Renewed;
        }
        let news = news.first().ok_or_else(|| short_answer_error(action))?;
        let requeued = get_number(news, 0, "requeued")? != 0;
        let revision = Some(get_number(news, 1, "revision")?.unsigned_abs());
        Ok(Heartbeat {
            renewals,
            news: Some(News { relays: decode_relays(live)?, requeued, revision }),
        })
    }
}

#[async_trait]
impl Leases for SqlServerStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        check_no_trailing_space("group", group.as_str())?;
        check_no_trailing_space("relay id", relay.as_str())?;
        let ttl = to_ttl_ms(ttl);
        let params: [Param<'_>; 3] = [&group.as_str(), &relay.as_str(), &ttl];
        let sets = self.run_for(Purpose::Lease, "join the group", sql::LEASE_JOIN, &params).await?;
        decode_relays(sets.first().map_or(&[], Vec::as_slice))
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        decode_relays(&self.select("list the relays", sql::LEASE_RELAYS, &[&group.as_str()]).await?)
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        let params: [Param<'_>; 2] = [&group.as_str(), &relay.as_str()];
        self.run_for(Purpose::Lease, "leave the group", sql::LEASE_LEAVE, &params).await.map(drop)
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        check(group, partition, relay)?;
        let action = "acquire the lease";
        let ttl = i64::from(to_ttl_ms(ttl));
        let params: [Param<'_>; 4] = [&group.as_str(), &partition.as_str(), &relay.as_str(), &ttl];
        let sets = self.run_for(Purpose::Lease, action, sql::LEASE_ACQUIRE, &params).await?;
        let row = take_last_row(action, sets)?;
        if let Some(epoch) = get_optional_number(&row, 0, "epoch")? {
            let epoch = Epoch::new(epoch.unsigned_abs());
            let lease = HeldLease::granted(group.clone(), partition.clone(), relay.clone(), epoch);
            return Ok(Acquired::Held(lease));
        }
        let holder =
            get_optional_text(&row, 1, "holder")?.ok_or_else(|| short_answer_error(action))?;
        let remaining = to_duration(get_optional_number(&row, 2, "remaining_ms")?.unwrap_or(0));
        Ok(Acquired::Busy { holder: RelayId::new(holder)?, remaining })
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let Some(first) = leases.first() else {
            return Ok(Heartbeat { renewals: Vec::new(), news: None });
        };
        let heartbeat = self.renew_all(leases, ttl).await?;
        // The statement reads the news of the first lease's group.
        Ok(if first.group() == group { heartbeat } else { Heartbeat { news: None, ..heartbeat } })
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        let LeaseKey { group, partition, holder, epoch } = LeaseKey::from_lease(lease);
        let params: [Param<'_>; 4] = [&group, &partition, &holder, &epoch];
        self.run_for(Purpose::Lease, "release the lease", sql::LEASE_RELEASE, &params)
            .await
            .map(drop)
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        let [cost, max_ahead] = [cost, max_ahead].map(|time| to_i64(time.as_micros()));
        check_no_trailing_space("consumer", consumer.as_str())?;
        let params: [Param<'_>; 3] = [&consumer.as_str(), &cost, &max_ahead];
        let row = self.read_row("reserve the rate", sql::RATE_RESERVE, &params).await?;
        Ok(Some(Duration::from_micros(get_number(&row, 0, "ahead_us")?.unsigned_abs())))
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let rows = self.select("list the leases", sql::LEASE_LIST, &[&group.as_str()]).await?;
        rows.iter()
            .map(|row| {
                Ok(LeaseInfo {
                    partition: PartitionId::new(get_text(row, 0, "partition")?)?,
                    holder: RelayId::new(get_text(row, 1, "holder")?)?,
                    epoch: Epoch::new(get_number(row, 2, "epoch")?.unsigned_abs()),
                    remaining: to_duration(get_number(row, 3, "remaining_ms")?),
                })
            })
            .collect()
    }
}
