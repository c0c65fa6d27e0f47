//! Stores leases and the list of live relays, and fences every write under a lease.
//!
//! Invariant: each acquisition raises the epoch, and only the newest, unreleased epoch may write.
//! Only `LeaseTime` decides expiry.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::{fenced_error, to_duration, to_i64};
use postrider_core::{
    Acquired, ConsumerName, Epoch, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases, News,
    PartitionId, RelayId, Renewal, Result,
};
use rusqlite::{Connection, Transaction};

use crate::SqliteStore;
use crate::clock::{LeaseTime, to_ms};
use crate::statements::prepare;

/// Refuses a write under a lease that is not the newest. Called inside the IMMEDIATE transaction
/// of that write, so that nobody can take the lease over in between.
pub(crate) fn fence(tx: &Connection, lease: &HeldLease) -> Result<()> {
    if is_newest(tx, lease)? { Ok(()) } else { Err(fenced_error(lease)) }
}

pub(crate) fn is_newest(tx: &Connection, lease: &HeldLease) -> Result<bool> {
    let sql = "SELECT 1 FROM main.postrider_lease
        WHERE group_name = ?1 AND partition = ?2 AND holder = ?3 AND epoch = ?4
            AND released = 0";
    prepare(tx, "check the lease", sql)?.has_row(to_params(lease))
}

fn to_params(lease: &HeldLease) -> (&str, &str, &str, i64) {
    let epoch = to_i64(lease.epoch().get());
    (lease.group().as_str(), lease.partition().as_str(), lease.holder().as_str(), epoch)
}

/// Shortens the leases and the row of each relay that would expire more than its time to live from
/// now. That happens if leases use the wall clock, as they do outside Linux, and the clock is set
/// back.
const CUT_EXPIRIES: [&str; 2] = [
    "UPDATE main.postrider_lease AS l SET expires_ms = min(l.expires_ms, ?2 + r.ttl_ms)
        FROM main.postrider_relay AS r
        WHERE r.group_name = ?1 AND r.expires_ms > ?2 + r.ttl_ms
            AND l.group_name = ?1 AND l.holder = r.relay",
    "UPDATE main.postrider_relay SET expires_ms = ?2 + ttl_ms
        WHERE group_name = ?1 AND expires_ms > ?2 + ttl_ms",
];

/// Selects whether a dead letter is requeued, and the revision. Takes no lock.
const SELECT_NEWS: &str = "SELECT
    EXISTS (SELECT 1 FROM main.postrider_dead_letter WHERE state = 'requeued'),
    (SELECT coalesce(max(number), 0) FROM main.postrider_history)
        + (SELECT coalesce(max(version), 0) FROM main.postrider_record WHERE kind = 'wanted')";

/// Selects the live relays of group ?1 at the time ?2 of boot ?3. If the clock was set back, it
/// selects none, so that the caller joins again and runs [`CUT_EXPIRIES`].
const SELECT_LIVE_RELAYS: &str = "SELECT relay FROM main.postrider_relay
    WHERE group_name = ?1 AND expires_ms > ?2 AND boot_id = ?3 AND NOT EXISTS (
        SELECT 1 FROM main.postrider_relay WHERE group_name = ?1 AND expires_ms > ?2 + ttl_ms)
    ORDER BY relay";

/// A lease's partition, holder, epoch and remaining milliseconds.
type LeaseRow = (String, String, i64, i64);

/// Selects the [`LeaseRow`]s of group ?1 at the time ?3 of boot ?2. A released lease keeps its row,
/// because its epoch must never repeat. It has no time left, nor has a lease of an earlier boot.
const SELECT_LEASES: &str = "SELECT partition, holder, epoch,
        iif(released OR boot_id <> ?2, 0, expires_ms - ?3)
    FROM main.postrider_lease WHERE group_name = ?1";

fn decode_lease((partition, holder, epoch, remaining_ms): LeaseRow) -> Result<LeaseInfo> {
    Ok(LeaseInfo {
        partition: PartitionId::new(partition)?,
        holder: RelayId::new(holder)?,
        epoch: Epoch::new(epoch.unsigned_abs()),
        remaining: to_duration(remaining_ms),
    })
}

