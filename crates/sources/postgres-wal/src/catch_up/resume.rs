//! Resumes an interrupted catch-up, where the slot has events that the table may lack.
//!
//! A new snapshot would have a later consistent point, and the rows that were inserted and deleted
//! in between would be skipped. So the catch-up keeps its old snapshot and consistent point, as
//! long as the slot has not passed that point.

use postrider_core::Result;
use postrider_postgres_replication::Lsn;
use postrider_postgres_session::{Param, ReadCell, query_rows, widen_xid};
use tokio_postgres::types::Type;

use super::CatchUpTask;
use super::early::with_timeout;
use crate::delivery::{Baseline, MAX_PARTIAL_CATCH_UPS, PartialCatchUp};

/// Returns the `xmin` of the catalog rows for publication `$1`, for the table's membership in it,
/// and for the table's mapping, as 64-bit ids. The query takes no lock that blocks a writer.
const LAST_CHANGES: &str = concat!(
    "SELECT greatest(",
    widen_xid!("c.id"),
    ", 0)
    FROM pg_publication AS p
    JOIN {schema}.adopted AS a ON a.outbox = {outbox_text}
    LEFT JOIN pg_publication_rel AS r
        ON r.prpubid = p.oid AND r.prrelid = {schema}.log_table({outbox_text})
    CROSS JOIN LATERAL (VALUES (p.xmin), (r.xmin), (a.xmin)) AS c (id)
    WHERE p.pubname = $1"
);

impl CatchUpTask<'_> {
    /// Begins a transaction for the rest of the interrupted catch-up, if that can be resumed.
    /// Returns the catch-up's original snapshot and consistent point, and the id of the server
    /// process.
    pub(super) async fn resume(&mut self) -> Result<Option<(Baseline, i32)>> {
        let catch_ups = &self.delivered.partial_catch_ups;
        let (last, checkpoint) = match (catch_ups.last(), self.delivered.checkpoint) {
            // A full list may lack the latest catch-up, because no further one is stored. So
            // nothing is resumed then.
            (Some(last), Some(at)) if catch_ups.len() < MAX_PARTIAL_CATCH_UPS => (last, at),
            _ => return Ok(None),
        };
        // The LSN of a checkpoint inside a catch-up is the consistent point minus 1.
        let consistent_point = Lsn(checkpoint.lsn.0 + 1);
        if self.plan.min_resume_lsn.is_none_or(|min_lsn| consistent_point < min_lsn) {
            return Ok(None);
        }
        let (now, pid) = self.begin_transaction(None).await?;
        let client = &self.connection.client;
        let params: [Param<'_>; 1] = [(&self.wal.options.publication, Type::TEXT)];
        let sql = self.wal.store.names().fill(LAST_CHANGES);
        // If the publication or the mapping changed after the old snapshot, the stream may lack
        // rows.
        let mut is_same = (now.system, now.timeline) == (checkpoint.system, checkpoint.timeline);
        for row in with_timeout(query_rows(client, &sql, &params)).await? {
            is_same &= last.snapshot.sees(row.cell::<i64>(0)?.cast_unsigned());
        }
        if !is_same {
            return with_timeout(client.batch_execute("COMMIT")).await.map(|()| None);
        }
        let PartialCatchUp { snapshot, restored_seq, .. } = last.clone();
        let baseline = Baseline { snapshot, restored_seq, lsn: consistent_point, ..now };
        self.resumed = Some(baseline.clone());
        Ok(Some((baseline, pid)))
    }

    /// Returns whether the row was committed after a resumed catch-up's snapshot. The stream will
    /// deliver such a row, so the catch-up skips it.
    pub(super) fn is_in_stream(&self, xid: Option<u64>, seq: i64) -> bool {
        let (Some(resumed), Some(xid)) = (&self.resumed, xid) else { return false };
        !resumed.covers(resumed.system, xid, seq)
    }
}
