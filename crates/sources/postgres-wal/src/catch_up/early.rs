//! Reads the table while a new slot waits for an open transaction.
//!
//! Each such "early pass" reads under an ordinary snapshot. The `DeliveryTracker` records it as a
//! catch-up that never ends, with the snapshot's LSN in place of a consistent point.
//!
//! Invariant: a pass is made only if the slot still waits after the pass's snapshot was taken. The
//! slot's snapshot then sees at least as much, so the stream repeats no row of the pass.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::maybe_done;
use postrider_core::{Error, Result};
use postrider_postgres_connect::error::failed;
use postrider_postgres_session::log::describe_oldest_writer;
use postrider_postgres_session::{Param, query_rows, widen_xid};
use tokio::time::timeout;
use tokio_postgres::types::Type;

use super::{CatchUpTask, IMPORT_WITHIN};
use crate::codes;

/// The pause before each read of the table while a new slot waits for open transactions. A slot
/// that waits for no transaction is ready sooner.
pub(crate) const EARLY_PASS_EVERY: Duration = Duration::from_millis(500);

/// Returns a row if slot `$1` waits for a transaction that is still open. Waiting for the
/// transaction's lock does not prove that, because the lock is released only after the commit is
/// visible. The query takes no lock that blocks a writer.
const SLOT_WAITS: &str = concat!(
    "SELECT FROM pg_replication_slots AS s
    JOIN pg_locks AS l ON l.pid = s.active_pid AND l.locktype = 'transactionid' AND NOT l.granted
    WHERE s.slot_name = $1 AND s.confirmed_flush_lsn IS NULL AND 'in progress' =
        pg_xact_status(",
    widen_xid!("l.transactionid"),
    "::text::xid8)"
);

impl CatchUpTask<'_> {
    /// Waits for `creation`, which creates `slot`. Meanwhile it reads the table's new rows again
    /// and again, if `plan.reads_early` is set.
    pub(super) async fn wait_for_slot<T>(
        &mut self,
        slot: &str,
        creation: impl Future<Output = T>,
    ) -> Result<T> {
        if !self.plan.reads_early {
            return Ok(creation.await);
        }
        let mut creation = pin!(maybe_done(creation));
        while timeout(EARLY_PASS_EVERY, &mut creation).await.is_err() {
            // Keep polling `creation`: it can hold a pooled connection that the checkpoint needs.
            let mut pass = pin!(self.read_early(slot));
            tokio::select! {
                read = &mut pass => read?,
                () = &mut creation => pass.await?,
            }
        }
        Ok(creation.take_output().expect("the loop ends when it is done"))
    }

    /// Reads the rows that were committed since the last call, while `slot` still waits for open
    /// transactions. Then waits until they are delivered.
    async fn read_early(&mut self, slot: &str) -> Result<()> {
        let (baseline, pid) = self.begin_transaction(None).await?;
        let params: [Param<'_>; 1] = [(&slot, Type::TEXT)];
        let client = &self.connection.client;
        let waits = with_timeout(query_rows(client, SLOT_WAITS, &params)).await?;
        let checkpoint = self.delivered.checkpoint.filter(|at| at.system == baseline.system);
        // The rows get positions just below the snapshot's LSN, and a checkpoint can't move back.
        if waits.is_empty() || checkpoint.is_some_and(|at| at.lsn >= baseline.lsn) {
            return with_timeout(client.batch_execute("COMMIT")).await;
        }
        if self.early_pass.is_none() {
            let who =
                describe_oldest_writer(self.wal.store.connections()).await.unwrap_or_default();
            tracing::warn!(
                event = "wal_slot_waiting",
                slot,
                "reading from the table while a new slot waits for open transactions{who}"
            );
        }
        let mut scan = self.begin_scan(baseline.clone(), pid);
        scan.read_scope().await?;
        // A read that found no rows has sent nothing to the reader, so no checkpoint will come for
        // it.
        let last = scan.start_item.is_none().then_some(scan.position);
        with_timeout(client.batch_execute("COMMIT")).await?;
        if let Some(last) = last {
            self.tracker.wait_for_checkpoint(last).await;
            self.delivered = self.tracker.lock().delivered().clone();
        }
        self.early_pass = Some(baseline);
        Ok(())
    }
}

/// Waits for a short statement. The catch-up's connection has no time-out of its own.
pub(super) async fn with_timeout<T>(
    statement: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T> {
    match timeout(IMPORT_WITHIN, statement).await {
        Ok(answered) => answered.map_err(failed("catch up")),
        Err(_) => Err(Error::transient("catch up: no answer in time; reconnecting")
            .with_code(codes::NET_CONNECT)),
    }
}
