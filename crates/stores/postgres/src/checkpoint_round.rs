//! Moves a consumer's checkpoints of several partitions in one statement.
//!
//! Invariant: each checkpoint moves only while the statement locks its own lease, and only forward
//! to a tick that this database has. The statement waits for no row, so it is in no deadlock.

use postrider_core::store::to_i64;
use postrider_core::{Advance, ConsumerName, PartitionId, Result};
use postrider_postgres_session::{Frequency, Param, ReadCell, to_column};
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::positions::FeedPosition;

/// Locks the leases against a take-over, as `fence!` does. It leaves out a partition whose lease or
/// checkpoint is locked: a renewal locks the same leases, possibly in another order.
///
/// The sub-selects hide the arrays' length, so that PostgreSQL does not plan each call anew. The
/// tick is looked up in order, so that a plan made for an empty table uses the index too.
const ADVANCE_TOGETHER: &str = "WITH fenced AS MATERIALIZED (
        SELECT a.* FROM unnest((SELECT $4), (SELECT $5), (SELECT $6), (SELECT $7), (SELECT $8),
            (SELECT $9)) AS a (partition, epoch, position, stamp, published, filtered)
        JOIN {schema}.lease AS l ON l.outbox = {outbox_text} AND l.group_name = $1
            AND l.partition = a.partition AND l.holder = $2 AND l.epoch = a.epoch AND NOT l.released
        JOIN {schema}.checkpoint AS c ON c.outbox = {outbox_text} AND c.consumer = $3
            AND c.partition = a.partition
        WHERE a.stamp = (SELECT t.stamp FROM {schema}.{outbox_tick} AS t
            WHERE t.stamp >= a.stamp ORDER BY t.stamp LIMIT 1)
        FOR SHARE OF l SKIP LOCKED FOR NO KEY UPDATE OF c SKIP LOCKED)
    UPDATE {schema}.checkpoint AS c SET position = f.position,
        published = c.published + f.published, filtered = c.filtered + f.filtered,
        lease_group = $1, updated_at = clock_timestamp()
    FROM fenced AS f
    WHERE c.outbox = {outbox_text} AND c.consumer = $3 AND c.partition = f.partition
        AND c.position < f.position
    RETURNING c.partition";

impl PostgresStore {
    pub(crate) async fn write_round(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        let action = "move the checkpoints";
        let pool = &self.inner.connections;
        let Some(Advance { lease: first, .. }) = advances.first() else { return Ok(Vec::new()) };
        // The pool checks the first lease again once it has a connection. A failover in between
        // makes that lease stale, like all the others.
        let mut stamps = Vec::with_capacity(advances.len());
        for Advance { lease, to, .. } in advances {
            pool.copies().check(action, lease)?;
            stamps.push(FeedPosition::decode(to)?.stamp);
        }
        let params: [Param<'_>; 9] = [
            (&first.group().as_str(), Type::TEXT),
            (&first.holder().as_str(), Type::TEXT),
            (&consumer.as_str(), Type::TEXT),
            (&to_column(advances, |one| one.lease.partition().as_str()), Type::TEXT_ARRAY),
            (&to_column(advances, |one| to_i64(one.lease.epoch().get())), Type::INT8_ARRAY),
            (&to_column(advances, |one| one.to.as_bytes()), Type::BYTEA_ARRAY),
            (&stamps, Type::INT8_ARRAY),
            (&to_column(advances, |one| to_i64(one.tally.published)), Type::INT8_ARRAY),
            (&to_column(advances, |one| to_i64(one.tally.filtered)), Type::INT8_ARRAY),
        ];
        let sql = self.inner.names.fill(ADVANCE_TOGETHER);
        let rows = pool.query_with(action, Some(first), &sql, &params, Frequency::Often).await?;
        rows.iter().map(|row| PartitionId::new(row.cell::<&str>(0)?)).collect()
    }
}
