//! Stores leases and the list of live relays, and fences every write under a lease.
//!
//! Invariant: each acquisition raises the epoch, and only the newest, unreleased epoch may write.
//! The writing statement checks the epoch under a lock that a take-over has to wait for; only
//! pruning checks without that lock. Only the database's clock decides expiry.

use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::{LeaseKey, fenced_error, to_duration, to_i64};
use postrider_core::{
    Acquired, ConsumerName, Epoch, Error, GroupName, Heartbeat, HeldLease, LeaseInfo, Leases, News,
    PartitionId, RelayId, Renewal, Result,
};
use postrider_postgres_session::Frequency::{Often, Urgent};
use postrider_postgres_session::{Param, ReadCell, only_row, to_column};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::PostgresStore;

/// Expands to the first `WITH` query of a write under a lease. `$1` to `$4` are the lease's group,
/// partition, holder and epoch. `fence` has one row while the lease is the newest, and none
/// otherwise, so the write must join its rows with `fence`.
///
/// `FOR SHARE` waits for a take-over in progress and then checks the row again, whatever the
/// statement's snapshot shows. A later take-over has to wait until the write has committed. A
/// shared lock is enough, and lets the sinks of one partition write at the same time.
#[macro_export]
macro_rules! __fence {
    () => {
        "fence AS MATERIALIZED (SELECT 1 AS held FROM {schema}.lease
            WHERE outbox = {outbox_text} AND group_name = $1 AND partition = $2 AND holder = $3
                AND epoch = $4 AND NOT released
            FOR SHARE)"
    };
}
pub use __fence as fence;

/// Acquires a lease and returns its epoch, or returns the current holder and its remaining time. If
/// two relays find the lease free, the second waits for the row's lock and then finds the lease
/// taken, because `ON CONFLICT` checks the row's latest version.
const ACQUIRE: &str = "WITH taken AS (
        INSERT INTO {schema}.lease AS l
            (outbox, group_name, partition, holder, epoch, released, expires_at)
        VALUES ({outbox_text}, $1, $2, $3, 1, false,
            clock_timestamp() + $4 * interval '1 millisecond')
        ON CONFLICT (outbox, group_name, partition) DO UPDATE SET holder = excluded.holder,
            epoch = l.epoch + 1, released = false,
            expires_at = clock_timestamp() + $4 * interval '1 millisecond'
        WHERE l.released OR l.expires_at <= clock_timestamp() OR l.holder = excluded.holder
        RETURNING epoch)
    SELECT epoch, NULL::text, NULL::bigint FROM taken
    UNION ALL
    SELECT NULL, l.holder, (extract(epoch FROM l.expires_at - clock_timestamp()) * 1000)::bigint
    FROM {schema}.lease AS l
    WHERE l.outbox = {outbox_text} AND l.group_name = $1 AND l.partition = $2
        AND NOT EXISTS (SELECT FROM taken)";

