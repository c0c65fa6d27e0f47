//! Deletes the events that every consumer has passed, and expired documents.
//!
//! Invariant: no event beyond the slowest consumer's checkpoint is deleted, as checked in the
//! deleting transaction. Nothing is deleted from a partition in which a consumer has no checkpoint.

use async_trait::async_trait;
use postrider_core::store::{LeaseKey, to_i64};
use postrider_core::{DeadLetterId, HeldLease, Pruned, Result, Retention, RetentionPolicy};

use crate::SqlServerStore;
use crate::connections::Param;
use crate::row::{get_number, get_optional_bytes, get_position};
use crate::sql;

#[async_trait]
impl Retention for SqlServerStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        let batch = i32::try_from(policy.batch.max(1)).unwrap_or(i32::MAX);
        let mut documents = 0;
        if !policy.dry_run {
            let action = "remove expired documents";
            let rows = self.select(action, sql::DOCUMENT_EXPIRE, &[&i64::from(batch)]).await?;
            documents = rows.first().map_or(Ok(0), |row| get_number(row, 0, "removed"))?;
        }
        let fence = lease.map(LeaseKey::from_lease);
        // Empty strings stand for "no lease". The driver sends a null string without a type, which
        // some engines refuse.
        let group = fence.as_ref().map_or("", |fence| fence.group);
        let partition = fence.as_ref().map_or("", |fence| fence.partition);
        let holder = fence.as_ref().map_or("", |fence| fence.holder);
        let epoch = fence.as_ref().map(|fence| fence.epoch);
        let keep = to_i64(policy.keep.as_millis()).min(MAX_KEEP_MS);
        let dry_run = i32::from(policy.dry_run);
        let params: [Param<'_>; 7] = [&group, &partition, &holder, &epoch, &keep, &batch, &dry_run];
        let row = self.read_row("prune the outbox", sql::RETENTION_PRUNE, &params).await?;
        let has_horizon = get_optional_bytes(&row, 2, "horizon")?.is_some();
        let horizon = has_horizon.then(|| get_position(&row, 2, "horizon")).transpose()?;
        Ok(Pruned {
            events: get_number(&row, 0, "events")?.unsigned_abs(),
            horizon,
            more: get_number(&row, 1, "more")? != 0 || documents >= i64::from(batch),
        })
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        let rows = self.select("read the dead letters", sql::RETENTION_HOLD, &[]).await?;
        let number = rows.first().map(|row| get_number(row, 0, "number")).transpose()?;
        Ok(number.map(|number| DeadLetterId::new(number.unsigned_abs())))
    }
}

/// The longest retention that is sent to the server: fifty years. A much longer time would reach
/// before SQL Server's earliest date.
const MAX_KEEP_MS: i64 = 50 * 366 * 86_400_000;
