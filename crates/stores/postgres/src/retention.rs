//! Prunes whole segments of events that every consumer has passed.
//!
//! Invariant: the functions in `outbox/retention.sql` make every decision. Each call is a
//! transaction of its own, so an interrupted pruning leaves the outbox consistent, and the next one
//! continues.

use std::sync::PoisonError;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::{LeaseKey, fenced_error, to_i64};
use postrider_core::{
    DeadLetterId, HeldLease, Position, Pruned, PruningDelay, Result, Retention, RetentionPolicy,
};
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::leases::bind_lease;
use crate::positions::FeedPosition;
use crate::pruning_delay::Blocker;
use crate::{PostgresStore, documents};

/// Checks the lease without locking its row. A relay renews all its leases in one statement, which
/// would otherwise wait for the pruning. A take-over during the call does no harm: pruning needs no
/// lease, and deletes only what every consumer has passed.
const FENCE: &str = "WITH fence AS MATERIALIZED (SELECT 1 AS held FROM {schema}.lease
    WHERE outbox = {outbox_text} AND group_name = $1 AND partition = $2 AND holder = $3
        AND epoch = $4 AND NOT released)";
const NO_FENCE: &str = "WITH fence AS MATERIALIZED (SELECT 1 AS held)";

/// The function that moves the retention horizon. It locks only rows that no other session holds,
/// and only briefly.
const PRUNE: &str = "outbox_prune";

/// The function that empties a segment that writers no longer use. It waits at most 25 ms for an
/// ACCESS EXCLUSIVE lock on that segment.
const EMPTY: &str = "outbox_empty";

/// The most rows that one call of [`EMPTY`] deletes from an adopted table.
const ADOPTED_BATCH_ROWS: u64 = 10_000;

/// The function that counts what could be pruned. It takes no lock.
const PRUNABLE: &str = "outbox_prunable";

/// Asks whether more than `$2` rows belong to the tick `$1` or an earlier one. It skips at most
/// 100,000 rows, because a larger count is only an estimate. It blocks no writer.
const HAS_HIDDEN: &str = "SELECT EXISTS (SELECT FROM {schema}.{outbox_tick} AS t
    JOIN {schema}.{outbox} AS e ON e.seq <= t.seq_hi
        AND (e.seq <= t.floor OR pg_visible_in_snapshot(e.xid, t.snap))
    WHERE t.stamp = $1 OFFSET least($2, 100000))";

/// Finds the oldest of the dead letters for which `outbox/horizon.sql` keeps the horizon in place.
/// It blocks no writer.
const FIND_HOLDING: &str = "SELECT min(d.number) FROM {schema}.dead_letter AS d
    WHERE d.outbox = {outbox_text} AND d.state = 'parked'
        AND left(d.malformed, 19) = '[letters.oversize] '";

/// How often emptying a segment is tried while another session uses it. Reading a page takes a few
/// milliseconds. A segment that stays in use is left for the next pruning.
const ATTEMPTS: u32 = 3;
const BETWEEN_ATTEMPTS: Duration = Duration::from_millis(50);

/// Returns the retention horizon for the oldest tick, or `None` if that tick ends before any event.
fn to_horizon(stamp: i64, seq: i64) -> Option<Position> {
    (seq > 0).then(|| FeedPosition { stamp, seq }.encode())
}

impl PostgresStore {
    /// Calls one of the outbox's functions in a transaction of its own. Fails with `Fenced` if the
    /// lease is not the newest. Each argument is multiplied by `fence.held`, which is 1, so that no
    /// query plan can call the function without checking the lease first.
    async fn call(
        &self,
        action: &'static str,
        lease: Option<&HeldLease>,
        function: &str,
        arguments: &[Param<'_>],
    ) -> Result<Option<Row>> {
        let key = lease.map(LeaseKey::from_lease);
        let params =
            key.as_ref().map_or_else(|| arguments.to_vec(), |key| bind_lease(key, arguments));
        let before = params.len() - arguments.len();
        let list: Vec<String> =
            (1..=arguments.len()).map(|i| format!("${} * fence.held", before + i)).collect();
        let sql = format!(
            "{} SELECT f.* FROM fence CROSS JOIN LATERAL {{schema}}.{{{function}}}({}) AS f",
            lease.map_or(NO_FENCE, |_| FENCE),
            list.join(", ")
        );
        let rows = self.query(action, &sql, &params).await?;
        match (rows.into_iter().next(), lease) {
            (None, Some(lease)) => Err(fenced_error(lease)),
            (row, _) => Ok(row),
        }
    }

    /// Empties one segment and returns its number of events, or `None` if other sessions keep
    /// using it.
    async fn empty_segment(&self, lease: Option<&HeldLease>, segment: i32) -> Result<Option<u64>> {
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                tokio::time::sleep(BETWEEN_ATTEMPTS).await;
            }
            let params: [Param<'_>; 1] = [(&segment, Type::INT4)];
            let row = self.call("empty a segment", lease, EMPTY, &params).await?;
            if let Some(row) = row
                && let Some(events) = row.cell::<Option<i64>>(0)?
            {
                return Ok(Some(events.unsigned_abs()));
            }
        }
        Ok(None)
    }
}