/// Returns a partition's lease, even if it has expired or was released.
pub(crate) fn find_lease(
    tx: &Connection,
    group: &str,
    partition: &str,
    time: &LeaseTime,
) -> Result<Option<LeaseInfo>> {
    let sql = format!("{SELECT_LEASES} AND partition = ?4");
    let values = (group, &*time.boot_id, time.now_ms, partition);
    let row = prepare(tx, "read the lease", &sql)?.find_row(values, |row| row.try_into())?;
    row.map(decode_lease).transpose()
}

fn grant(
    tx: &Transaction<'_>,
    group: &GroupName,
    partition: &PartitionId,
    relay: &RelayId,
    ttl: Duration,
    time: &LeaseTime,
) -> Result<Acquired> {
    let mut epoch = 1;
    if let Some(last) = find_lease(tx, group.as_str(), partition.as_str(), time)? {
        if !last.remaining.is_zero() && last.holder != *relay {
            return Ok(Acquired::Busy { holder: last.holder, remaining: last.remaining });
        }
        // The higher epoch fences every write that the former holder still has in flight.
        epoch = last.epoch.get() + 1;
    }
    let sql = "INSERT INTO main.postrider_lease
            (group_name, partition, holder, epoch, released, expires_ms, boot_id)
        VALUES (?1, ?2, ?3, ?4, 0, ?5, ?6)
        ON CONFLICT (group_name, partition) DO UPDATE SET holder = excluded.holder,
            epoch = excluded.epoch, released = 0, expires_ms = excluded.expires_ms,
            boot_id = excluded.boot_id";
    prepare(tx, "acquire the lease", sql)?.execute((
        group.as_str(),
        partition.as_str(),
        relay.as_str(),
        to_i64(epoch),
        time.now_ms.saturating_add(to_ms(ttl)),
        &*time.boot_id,
    ))?;
    let epoch = Epoch::new(epoch);
    Ok(Acquired::Held(HeldLease::granted(group.clone(), partition.clone(), relay.clone(), epoch)))
}

/// Copies a lease for use on a blocking thread.
pub(crate) fn copy(lease: &HeldLease) -> HeldLease {
    HeldLease::granted(
        lease.group().clone(),
        lease.partition().clone(),
        lease.holder().clone(),
        lease.epoch(),
    )
}

impl SqliteStore {
    /// Runs `work` in a write that has checked `lease`. It gets the lease and the wall clock.
    pub(crate) async fn write_fenced<T: Send + 'static>(
        &self,
        lease: &HeldLease,
        work: impl FnOnce(&Transaction<'_>, &HeldLease, i64) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let lease = copy(lease);
        let now_ms = self.inner.clock.wall_ms();
        self.write_tx(move |tx| fence(tx, &lease).and_then(|()| work(tx, &lease, now_ms))).await
    }
}

/// Extends the leases that are still held, and their holder's place among the live relays.
fn renew(
    tx: &Connection,
    leases: &[HeldLease],
    ttl: Duration,
    time: &LeaseTime,
) -> Result<Vec<Renewal>> {
    let expires_ms = time.now_ms.saturating_add(to_ms(ttl));
    let sql = "UPDATE main.postrider_lease SET expires_ms = ?5, boot_id = ?6
        WHERE group_name = ?1 AND partition = ?2 AND holder = ?3 AND epoch = ?4 AND released = 0";
    let mut statement = prepare(tx, "renew the lease", sql)?;
    let renewed = leases.iter().map(|lease| {
        let (group, partition, holder, epoch) = to_params(lease);
        let values = (group, partition, holder, epoch, expires_ms, &*time.boot_id);
        Ok(match statement.execute(values)? {
            0 => Renewal::Lost,
            _ => Renewal::Renewed,
        })
    });
    let renewals: Vec<_> = renewed.collect::<Result<_>>()?;
    if let Some((lease, _)) = leases.iter().zip(&renewals).find(|(_, it)| **it == Renewal::Renewed)
    {
        let sql = "UPDATE main.postrider_relay SET expires_ms = ?3, ttl_ms = ?4
            WHERE group_name = ?1 AND relay = ?2";
        let (group, _, holder, _) = to_params(lease);
        prepare(tx, "renew the lease", sql)?.execute((group, holder, expires_ms, to_ms(ttl)))?;
    }
    Ok(renewals)
}