/// Renews all leases of one relay, and its row in the list of relays unless it has left the group.
/// Locks these rows, and checks each lease again under its lock.
///
/// It also returns, as of the statement's start, the live relays, whether a dead letter is
/// requeued, and the revision. If the clock was set back, it lists no relay, so that the caller
/// runs [`JOIN`].
const RENEW: &str = "WITH asked AS (
        SELECT * FROM unnest($1::text[], $2::text[], $3::text[], $4::bigint[])
            WITH ORDINALITY AS a (group_name, partition, holder, epoch, place)),
    renewed AS (
        UPDATE {schema}.lease AS l
        SET expires_at = clock_timestamp() + $5 * interval '1 millisecond'
        FROM asked AS a
        WHERE l.outbox = {outbox_text} AND l.group_name = a.group_name
            AND l.partition = a.partition AND l.holder = a.holder AND l.epoch = a.epoch
            AND NOT l.released
        RETURNING l.group_name, l.partition, l.holder, l.epoch),
    alive AS (
        UPDATE {schema}.relay AS r
        SET expires_at = clock_timestamp() + $5 * interval '1 millisecond', ttl_ms = $5
        FROM (SELECT DISTINCT group_name, holder FROM renewed) AS h
        WHERE r.outbox = {outbox_text} AND r.group_name = h.group_name AND r.relay = h.holder)
    SELECT ARRAY(SELECT a.place FROM asked AS a
            JOIN renewed USING (group_name, partition, holder, epoch)),
        ARRAY(SELECT r.relay FROM {schema}.relay AS r
            WHERE r.outbox = {outbox_text} AND r.group_name = $6
                AND (r.expires_at > clock_timestamp() OR r.relay IN (SELECT holder FROM renewed))
                AND NOT EXISTS (SELECT FROM {schema}.relay AS a
                    WHERE a.outbox = {outbox_text} AND a.group_name = $6
                        AND a.expires_at > clock_timestamp() + a.ttl_ms * interval '1 millisecond')
            ORDER BY r.relay),
        EXISTS (SELECT FROM {schema}.dead_letter AS d
            WHERE d.outbox = {outbox_text} AND d.state = 'requeued'),
        (SELECT coalesce(max(h.number), 0) FROM {schema}.history AS h
            WHERE h.outbox = {outbox_text})
        + coalesce((SELECT w.version FROM {schema}.relay_record AS w
            WHERE w.outbox = {outbox_text} AND w.kind = 'wanted' AND w.name = 'wanted'), 0)";

/// Registers a relay and returns the live relays. It writes only if less than half of the relay's
/// time to live is left, since renewing leases also extends that time. When it writes, it also
/// deletes the rows of expired relays.
///
/// A relay is `ahead` if the clock was set back since its last renewal. It and its leases then get
/// their time to live from now, or a dead relay would keep them until the clock has caught up.
const JOIN: &str = "WITH ahead AS MATERIALIZED (
        SELECT relay, clock_timestamp() + ttl_ms * interval '1 millisecond' AS until
        FROM {schema}.relay WHERE outbox = {outbox_text} AND group_name = $1
            AND expires_at > clock_timestamp() + ttl_ms * interval '1 millisecond'),
    cut_relays AS (
        UPDATE {schema}.relay AS r SET expires_at = a.until FROM ahead AS a
        WHERE r.outbox = {outbox_text} AND r.group_name = $1 AND r.relay = a.relay
            AND r.relay <> $2),
    cut_leases AS (
        UPDATE {schema}.lease AS l SET expires_at = a.until FROM ahead AS a
        WHERE l.outbox = {outbox_text} AND l.group_name = $1 AND l.holder = a.relay
            AND l.expires_at > a.until),
    due AS MATERIALIZED (
        SELECT 1 AS due WHERE $2 IN (SELECT relay FROM ahead) OR NOT EXISTS (
            SELECT FROM {schema}.relay
            WHERE outbox = {outbox_text} AND group_name = $1 AND relay = $2 AND ttl_ms = $3
                AND expires_at > clock_timestamp() + $3 / 2 * interval '1 millisecond')),
    joined AS (
        INSERT INTO {schema}.relay (outbox, group_name, relay, expires_at, ttl_ms)
        SELECT {outbox_text}, $1, $2, clock_timestamp() + $3 * interval '1 millisecond', $3 FROM due
        ON CONFLICT (outbox, group_name, relay) DO UPDATE
            SET expires_at = excluded.expires_at, ttl_ms = excluded.ttl_ms),
    gone AS (
        DELETE FROM {schema}.relay USING due
        WHERE outbox = {outbox_text} AND group_name = $1 AND relay <> $2
            AND expires_at <= clock_timestamp())
    SELECT relay FROM {schema}.relay
    WHERE outbox = {outbox_text} AND group_name = $1 AND expires_at > clock_timestamp()
    UNION SELECT $2 COLLATE \"C\"
    ORDER BY 1";

const RELAYS: &str = "SELECT relay FROM {schema}.relay
    WHERE outbox = {outbox_text} AND group_name = $1 AND expires_at > clock_timestamp() ORDER BY 1";

const LEAVE: &str = "DELETE FROM {schema}.relay
    WHERE outbox = {outbox_text} AND group_name = $1 AND relay = $2";

