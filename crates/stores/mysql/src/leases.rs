//! Stores leases, the live relays and the sinks' rate reservations, and fences every write under a
//! lease.
//!
//! Invariant: a write commits only while it locks its lease's row. That row must have the writer's
//! epoch, and its column `writes` must count every write that the database has acknowledged under
//! that epoch. A lower count shows that a failover or restore has lost writes.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use mysql_async::Value;
use postrider_core::store::{LeaseKey, fenced_error, to_duration, to_i64};
use postrider_core::{
    Acquired, ConsumerName, Epoch, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases, News,
    PartitionId, RelayId, Renewal, Result,
};

use crate::connections::Session;
use crate::error::{NO_COLUMN, has_number};
use crate::row::{NOW, NOW_US, Row, values};
use crate::store::MySqlStore;

const IS_HELD: &str = "group_name = ? AND partition_id = ? AND holder = ? AND epoch = ?
    AND writes >= ? AND expires_ms > 0";

fn to_values(lease: &HeldLease, writes: u64) -> Vec<Value> {
    let key = LeaseKey::from_lease(lease);
    values![key.group, key.partition, key.holder, key.epoch, writes]
}

fn select_leases() -> String {
    format!(
        "SELECT partition_id, holder, epoch, expires_ms - {NOW} FROM postrider_leases
        WHERE group_name = ?"
    )
}

fn read_lease(row: &Row) -> Result<LeaseInfo> {
    Ok(LeaseInfo {
        partition: row.read_name(0)?,
        holder: row.read_name(1)?,
        epoch: Epoch::new(row.read_count(2)?),
        remaining: to_duration(row.read_signed(3)?),
    })
}

/// Returns the value that the last statement passed to `LAST_INSERT_ID(…)`. If the table has a
/// trigger, the server's answer lacks that value, and `sql` reads it from the table instead.
async fn read_last_insert_id(
    session: &mut Session<'_>,
    sql: &str,
    values: Vec<Value>,
) -> Result<u64> {
    match session.driver().last_insert_id() {
        Some(number) => Ok(number),
        None => session.query_one(sql, values).await?.read_count(0),
    }
}

/// Limits the expiry of relays, and of their leases, to one time to live from now. An expiry
/// further ahead shows that the database's clock was set back. Locks rows only if a relay has such
/// an expiry.
async fn cap_expiries(session: &mut Session<'_>, group: &GroupName) -> Result<()> {
    let is_ahead = format!("r.group_name = ? AND r.expires_ms > {NOW} + r.ttl_ms");
    let sql = format!("SELECT 1 FROM postrider_relays r WHERE {is_ahead}");
    if session.query(&sql, values![group.as_str()]).await?.is_empty() {
        return Ok(());
    }
    let sql = format!(
        "UPDATE postrider_relays r
        LEFT JOIN postrider_leases l ON l.group_name = r.group_name AND l.holder = r.relay_id
        SET r.expires_ms = {NOW} + r.ttl_ms, l.expires_ms = LEAST(l.expires_ms, {NOW} + r.ttl_ms)
        WHERE {is_ahead}"
    );
    session.execute(&sql, values![group.as_str()]).await.map(drop)
}

impl MySqlStore {
    /// Commits if the lease is still held. The lease's row is locked last, so that a long write
    /// does not keep a renewal waiting. That is safe, because a new holder sees none of the write
    /// before the commit.
    pub(crate) async fn commit_fenced(
        &self,
        mut session: Session<'_>,
        lease: &HeldLease,
    ) -> Result<()> {
        let writes = self.pass_fence(&mut session, lease).await?;
        session.commit().await?;
        self.losses().record_writes(lease, writes);
        Ok(())
    }

    /// Checks that the lease is still held, locks its row, and returns the new count of its writes.
    pub(crate) async fn pass_fence(
        &self,
        session: &mut Session<'_>,
        lease: &HeldLease,
    ) -> Result<u64> {
        let values = to_values(lease, self.losses().count_writes(lease));
        let sql = format!(
            "UPDATE postrider_leases SET writes = LAST_INSERT_ID(writes + 1) WHERE {IS_HELD}"
        );
        if session.execute(&sql, values.clone()).await? != 1 {
            return Err(fenced_error(lease));
        }
        let sql = format!("SELECT writes FROM postrider_leases WHERE {IS_HELD}");
        read_last_insert_id(session, &sql, values).await
    }

