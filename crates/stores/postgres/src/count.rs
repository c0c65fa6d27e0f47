//! Counts the outbox's rows directly in the table. A comparison with the number of records that the
//! feed has returned then shows whether the feed has missed rows.
//!
//! Invariant: each statement is short and only reads, so it holds back no writer and no vacuum.

use postrider_core::{Error, Position, Result};
use postrider_postgres_session::{Param, ReadCell, only_row};
use tokio_postgres::types::Type;

use crate::PostgresStore;
use crate::positions::FeedPosition;

/// The rows that one statement counts. This many take a fraction of a second, far below the
/// statement's timeout.
const STEP_ROWS: i64 = 100_000;

/// Reads the next `$6` rows after sequence number `$5`. Returns how many of them tick `b` includes
/// and tick `a` does not, and the last number read. If `b` is the newest tick, a row with an old
/// number but a later transaction also counts, because the feed has skipped it. Blocks no writer.
const COUNT: &str = "WITH a AS MATERIALIZED (
        SELECT * FROM {schema}.{outbox_tick} WHERE stamp = coalesce(
            (SELECT max(stamp) FROM {schema}.{outbox_tick} WHERE (stamp, 0) < ($1, $2)),
            (SELECT min(stamp) FROM {schema}.{outbox_tick}))
    ), b AS MATERIALIZED (
        SELECT *, stamp = (SELECT max(stamp) FROM {schema}.{outbox_tick}) AS is_newest
        FROM {schema}.{outbox_tick} WHERE (stamp, seq_hi) <= ($3, $4) ORDER BY stamp DESC LIMIT 1)
    SELECT count(*) FILTER (WHERE o.seq <= b.seq_hi
            AND (o.seq <= b.floor OR pg_visible_in_snapshot(o.xid, b.snap)
                OR b.is_newest AND o.seq <= b.seq_lo AND o.xid > b.own)
            AND o.seq > a.floor
            AND (o.seq > a.seq_hi OR NOT pg_visible_in_snapshot(o.xid, a.snap))),
        max(o.seq)
    FROM a, b, (SELECT seq, xid FROM {schema}.{outbox} WHERE seq > $5
        ORDER BY seq FETCH FIRST ($6) ROWS WITH TIES) AS o";

/// Says why the feed can't read all rows, or returns NULL. Blocks no writer.
const PROBLEM: &str = "SELECT {schema}.{outbox_problem}()";

/// Estimates how many rows the feed can't read. Blocks no writer.
const UNACCOUNTED: &str = "SELECT {schema}.{outbox_unaccounted}()";

impl PostgresStore {
    /// Estimates how many rows cannot be read until a person acts: after a restarted sequence, a
    /// swapped table or new row security. [`Self::warnings`] has the remedy. Returns 0 otherwise,
    /// at the cost of a few index look-ups.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached.
    pub async fn count_unaccounted_rows(&self) -> Result<u64> {
        let rows = self.query("count the rows that the feed can't read", UNACCOUNTED, &[]).await?;
        Ok(only_row(&rows)?.cell::<i64>(0)?.unsigned_abs())
    }

    /// Counts the table's rows that belong to the ticks between `after` and `to`, in all
    /// partitions. A reader of that range that got fewer has missed rows.
    ///
    /// # Errors
    /// `Transient` when the database can't be reached. `Permanent`, with the remedy, when the rows'
    /// numbers do not fit the sequence.
    pub async fn count_rows(&self, after: &Position, to: &Position) -> Result<u64> {
        let rows = self.query("check the outbox's sequence numbers", PROBLEM, &[]).await?;
        if let Some(problem) = only_row(&rows)?.cell::<Option<&str>>(0)? {
            return Err(Error::permanent(problem.to_owned()));
        }
        let after = FeedPosition::decode(after)?;
        let to = FeedPosition::decode(to)?;
        let mut total = 0_u64;
        let mut last = 0_i64;
        loop {
            let params: [Param<'_>; 6] = [
                (&after.stamp, Type::INT8),
                (&after.seq, Type::INT8),
                (&to.stamp, Type::INT8),
                (&to.seq, Type::INT8),
                (&last, Type::INT8),
                (&STEP_ROWS, Type::INT8),
            ];
            let rows = self.query_events("count the outbox's rows", COUNT, &params).await?;
            let row = only_row(&rows)?;
            total = total.saturating_add(row.cell::<i64>(0)?.unsigned_abs());
            match row.cell::<Option<i64>>(1)? {
                Some(next) if next > last => last = next,
                _ => return Ok(total),
            }
        }
    }
}