/// Marks a lease as released. The row stays, because its epoch must never repeat.
const RELEASE: &str = "UPDATE {schema}.lease SET released = true
    WHERE outbox = {outbox_text} AND group_name = $1 AND partition = $2 AND holder = $3
        AND epoch = $4";

const LIST: &str = "SELECT partition, holder, epoch, CASE WHEN released THEN 0
        ELSE (extract(epoch FROM expires_at - clock_timestamp()) * 1000)::bigint END
    FROM {schema}.lease WHERE outbox = {outbox_text} AND group_name = $1 ORDER BY partition";

/// Reserves sending time for a rate-limited sink. Locks the consumer's row, and reads the clock
/// under that lock. The commit does not wait for the disk, so a crash loses the latest
/// reservations.
const RESERVE_RATE: &str = "INSERT INTO {schema}.sink_rate AS r (outbox, consumer, at_us, ahead_us)
    VALUES ({outbox_text}, $1, extract(epoch FROM clock_timestamp()) * 1000000, $2)
    ON CONFLICT (outbox, consumer) DO UPDATE SET (at_us, ahead_us) = (
        SELECT now_us, least(greatest(r.at_us + r.ahead_us - now_us, 0), $3) + $2
        FROM int8(extract(epoch FROM clock_timestamp()) * 1000000) AS now_us)
    RETURNING ahead_us, set_config('synchronous_commit', 'off', true)";

/// How often [`ACQUIRE`] is tried. It returns no row if another relay inserts the lease meanwhile.
const ACQUIRE_TRIES: usize = 3;

/// Returns the four parameters of [`fence!`], followed by the statement's `own` parameters.
pub(crate) fn bind_lease<'a>(key: &'a LeaseKey<'_>, own: &[Param<'a>]) -> Vec<Param<'a>> {
    let mut params: Vec<Param<'a>> = vec![
        (&key.group, Type::TEXT),
        (&key.partition, Type::TEXT),
        (&key.holder, Type::TEXT),
        (&key.epoch, Type::INT8),
    ];
    params.extend_from_slice(own);
    params
}

/// Fails if the first column of a fenced statement's answer, the number of leases found, is 0.
pub(crate) fn check_fence(rows: &[Row], lease: &HeldLease) -> Result<()> {
    match rows.first() {
        Some(row) if row.cell::<i64>(0)? > 0 => Ok(()),
        _ => Err(fenced_error(lease)),
    }
}

/// Converts a time to live to milliseconds, as a float, because SQL multiplies an interval by it.
fn ttl_ms(ttl: Duration) -> f64 {
    ttl.as_secs_f64() * 1_000.0
}