    /// Keeps `relay` among the live relays, and reads the news. Locks only that relay's row. If the
    /// clock was set back, it lists no relay, so that the caller joins again and caps the expiries.
    async fn read_news(&self, group: &GroupName, relay: &RelayId, ttl: Duration) -> Result<News> {
        let mut session = self.inner.lease_pool.take("read the news").await?;
        let ttl = to_i64(ttl.as_millis());
        let sql = format!(
            "UPDATE postrider_relays SET expires_ms = {NOW} + ?, ttl_ms = ?
            WHERE group_name = ? AND relay_id = ?"
        );
        session.execute(&sql, values![ttl, ttl, group.as_str(), relay.as_str()]).await?;
        let sql = format!(
            "SELECT r.relay_id, COALESCE(r.expires_ms <= {NOW} + r.ttl_ms, r.relay_id IS NOT NULL),
                EXISTS (SELECT 1 FROM postrider_dead_letters WHERE state = 'requeued'), h.newest
            FROM (SELECT COALESCE(MAX(number), 0) + (SELECT COALESCE(MAX(version), 0)
                FROM postrider_records WHERE kind = 'wanted') AS newest FROM postrider_history) h
            LEFT JOIN postrider_relays r ON r.group_name = ? AND r.expires_ms > {NOW}
            ORDER BY r.relay_id"
        );
        let mut news = News { relays: Vec::new(), requeued: false, revision: None };
        for row in session.query(&sql, values![group.as_str()]).await? {
            news.requeued = row.read_flag(2)?;
            news.revision = Some(row.read_count(3)?);
            if !row.read_flag(1)? {
                news.relays.clear();
                break;
            }
            news.relays.push(row.read_name(0)?);
        }
        Ok(news)
    }

    /// Returns the condition that finds those of `leases` that are still held, and adds its
    /// `values`. It is `IS_HELD` without repetitions, because MariaDB copies its text into the
    /// binlog.
    fn format_held(&self, leases: &[&HeldLease], values: &mut Vec<Value>) -> String {
        let mut holders = Vec::new();
        for held in leases.chunk_by(|a, b| a.group() == b.group() && a.holder() == b.holder()) {
            let any = vec!["partition_id=? AND epoch=? AND writes>=?"; held.len()].join(" OR ");
            holders.push(format!("group_name=? AND holder=? AND ({any})"));
            values.extend(values![held[0].group().as_str(), held[0].holder().as_str()]);
            for lease in held {
                let key = LeaseKey::from_lease(lease);
                values.extend(values![key.partition, key.epoch, self.losses().count_writes(lease)]);
            }
        }
        format!("expires_ms > 0 AND ({})", holders.join(" OR "))
    }

    /// Locks those of one group's leases that are still held, and returns each one's count of
    /// writes.
    pub(crate) async fn lock_held(
        &self,
        session: &mut Session<'_>,
        leases: &[&HeldLease],
    ) -> Result<HashMap<PartitionId, u64>> {
        if leases.is_empty() {
            return Ok(HashMap::new());
        }
        let mut values = Vec::new();
        let is_held = self.format_held(leases, &mut values);
        let sql = format!(
            "SELECT partition_id, writes FROM postrider_leases FORCE INDEX (PRIMARY)
            WHERE {is_held} FOR UPDATE"
        );
        let rows = session.query(&sql, values).await?;
        rows.iter().map(|row| Ok((row.read_name(0)?, row.read_count(1)?))).collect()
    }

    /// Renews the leases in one statement, and returns whether all were renewed.
    async fn renew_all(&self, leases: &[&HeldLease], ttl: Duration) -> Result<bool> {
        let mut values = values![to_i64(ttl.as_millis())];
        let is_held = self.format_held(leases, &mut values);
        let sql = format!("UPDATE postrider_leases SET expires_ms = {NOW} + ? WHERE {is_held}");
        let mut session = self.inner.lease_pool.take("renew the leases").await?;
        Ok(session.execute(&sql, values).await? == leases.len() as u64)
    }

    async fn renew_leases(&self, leases: &[&HeldLease], ttl: Duration) -> Result<Vec<Renewal>> {
        let mut renewals = vec![Renewal::Renewed; leases.len()];
        if !leases.is_empty() && !self.renew_all(leases, ttl).await? {
            for (lease, renewal) in leases.iter().zip(&mut renewals) {
                if !self.renew_all(&[*lease], ttl).await? {
                    *renewal = Renewal::Lost;
                }
            }
        }
        Ok(renewals)
    }
}