fn read_news(tx: &Connection, group: &GroupName, time: &LeaseTime) -> Result<News> {
    let action = "read the news";
    let (requeued, newest): (bool, i64) =
        prepare(tx, action, SELECT_NEWS)?.read_row((), |row| row.try_into())?;
    let values = (group.as_str(), time.now_ms, &*time.boot_id);
    let relays: Vec<String> =
        prepare(tx, action, SELECT_LIVE_RELAYS)?.read_all(values, |row| row.get(0))?;
    let relays = relays.into_iter().map(RelayId::new).collect::<Result<_>>()?;
    Ok(News { relays, requeued, revision: Some(newest.unsigned_abs()) })
}

#[async_trait]
impl Leases for SqliteStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        let group = group.clone();
        let relay = relay.clone();
        let clock = self.inner.clock.clone();
        self.write_tx(move |tx| {
            let action = "join the group";
            // Read the clock under the write lock, so that waiting for the lock does not shorten
            // the time to live.
            let time = clock.lease_time();
            let sql = "DELETE FROM main.postrider_relay
                WHERE group_name = ?1 AND (expires_ms <= ?2 OR boot_id <> ?3)";
            prepare(tx, action, sql)?.execute((group.as_str(), time.now_ms, &*time.boot_id))?;
            for sql in CUT_EXPIRIES {
                prepare(tx, action, sql)?.execute((group.as_str(), time.now_ms))?;
            }
            let expires_ms = time.now_ms.saturating_add(to_ms(ttl));
            let sql = "INSERT OR REPLACE INTO main.postrider_relay
                (group_name, relay, expires_ms, boot_id, ttl_ms) VALUES (?1, ?2, ?3, ?4, ?5)";
            let values = (group.as_str(), relay.as_str(), expires_ms, &*time.boot_id, to_ms(ttl));
            prepare(tx, action, sql)?.execute(values)?;
            let sql = "SELECT relay FROM main.postrider_relay WHERE group_name = ?1 ORDER BY relay";
            let rows = prepare(tx, action, sql)?
                .read_all([group.as_str()], |row| row.get::<_, String>(0))?;
            rows.into_iter().map(RelayId::new).collect()
        })
        .await
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        let group = group.clone();
        let time = self.inner.clock.lease_time();
        self.read_tx(move |tx| {
            let sql = "SELECT relay FROM main.postrider_relay
                WHERE group_name = ?1 AND expires_ms > ?2 AND boot_id = ?3 ORDER BY relay";
            let values = (group.as_str(), time.now_ms, &*time.boot_id);
            let rows: Vec<String> =
                prepare(tx, "list the relays", sql)?.read_all(values, |row| row.get(0))?;
            rows.into_iter().map(RelayId::new).collect()
        })
        .await
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        let group = group.clone();
        let relay = relay.clone();
        self.write_tx(move |tx| {
            let sql = "DELETE FROM main.postrider_relay WHERE group_name = ?1 AND relay = ?2";
            prepare(tx, "leave the group", sql)?.execute((group.as_str(), relay.as_str())).map(drop)
        })
        .await
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let group = group.clone();
        let partition = partition.clone();
        let relay = relay.clone();
        let clock = self.inner.clock.clone();
        self.write_tx(move |tx| grant(tx, &group, &partition, &relay, ttl, &clock.lease_time()))
            .await
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let leases: Vec<HeldLease> = leases.iter().map(|lease| copy(lease)).collect();
        let group = group.clone();
        let clock = self.inner.clock.clone();
        // The news is read on the writing connection too, because slow reads may hold all others.
        self.write_tx(move |tx| {
            let time = clock.lease_time();
            let renewals = renew(tx, &leases, ttl, &time)?;
            // A failure must not cost the leases. Without news, the relay asks separately.
            Ok(Heartbeat { renewals, news: read_news(tx, &group, &time).ok() })
        })
        .await
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        let lease = copy(lease);
        self.write_tx(move |tx| {
            let sql = "UPDATE main.postrider_lease SET released = 1
                       WHERE group_name = ?1 AND partition = ?2 AND holder = ?3 AND epoch = ?4";
            prepare(tx, "release the lease", sql)?.execute(to_params(&lease)).map(drop)
        })
        .await
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let group = group.clone();
        let time = self.inner.clock.lease_time();
        self.read_tx(move |tx| {
            let sql = format!("{SELECT_LEASES} ORDER BY partition");
            let values = (group.as_str(), &*time.boot_id, time.now_ms);
            let rows =
                prepare(tx, "list the leases", &sql)?.read_all(values, |row| row.try_into())?;
            rows.into_iter().map(decode_lease).collect()
        })
        .await
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        let consumer = consumer.clone();
        let clock = self.inner.clock.clone();
        // Each value is limited to a quarter of the `i64` range, so that the sums in SQL can't
        // overflow.
        let [cost_us, max_us] = [cost, max_ahead].map(|time| to_i64(time.as_micros()).min(1 << 61));
        self.write_tx(move |tx| {
            // Read the clock under the write lock, because the result is a delay from that time.
            // With an earlier time, the sink would wait again for as long as the lock took.
            let time = clock.lease_time();
            let sql = "INSERT INTO main.postrider_rate (consumer, boot_id, until_us)
                VALUES (?1, ?2, ?3 + ?4)
                ON CONFLICT (consumer) DO UPDATE SET boot_id = ?2,
                    until_us = iif(boot_id = ?2, min(max(until_us, ?3), ?3 + ?5), ?3) + ?4
                RETURNING until_us - ?3";
            let values = (consumer.as_str(), &*time.boot_id, time.now_ms * 1_000, cost_us, max_us);
            let ahead_us: i64 =
                prepare(tx, "reserve the sink's rate", sql)?.read_row(values, |row| row.get(0))?;
            Ok(Some(Duration::from_micros(ahead_us.unsigned_abs())))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use postrider_core::{Checkpoints, Position, Tally};
    use tokio::sync::oneshot;

    use super::*;
    use crate::SqliteConfig;

    #[tokio::test]
    async fn leases_and_checkpoints_go_on_while_a_slow_read_holds_the_only_reader() {
        let folder = tempfile::tempdir().unwrap();
        let config = SqliteConfig::new(folder.path().join("data.db")).partitions(1).readers(1);
        let store = SqliteStore::open(config).await.unwrap();
        let (began, has_begun) = oneshot::channel();
        let (end, must_end) = oneshot::channel::<()>();
        let read = store.read_tx(move |_| {
            began.send(()).unwrap();
            Ok(must_end.blocking_recv())
        });
        let work = async {
            has_begun.await.unwrap();
            let (group, relay) = (GroupName::new("g").unwrap(), RelayId::new("r").unwrap());
            let (only, ttl) = (PartitionId::numbered(0, 1), Duration::from_secs(600));
            store.join(&group, &relay, ttl).await.unwrap();
            let acquired = store.acquire(&group, &only, &relay, ttl).await.unwrap();
            let Acquired::Held(lease) = acquired else { panic!("there is no other relay") };
            let heartbeat = store.heartbeat(&group, &[&lease], ttl).await.unwrap();
            assert_eq!(heartbeat.renewals, [Renewal::Renewed]);
            assert_eq!(heartbeat.news.unwrap().relays, [relay]);
            let sink = ConsumerName::new("c").unwrap();
            store.advance(&lease, &sink, &Position::START, Tally::default()).await.unwrap();
            store.release(&lease).await.unwrap();
            end.send(()).unwrap();
        };
        let both = async { tokio::join!(read, work) };
        let ended = tokio::time::timeout(Duration::from_secs(60), both).await;
        ended.expect("no call waits for the read").0.unwrap().unwrap();
    }
}
