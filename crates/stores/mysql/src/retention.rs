//! Deletes the feed's oldest events, frees their ids for reuse, and deletes the lock rows of their
//! keys.
//!
//! Invariant: the horizon passes a position only when every consumer has passed that position in
//! every partition.

use std::collections::HashMap;
use std::time::Duration;

use async_trait::async_trait;
use postrider_core::store::{count_fitting, to_i64};
use postrider_core::ulid::Ulid;
use postrider_core::{
    DeadLetterId, HeldLease, PartitionId, Pruned, Result, Retention, RetentionPolicy,
};

use crate::connections::Session;
use crate::idle_keys;
use crate::row::{BATCH_BYTES, NOW, Row, values};
use crate::state::{START, State};
use crate::store::MySqlStore;

/// The most events that one transaction deletes, whatever the policy says. The binlog records every
/// deleted row.
const MAX_BATCH: u32 = 50_000;

/// Returns the newest position that every consumer has passed.
fn find_bound(state: &State, checkpoints: &[Row]) -> Result<Ulid> {
    let mut consumers = HashMap::<&str, HashMap<PartitionId, Ulid>>::new();
    for row in checkpoints {
        let passed = if row.read_flag(3)? { Some(state.head) } else { row.find_position(2)? };
        let own = consumers.entry(row.read_text(0)?).or_default();
        own.insert(row.read_name(1)?, passed.unwrap_or(START));
    }
    let mut bound = if consumers.is_empty() { START } else { state.head };
    for own in consumers.values() {
        for &(count, start) in &state.generations {
            for index in 0..count {
                let passed = own.get(&PartitionId::numbered(index, count));
                bound = bound.min(passed.copied().unwrap_or(start));
            }
        }
    }
    Ok(bound)
}

/// Implements [`Retention::find_holding_letter`]. It locks nothing.
async fn find_holding_letter(session: &mut Session<'_>) -> Result<Option<DeadLetterId>> {
    let sql = "SELECT number FROM postrider_dead_letters FORCE INDEX (by_state)
        WHERE state = 'parked' AND LEFT(malformed, 19) = '[letters.oversize] '
        ORDER BY number LIMIT 1";
    session.run(sql).await?.first().map(|row| row.read_count(0).map(DeadLetterId::new)).transpose()
}

/// Returns the positions and sizes of the oldest events that may be deleted.
async fn list_expired(
    session: &mut Session<'_>,
    state: &State,
    policy: &RetentionPolicy,
    most: u32,
) -> Result<Vec<(Ulid, usize)>> {
    let sql = "SELECT consumer, partition_id, position, ended FROM postrider_checkpoints";
    let bound = find_bound(state, &session.run(sql).await?)?;
    let sql = format!(
        "SELECT position, size, {NOW} - appended_ms FROM postrider_feed
        WHERE position > ? AND position <= ? ORDER BY position LIMIT ?"
    );
    let values = values![state.horizon.to_bytes(), bound.to_bytes(), most];
    let mut expired = Vec::new();
    for row in session.query(&sql, values).await? {
        if row.read_signed(2)? < to_i64(policy.keep.as_millis()) {
            break;
        }
        expired.push((row.read_position(0)?, row.read_size(1)?));
    }
    if !expired.is_empty() && find_holding_letter(session).await?.is_some() {
        expired.clear();
    }
    Ok(expired)
}

#[async_trait]
impl Retention for MySqlStore {
    async fn prune(&self, lease: Option<&HeldLease>, policy: &RetentionPolicy) -> Result<Pruned> {
        let mut session = self.begin("delete old events").await?;
        let mut state = State::read(&mut session).await?;
        let batch = policy.batch.clamp(1, MAX_BATCH);
        let mut expired = list_expired(&mut session, &state, policy, batch).await?;
        let mut more = expired.len() == batch as usize;
        let mut events = 0;
        let mut keys = Vec::new();
        if policy.dry_run {
            while let Some((last, _)) = expired.last() {
                events += expired.len() as u64;
                state.horizon = *last;
                expired = list_expired(&mut session, &state, policy, MAX_BATCH).await?;
            }
            more = false;
        } else {
            let count = count_fitting(&expired, 4 * BATCH_BYTES, |(_, size)| *size);
            more |= count < expired.len();
            let sql = format!("DELETE FROM postrider_documents WHERE expires_ms <= {NOW} LIMIT ?");
            more |= session.execute(&sql, values![batch]).await? == u64::from(batch);
            if let Some(&(last, _)) = expired[..count].last() {
                keys = idle_keys::list(&mut session, state.horizon, last).await?;
                events = delete_between(&mut session, state.horizon, last).await?;
                state.horizon = last;
            }
        }
        match lease {
            Some(lease) => self.commit_fenced(session, lease).await?,
            None => session.commit().await?,
        }
        if events > 0 {
            // The tail may have the deleted events.
            *self.tail() = None;
        }
        idle_keys::delete(self, &keys).await?;
        Ok(Pruned { events, horizon: (state.horizon != START).then(|| state.horizon.into()), more })
    }

    /// Reads one event, where a dry run would read all that have expired.
    async fn has_prunable(&self, keep: Duration) -> Result<bool> {
        let mut session = self.begin("look for old events").await?;
        let state = State::read(&mut session).await?;
        let policy = RetentionPolicy { keep, batch: 1, dry_run: true };
        let expired = list_expired(&mut session, &state, &policy, 1).await?;
        session.commit().await?;
        Ok(!expired.is_empty())
    }

    async fn find_holding_letter(&self) -> Result<Option<DeadLetterId>> {
        find_holding_letter(&mut self.connect("read the dead letters").await?).await
    }
}

/// Deletes the events after `after` up to `last`, with their ids, and moves the horizon. It locks
/// only those rows, and at the very end the row of `postrider_state`, so that moving new events
/// into the feed waits only briefly.
async fn delete_between(session: &mut Session<'_>, after: Ulid, last: Ulid) -> Result<u64> {
    let range = values![after.to_bytes(), last.to_bytes()];
    let sql = "DELETE i FROM postrider_feed f FORCE INDEX (PRIMARY)
        STRAIGHT_JOIN postrider_ids i FORCE INDEX (PRIMARY) ON i.id = f.id
        WHERE f.position > ? AND f.position <= ?";
    session.execute(sql, range.clone()).await?;
    let sql = "DELETE FROM postrider_feed WHERE position > ? AND position <= ?";
    let events = session.execute(sql, range).await?;
    let sql = "UPDATE postrider_state SET horizon = ? WHERE horizon < ?";
    session.execute(sql, values![last.to_bytes(), last.to_bytes()]).await?;
    Ok(events)
}