#[async_trait]
impl Leases for PostgresStore {
    async fn join(
        &self,
        group: &GroupName,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Vec<RelayId>> {
        let params: [Param<'_>; 3] = [
            (&group.as_str(), Type::TEXT),
            (&relay.as_str(), Type::TEXT),
            (&ttl_ms(ttl), Type::FLOAT8),
        ];
        let rows = self.query_with("join the group", JOIN, &params, Urgent).await?;
        rows.iter().map(|row| RelayId::new(row.cell::<&str>(0)?)).collect()
    }

    async fn relays(&self, group: &GroupName) -> Result<Vec<RelayId>> {
        let rows = self.query("list the relays", RELAYS, &[(&group.as_str(), Type::TEXT)]).await?;
        rows.iter().map(|row| RelayId::new(row.cell::<&str>(0)?)).collect()
    }

    async fn leave(&self, group: &GroupName, relay: &RelayId) -> Result<()> {
        let params: [Param<'_>; 2] = [(&group.as_str(), Type::TEXT), (&relay.as_str(), Type::TEXT)];
        self.query_with("leave the group", LEAVE, &params, Urgent).await.map(drop)
    }

    async fn acquire(
        &self,
        group: &GroupName,
        partition: &PartitionId,
        relay: &RelayId,
        ttl: Duration,
    ) -> Result<Acquired> {
        let action = "acquire the lease";
        let params: [Param<'_>; 4] = [
            (&group.as_str(), Type::TEXT),
            (&partition.as_str(), Type::TEXT),
            (&relay.as_str(), Type::TEXT),
            (&ttl_ms(ttl), Type::FLOAT8),
        ];
        for _ in 0..ACQUIRE_TRIES {
            let copies = self.inner.connections.copies();
            let since = copies.number();
            let rows = self.query_with(action, ACQUIRE, &params, Urgent).await?;
            let Some(row) = rows.first() else {
                // Another relay inserted the lease after this statement took its snapshot.
                continue;
            };
            if let Some(epoch) = row.cell::<Option<i64>>(0)? {
                let lease = HeldLease::granted(
                    group.clone(),
                    partition.clone(),
                    relay.clone(),
                    Epoch::new(epoch.unsigned_abs()),
                );
                copies.record_lease(&lease, since);
                return Ok(Acquired::Held(lease));
            }
            let holder = RelayId::new(row.cell::<&str>(1)?)?;
            return Ok(Acquired::Busy { holder, remaining: to_duration(row.cell(2)?) });
        }
        Err(Error::transient(format!(
            "{action}: other relays are acquiring this lease at the same time; try again"
        )))
    }

    async fn heartbeat(
        &self,
        group: &GroupName,
        leases: &[&HeldLease],
        ttl: Duration,
    ) -> Result<Heartbeat> {
        let keys = to_column(leases, |lease| LeaseKey::from_lease(lease));
        let params: [Param<'_>; 6] = [
            (&to_column(&keys, |key| key.group), Type::TEXT_ARRAY),
            (&to_column(&keys, |key| key.partition), Type::TEXT_ARRAY),
            (&to_column(&keys, |key| key.holder), Type::TEXT_ARRAY),
            (&to_column(&keys, |key| key.epoch), Type::INT8_ARRAY),
            (&ttl_ms(ttl), Type::FLOAT8),
            (&group.as_str(), Type::TEXT),
        ];
        let rows = self.query_with("renew the leases", RENEW, &params, Urgent).await?;
        let row = only_row(&rows)?;
        let renewed: Vec<i64> = row.cell(0)?;
        // A lease counts as lost if an earlier copy of the database granted it.
        let copies = self.inner.connections.copies();
        let answer = |(ordinal, lease): (i64, &&HeldLease)| {
            if renewed.contains(&ordinal) && !copies.is_stale(lease) {
                Renewal::Renewed
            } else {
                Renewal::Lost
            }
        };
        let renewals: Vec<_> = (1..).zip(leases).map(answer).collect();
        if renewals.contains(&Renewal::Lost) {
            // The cause may be a reset of the outbox, which also deletes events that are cached.
            self.inner.chunks.clear();
        }
        let relays = row.cell::<Vec<&str>>(1)?.into_iter().map(RelayId::new);
        let revision = Some(row.cell::<i64>(3)?.unsigned_abs());
        let news =
            News { relays: relays.collect::<Result<_>>()?, requeued: row.cell(2)?, revision };
        Ok(Heartbeat { renewals, news: Some(news) })
    }

    async fn release(&self, lease: &HeldLease) -> Result<()> {
        let key = LeaseKey::from_lease(lease);
        self.query_with("release the lease", RELEASE, &bind_lease(&key, &[]), Urgent)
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
        let params: [Param<'_>; 3] =
            [(&consumer.as_str(), Type::TEXT), (&cost, Type::INT8), (&max_ahead, Type::INT8)];
        let rows = self.query_with("reserve the rate", RESERVE_RATE, &params, Often).await?;
        Ok(Some(Duration::from_micros(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())))
    }

    async fn leases(&self, group: &GroupName) -> Result<Vec<LeaseInfo>> {
        let params: [Param<'_>; 1] = [(&group.as_str(), Type::TEXT)];
        let rows = self.query("list the leases", LIST, &params).await?;
        let info = |row: &Row| {
            Ok(LeaseInfo {
                partition: PartitionId::new(row.cell::<&str>(0)?)?,
                holder: RelayId::new(row.cell::<&str>(1)?)?,
                epoch: Epoch::new(row.cell::<i64>(2)?.unsigned_abs()),
                remaining: to_duration(row.cell(3)?),
            })
        };
        rows.iter().map(info).collect()
    }
}
