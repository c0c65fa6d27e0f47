//! Checkpoints and their totals.
//!
//! Invariant: a checkpoint never moves back, and never to a position that a failover or restore has
//! removed from the feed. Writes lock dead letters, then checkpoints, then the lease.

use std::collections::BTreeMap;

use async_trait::async_trait;
use postrider_core::store::{moved_back_error, still_active_error};
use postrider_core::{
    Advance, Checkpoint, Checkpoints, ConsumerName, ConsumerProgress, Error, GroupName, HeldLease,
    PartitionId, Position, Result, Successor, Tally,
};

use crate::connections::Session;
use crate::progress::{read_checkpoint, read_progress};
use crate::row::{NOW, values};
use crate::state::{KEY_HASH, State};
use crate::store::MySqlStore;

const IS_OWN: &str = "consumer = ? AND partition_id = ?";

/// Adds `count` to the column `total` of a consumer's checkpoint. Creates the checkpoint's row if
/// it is missing, and that row then holds retention back.
pub(crate) async fn add_to_total(
    session: &mut Session<'_>,
    (consumer, partition): (&str, &str),
    total: &str,
    count: u64,
) -> Result<()> {
    let sql = format!(
        "INSERT INTO postrider_checkpoints (consumer, partition_id, {total}, updated_ms)
        VALUES (?, ?, ?, {NOW}) ON DUPLICATE KEY UPDATE {total} = {total} + ?"
    );
    session.execute(&sql, values![consumer, partition, count, count]).await.map(drop)
}

#[async_trait]
impl Checkpoints for MySqlStore {
    async fn checkpoint(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
    ) -> Result<Option<Checkpoint>> {
        let mut session = self.connect("read the checkpoint").await?;
        let sql = format!(
            "SELECT position, published, updated_ms FROM postrider_checkpoints
            WHERE {IS_OWN} AND position IS NOT NULL"
        );
        let rows = session.query(&sql, values![consumer.as_str(), partition.as_str()]).await?;
        rows.first().map(read_checkpoint).transpose()
    }

    async fn advance(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        to: &Position,
        tally: Tally,
    ) -> Result<()> {
        let target = to.to_ulid()?;
        let consumer = consumer.as_str();
        let partition = lease.partition().as_str();
        let mut session = self.begin_reserved("move the checkpoint").await?;
        add_to_total(&mut session, (consumer, partition), "published", 0).await?;
        let sql = format!(
            "SELECT position, EXISTS (SELECT 1 FROM postrider_feed f WHERE f.position = ?)
                OR EXISTS (SELECT 1 FROM postrider_state WHERE horizon >= ?)
            FROM postrider_checkpoints WHERE {IS_OWN}"
        );
        let bytes = to.as_bytes();
        let row = session.query_one(&sql, values![bytes, bytes, consumer, partition]).await?;
        let stored = row.find_position(0)?;
        if stored > Some(target) {
            // A former holder of the lease also writes an old position. It must get `Fenced`, not
            // the error for moving back.
            self.pass_fence(&mut session, lease).await?;
            return Err(moved_back_error(consumer, lease.partition(), to));
        }
        if !row.read_flag(1)? && !target.is_plain_time() {
            return Err(Error::fenced(format!("position {to} is no longer in the feed")));
        }
        let sql = format!(
            "UPDATE postrider_checkpoints SET position = ?, published = published + ?,
                filtered = filtered + ?, group_name = ?, updated_ms = {NOW} WHERE {IS_OWN}"
        );
        let added = if stored == Some(target) { (0, 0) } else { (tally.published, tally.filtered) };
        let group = lease.group().as_str();
        session.execute(&sql, values![bytes, added.0, added.1, group, consumer, partition]).await?;
        self.commit_fenced(session, lease).await
    }

    async fn advance_together(
        &self,
        consumer: &ConsumerName,
        advances: &[Advance],
    ) -> Result<Vec<PartitionId>> {
        self.write_round(consumer, advances).await
    }

    async fn count_filtered(&self) -> Result<BTreeMap<ConsumerName, u64>> {
        let sql = "SELECT consumer, SUM(filtered) FROM postrider_checkpoints WHERE filtered > 0
            GROUP BY consumer";
        let rows = self.connect("count the filtered events").await?.run(sql).await?;
        rows.iter().map(|row| Ok((row.read_name(0)?, row.read_count(1)?))).collect()
    }

    async fn finish(
        &self,
        lease: &HeldLease,
        consumer: &ConsumerName,
        successors: &[Successor],
    ) -> Result<()> {
        let consumer = consumer.as_str();
        let ended = lease.partition().as_str();
        let mut session = self.begin_reserved("finish the partition").await?;
        if State::read(&mut session).await?.find_successors(lease.partition())?.is_none() {
            return Err(Error::fenced(format!("partition {ended} is open in this database")));
        }
        for Successor { partition, from } in successors {
            let from = from.to_ulid()?.to_bytes();
            let (index, count) = partition.to_numbers().unwrap_or((0, 1));
            let next = partition.as_str();
            // Each dead letter moves to the successor that takes its key. A dead letter without a
            // key moves to the first successor.
            let sql = format!(
                "UPDATE postrider_dead_letters SET partition_id = ?
                WHERE {IS_OWN} AND (`key` IS NULL OR {KEY_HASH} % ? = ?)"
            );
            session.execute(&sql, values![next, consumer, ended, count, index]).await?;
            add_to_total(&mut session, (consumer, next), "published", 0).await?;
            let sql = format!(
                "UPDATE postrider_checkpoints SET position = ? WHERE {IS_OWN} AND position IS NULL"
            );
            session.execute(&sql, values![from, consumer, next]).await?;
        }
        add_to_total(&mut session, (consumer, ended), "published", 0).await?;
        let sql = format!("UPDATE postrider_checkpoints SET ended = 1 WHERE {IS_OWN}");
        session.execute(&sql, values![consumer, ended]).await?;
        self.commit_fenced(session, lease).await
    }

    async fn progress(&self) -> Result<Vec<ConsumerProgress>> {
        read_progress(self.connect("read the consumers' progress").await?).await
    }

    async fn remove_consumer(
        &self,
        consumer: &ConsumerName,
        idle: Option<&GroupName>,
    ) -> Result<bool> {
        let consumer = consumer.as_str();
        let mut session = self.begin("remove the consumer").await?;
        let sql = "SELECT 1 FROM postrider_checkpoints WHERE consumer = ? FOR UPDATE";
        let is_known = !session.query(sql, values![consumer]).await?.is_empty();
        let sql = format!(
            "SELECT partition_id FROM postrider_checkpoints
            JOIN postrider_leases USING (group_name, partition_id)
            WHERE consumer = ? AND group_name <> ? AND expires_ms > {NOW} LIMIT 1"
        );
        let idle = idle.map_or("", GroupName::as_str);
        if let Some(row) = session.query(&sql, values![consumer, idle]).await?.first() {
            return Err(still_active_error(consumer, row.read_text(0)?));
        }
        for table in ["dead_letters", "checkpoints", "rates"] {
            let sql = format!("DELETE FROM postrider_{table} WHERE consumer = ?");
            session.execute(&sql, values![consumer]).await?;
        }
        session.commit().await?;
        Ok(is_known)
    }
}