#[async_trait]
impl Leases for MySqlStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        let mut session = self.connect_reserved("join the group").await?;
        let ttl = to_i64(ttl.as_millis());
        let times = match cap_expiries(&mut session, group).await {
            // The tables of version 1 do not record a relay's time to live.
            Err(error) if has_number(&error, NO_COLUMN) => format!("expires_ms = {NOW} + {ttl}"),
            result => result.map(|()| format!("expires_ms = {NOW} + {ttl}, ttl_ms = {ttl}"))?,
        };
        let sql = format!(
            "INSERT INTO postrider_relays SET group_name = ?, relay_id = ?, {times}
            ON DUPLICATE KEY UPDATE {times}"
        );
        // MySQL counts an insert as one affected row, and an update as two. A relay that joins for
        // the first time deletes the expired rows of relays that have crashed.
        if session.execute(&sql, values![group.as_str(), relay.as_str()]).await? == 1 {
            let sql = format!("DELETE FROM postrider_relays WHERE expires_ms < {NOW}");
            session.execute(&sql, Vec::new()).await?;
        }
        drop(session);
        let mut relays = self.relays(group).await?;
        if let Err(at) = relays.binary_search_by(|other| other.as_str().cmp(relay.as_str())) {
            relays.insert(at, relay.clone());
        }
        Ok(relays)
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        let mut session = self.connect_reserved("list the relays").await?;
        let sql = format!(
            "SELECT relay_id FROM postrider_relays WHERE group_name = ? AND expires_ms > {NOW}
            ORDER BY relay_id"
        );
        let rows = session.query(&sql, values![group.as_str()]).await?;
        rows.iter().map(|row| row.read_name(0)).collect()
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        let mut session = self.connect_reserved("leave the group").await?;
        let sql = "DELETE FROM postrider_relays WHERE group_name = ? AND relay_id = ?";
        session.execute(sql, values![group.as_str(), relay.as_str()]).await.map(drop)
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let mut session = self.begin_reserved("acquire the lease").await?;
        let key = values![group.as_str(), partition.as_str()];
        // This statement creates the row if it is missing, and locks it in either case.
        let sql = "INSERT INTO postrider_leases
            (group_name, partition_id, holder, epoch, writes, expires_ms) VALUES (?, ?, ?, 0, 0, 0)
            ON DUPLICATE KEY UPDATE epoch = epoch";
        session.execute(sql, [key.clone(), values![relay.as_str()]].concat()).await?;
        let sql = select_leases() + " AND partition_id = ?";
        let last = read_lease(&session.query_one(&sql, key.clone()).await?)?;
        if last.holder != *relay && !last.remaining.is_zero() {
            session.commit().await?;
            return Ok(Acquired::Busy { holder: last.holder, remaining: last.remaining });
        }
        // The new epoch must also exceed the last epoch that this process held, which a failover
        // may have lost.
        let epoch = last.epoch.get().max(self.losses().find_lease(group, partition).0) + 1;
        let sql = format!(
            "UPDATE postrider_leases SET holder = ?, epoch = ?, writes = 0, expires_ms = {NOW} + ?
            WHERE group_name = ? AND partition_id = ?"
        );
        let values = values![relay.as_str(), epoch, to_i64(ttl.as_millis())];
        session.execute(&sql, [values, key].concat()).await?;
        session.commit().await?;
        let epoch = Epoch::new(epoch);
        let lease = HeldLease::granted(group.clone(), partition.clone(), relay.clone(), epoch);
        self.losses().record_writes(&lease, 0);
        Ok(Acquired::Held(lease))
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let renewals = self.renew_leases(leases, ttl).await?;
        // A failure must not cost the leases. Without news, the relay asks separately.
        let news = match leases.iter().zip(&renewals).find(|(_, one)| **one == Renewal::Renewed) {
            Some((lease, _)) => self.read_news(group, lease.holder(), ttl).await.ok(),
            None => None,
        };
        Ok(Heartbeat { renewals, news })
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        let mut session = self.connect_reserved("release the lease").await?;
        let sql = format!("UPDATE postrider_leases SET expires_ms = 0 WHERE {IS_HELD}");
        session.execute(&sql, to_values(lease, 0)).await.map(drop)
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let mut session = self.connect("list the leases").await?;
        let sql = select_leases() + " ORDER BY partition_id";
        session.query(&sql, values![group.as_str()]).await?.iter().map(read_lease).collect()
    }

    async fn reserve_rate(
        &self,
        consumer: &ConsumerName,
        cost: Duration,
        max_ahead: Duration,
    ) -> Result<Option<Duration>> {
        let mut session = self.begin("reserve a share of the rate").await?;
        let sql = format!(
            "INSERT INTO postrider_rates (consumer, until_us)
            VALUES (?, {NOW_US} + LAST_INSERT_ID(?)) ON DUPLICATE KEY UPDATE
            until_us = {NOW_US} + LAST_INSERT_ID(LEAST(GREATEST(until_us - {NOW_US}, 0), ?) + ?)"
        );
        let [cost, ahead] = [cost, max_ahead].map(|time| to_i64(time.as_micros()).min(1 << 60));
        session.execute(&sql, values![consumer.as_str(), cost, ahead, cost]).await?;
        let sql = format!("SELECT until_us - {NOW_US} FROM postrider_rates WHERE consumer = ?");
        let ahead = read_last_insert_id(&mut session, &sql, values![consumer.as_str()]).await?;
        session.commit().await?;
        Ok(Some(Duration::from_micros(ahead)))
    }
}
