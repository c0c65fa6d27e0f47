//! Moves, counts and finds the events that wait for their `not_before` time. The locking is in
//! `schema/later/due.sql`.

use async_trait::async_trait;
use postrider_core::store::{RowDecoder, to_duration, to_timestamp};
use postrider_core::{
    EventId, Key, LaterCounts, LaterEvent, LaterEvents, Moved, Result, Timestamp,
};
use postrider_postgres_session::{Frequency, Param, ReadCell, RowCells, only_row};
use tokio_postgres::types::Type;

use crate::PostgresStore;

/// The most events that one transaction moves. It locks each event's key, and this many locks fit
/// in one transaction's share of the server's lock table.
const MAX_EVENTS_PER_MOVE: u64 = 50;

/// Locks nothing unless an event is due.
const MOVE: &str = "SELECT moved, wait_ms, busy_key FROM {schema}.{outbox_move_due}($1, $2)";

/// Counts the waiting events and finds the next due time. Locks nothing. Above 10,000 events the
/// count is an estimate: from the server's statistics, or from the planner's if a crash has reset
/// those.
const COUNT: &str = "SELECT CASE WHEN l.events <= 10000 THEN l.events ELSE (
            SELECT CASE WHEN live > 10000 THEN live ELSE greatest(c.reltuples::bigint, l.events) END
            FROM pg_class AS c, pg_stat_get_live_tuples(c.oid) AS live
            WHERE c.oid = {outbox_later_text}::regclass) END,
        ceil(extract(epoch FROM l.first) * 1000)::bigint,
        coalesce(extract(epoch FROM clock_timestamp() - l.first) * 1000, 0)::bigint
    FROM (SELECT count(*) AS events, min(not_before) AS first FROM (
        SELECT not_before FROM {schema}.{outbox_later} ORDER BY 1 LIMIT 10001) AS l) AS l";

/// Locks nothing.
const FIND: &str = "SELECT ceil(extract(epoch FROM not_before) * 1000)::bigint, key::text,
        topic::text, type::text
    FROM {schema}.{outbox_later} WHERE id = $1";

/// Locks nothing.
const LIST: &str = "SELECT id, ceil(extract(epoch FROM not_before) * 1000)::bigint
    FROM (SELECT id, not_before, key FROM {schema}.{outbox_later} ORDER BY 2 LIMIT 10000) AS l
    WHERE key = $1 ORDER BY 2 LIMIT 50";

impl PostgresStore {
    /// Moves up to `limit` due events. Also returns a key whose events could not move because
    /// writers keep it locked. Given that key as `busy_key`, the call waits for its lock and moves
    /// only its events.
    async fn move_once(
        &self,
        limit: u64,
        busy_key: Option<String>,
    ) -> Result<(Moved, Option<String>)> {
        let most = i32::try_from(limit).unwrap_or(i32::MAX);
        let params: [Param<'_>; 2] = [(&most, Type::INT4), (&busy_key, Type::TEXT)];
        let rows = self.query_with("move due events", MOVE, &params, Frequency::Often).await?;
        let row = only_row(&rows)?;
        let events = u64::from(row.cell::<i32>(0)?.unsigned_abs());
        if events > 0 {
            self.ring();
        }
        let next_due_in = row.cell::<Option<i64>>(1)?.map(to_duration);
        Ok((Moved { events, next_due_in }, row.cell(2)?))
    }
}

#[async_trait]
impl LaterEvents for PostgresStore {
    async fn move_due(&self, limit: u32) -> Result<Moved> {
        if !self.has_all_features().await? {
            return Ok(Moved { events: 0, next_due_in: None });
        }
        let mut events = 0;
        let mut key_to_await = None;
        loop {
            let most = MAX_EVENTS_PER_MOVE.min(u64::from(limit) - events);
            let has_waited = key_to_await.is_some();
            let (moved, busy_key) = self.move_once(most, key_to_await).await?;
            events += moved.events;
            let is_full = moved.events == most;
            key_to_await = if is_full || has_waited { None } else { busy_key };
            if events >= limit.into() || !is_full && key_to_await.is_none() {
                return Ok(Moved { events, ..moved });
            }
        }
    }

    async fn count_later(&self) -> Result<LaterCounts> {
        if !self.has_all_features().await? {
            return Ok(LaterCounts::default());
        }
        let rows = self.query("count the events for later", COUNT, &[]).await?;
        let row = only_row(&rows)?;
        Ok(LaterCounts {
            waiting: row.cell::<i64>(0)?.unsigned_abs(),
            next_due_at: row.cell::<Option<i64>>(1)?.map(to_timestamp),
            overdue: to_duration(row.cell(2)?),
        })
    }

    async fn find_later(&self, id: EventId) -> Result<Option<LaterEvent>> {
        if !self.has_all_features().await? {
            return Ok(None);
        }
        let params: [Param<'_>; 1] = [(id.as_uuid(), Type::UUID)];
        let rows = self.query("look for an event for later", FIND, &params).await?;
        rows.first().map(|row| RowDecoder::default().read_later(&RowCells(row))).transpose()
    }

    async fn list_later(&self, key: &Key) -> Result<Vec<(EventId, Timestamp)>> {
        if !self.has_all_features().await? {
            return Ok(Vec::new());
        }
        let rows =
            self.query("list events for later", LIST, &[(&key.as_str(), Type::TEXT)]).await?;
        rows.iter().map(|row| RowDecoder::read_due_time(&RowCells(row))).collect()
    }
}