/// Pruning moves the horizon to the newest tick that every consumer has passed and that is older
/// than `keep`. It then empties whole segments below the horizon. A segment takes no more events
/// once its oldest is an eighth of `keep` old, so events stay in the table up to that much longer
/// than they can be read.
///
/// `batch` limits the rows that one transaction removes with `DELETE`: old ticks, the event ids
/// that are kept to detect duplicates, and expired documents. Each call empties at most one
/// segment, so that the caller can pause in between: freeing a segment's files takes up to 0.3 s of
/// CPU time per gigabyte.
///
/// `Pruned::events` is exact for a segment of up to 100,000 events, and otherwise an estimate from
/// the planner's statistics. `more` ignores a segment that a reader or writer is using. Such a
/// segment is not waited for, but tried again at the next pruning.
#[async_trait]
impl Retention for PostgresStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        let keep_ms = to_i64(policy.keep.as_millis());
        let mut pruned = Pruned::default();
        if policy.dry_run {
            let params: [Param<'_>; 1] = [(&keep_ms, Type::INT8)];
            let row = self.call("count the events to prune", lease, PRUNABLE, &params).await?;
            if let Some(row) = row {
                pruned.events = row.cell::<i64>(0)?.unsigned_abs();
                pruned.horizon = to_horizon(row.cell(1)?, row.cell(2)?);
            }
            return Ok(pruned);
        }
        let most = i32::try_from(policy.batch.max(1)).unwrap_or(i32::MAX);
        let params: [Param<'_>; 2] = [(&keep_ms, Type::INT8), (&most, Type::INT4)];
        let row = self.call("move the retention horizon", lease, PRUNE, &params).await?;
        // Cached records may now be below the horizon, and must not be returned any more.
        self.inner.chunks.clear();
        let Some(row) = row else { return Ok(pruned) };
        pruned.horizon = to_horizon(row.cell(0)?, row.cell(1)?);
        pruned.more = row.cell(2)?;
        let mut segments: Vec<i32> = row.cell(3)?;
        let mut blocker = None;
        if !segments.is_empty() && !self.wait_for_standbys().await? {
            blocker = Some(Blocker::Standby);
            segments.clear();
        }
        for (number, segment) in (1..).zip(&segments) {
            match self.empty_segment(lease, *segment).await? {
                None => blocker = Some(Blocker::Session),
                Some(0) => {}
                Some(events) => {
                    pruned.events = events;
                    pruned.more |= number < segments.len()
                        || self.inner.is_adopted && events >= ADOPTED_BATCH_ROWS;
                    break;
                }
            }
        }
        self.record_delay(blocker, policy.keep).await?;
        if !pruned.more && self.has_all_features().await? {
            // Documents come last: a failure here must not keep a segment full, and the calls above
            // have checked the lease.
            let batch = policy.batch.max(1);
            let removed = documents::remove_expired(self, batch).await?;
            pruned.more = removed >= u64::from(batch);
        }
        Ok(pruned)
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        let rows = self.query("read the dead letters", FIND_HOLDING, &[]).await?;
        let number = only_row(&rows)?.cell::<Option<i64>>(0)?;
        Ok(number.map(|number| DeadLetterId::new(number.unsigned_abs())))
    }

    fn explain_delay(&self) -> Option<PruningDelay> {
        *self.inner.pruning_delay.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn has_hidden_events(&self, horizon: &Position, counted: u64) -> Result<bool> {
        let action = "look for hidden events";
        let counted = to_i64(counted);
        if self.inner.is_adopted {
            // With an endless retention, only the rows up to the current horizon are counted.
            let row = self.call(action, None, PRUNABLE, &[(&i64::MAX, Type::INT8)]).await?;
            return row.map_or(Ok(false), |row| Ok(row.cell::<i64>(0)? > counted));
        }
        let FeedPosition { stamp, .. } = FeedPosition::decode(horizon)?;
        let params: [Param<'_>; 2] = [(&stamp, Type::INT8), (&counted, Type::INT8)];
        only_row(&self.query(action, HAS_HIDDEN, &params).await?)?.cell(0)
    }
}
