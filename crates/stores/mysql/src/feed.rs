//! Reads the feed. A reader that finds no events in the feed runs the mover (`mover.rs`), which
//! moves committed events there from the outbox.
//!
//! Invariant: one statement checks the reader's position, finds the head and chooses the page. So
//! neither retention nor a failover can come between those steps. A reader at the head may instead
//! get its page from the events that the mover has just moved and kept in memory (`tail.rs`), with
//! the same guarantee.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use postrider_core::limits::{MAX_HEADERS_JSON_BYTES, MAX_PAYLOAD_BYTES, OVERSIZE_HEAD_BYTES};
use postrider_core::store::{Cells, RowDecoder, count_fitting};
use postrider_core::ulid::Ulid;
use postrider_core::{
    BatchLimit, ConsumerName, Entry, Error, ErrorKind, Event, Feed, FeedPage, LaterEvents,
    ListedPartition, Notice, PartitionId, Position, Result, Timestamp,
};
use tokio::time::Instant;

use crate::mover::{Backlog, run_detached};
use crate::row::{BATCH_BYTES, EVENT, NOW, Row, values};
use crate::state::{START, STATE, State, WHOLE, missing_state_error, to_number};
use crate::store::MySqlStore;
use crate::tail::Tail;

/// An event above this size is read by one reader at a time.
const LARGE_BYTES: usize = 1 << 20;
const HAS_POSITION: &str = "EXISTS (SELECT 1 FROM postrider_feed WHERE position = ?)";

/// The feed's state and the next page's events, without their contents, as one snapshot shows them.
struct PagePlan {
    state: State,
    /// The positions and sizes of the page's events.
    events: Vec<(Ulid, usize)>,
    backlog: Option<Backlog>,
}

/// Returns the `FROM … WHERE` text for a partition's rows after a position, and the value of its
/// first parameter. The second parameter is the position.
fn select_rows(partition: &PartitionId) -> Result<(&'static str, u32)> {
    if partition.as_str() == WHOLE {
        let sql = "postrider_feed FORCE INDEX (PRIMARY)
            WHERE partition_number > ? AND position > ?";
        return Ok((sql, 0));
    }
    let sql = "postrider_feed FORCE INDEX (by_partition)
        WHERE partition_number = ? AND position > ?";
    Ok((sql, to_number(partition)?))
}

fn describe_pruned(what: &str, horizon: Ulid) -> Notice {
    let problem =
        format!("{what} is below the retention horizon {horizon}: older events were deleted");
    Notice::from(problem).with_remedy("start at the oldest event instead")
}

impl MySqlStore {
    async fn plan_page(
        &self,
        id: &PartitionId,
        after: Ulid,
        limit: BatchLimit,
    ) -> Result<PagePlan> {
        let (source, number) = select_rows(id)?;
        let sql = format!(
            "SELECT {STATE}, (SELECT MAX(number) FROM postrider_outbox), {HAS_POSITION},
                {HAS_POSITION}, {NOW} FROM postrider_state
            UNION ALL (SELECT position, NULL, NULL, size, 0, 0, 0 FROM {source}
                ORDER BY position LIMIT ?)"
        );
        let max_bytes = limit.bytes.min(BATCH_BYTES);
        let most = limit.records.min(max_bytes / Event::OVERHEAD_BYTES).max(1);
        let last_head = self.losses().head.unwrap_or(START);
        let values =
            values![after.to_bytes(), last_head.to_bytes(), number, after.to_bytes(), most];
        let mut summary = None;
        let mut events = Vec::new();
        for row in self.connect("read the feed").await?.query(&sql, values).await? {
            match row.find_position(1)? {
                Some(_) => summary = Some(row),
                None => events.push((row.read_position(0)?, row.read_size(3)?)),
            }
        }
        events.sort_unstable();
        events.truncate(count_fitting(&events, max_bytes, |one| one.1 + Event::OVERHEAD_BYTES));
        let summary = summary.ok_or_else(missing_state_error)?;
        let state = State::from_row(&summary)?;
        let is_lost = last_head > state.horizon && !summary.read_flag(5)?;
        self.losses().record_head(state.head, is_lost.then_some(last_head));
        self.inner.commit_probe.record_head(state.head);
        if is_lost {
            // Waiting readers are at lost positions too, and later heads may sort below those.
            self.ring();
        }
        self.check_position(after, &state, &summary)?;
        let newest = summary.number(3, "number")?;
        let backlog = newest.map(|newest| Backlog { newest, seen_at: Instant::now() });
        Ok(PagePlan { state, events, backlog })
    }

    fn check_position(&self, after: Ulid, state: &State, summary: &Row) -> Result<()> {
        let now = summary.read_time(6)?.max(state.head.time());
        let refusal = if after == START || after == state.horizon || summary.read_flag(4)? {
            return Ok(());
        } else if after < state.horizon {
            describe_pruned(&format!("position {after}"), state.horizon)
        } else if after.is_plain_time() && after.time() <= now {
            return Ok(());
        } else {
            let problem = format!(
                "position {after} is not in this feed, whose head is {}: it comes from another \
                 database, or was lost in a failover or restore",
                state.head
            );
            Notice::from(problem).with_remedy("start at a time instead")
        };
        let is_lost = Some(after) <= self.losses().lost_head;
        Err(refusal.to_error(if is_lost { ErrorKind::Fenced } else { ErrorKind::Permanent }))
    }

    async fn fetch_entries(
        &self,
        id: &PartitionId,
        after: Ulid,
        events: &[(Ulid, usize)],
    ) -> Result<Vec<Entry>> {
        let Some((last, _)) = events.last() else { return Ok(Vec::new()) };
        self.inner.pool.mark_busy();
        let is_large = events.iter().any(|(_, size)| *size > LARGE_BYTES);
        let _large_read = if is_large { Some(self.inner.large_read.lock().await) } else { None };
        let mut session = self.connect("read the feed").await?;
        let columns = if is_large {
            // Close the connection afterwards, because the driver's buffer never shrinks.
            session.retire();
            let over = format!(
                "LENGTH(payload) > {MAX_PAYLOAD_BYTES}
                OR LENGTH(headers) > {MAX_HEADERS_JSON_BYTES}"
            );
            format!(
                "id, `key`, topic, type, content_type, IF({over}, NULL, headers),
                IF({over}, LEFT(payload, {OVERSIZE_HEAD_BYTES}), payload), IF({over}, size, NULL)"
            )
        } else {
            format!("{EVENT}, NULL")
        };
        let (source, number) = select_rows(id)?;
        let sql = format!(
            "SELECT position, appended_ms, {columns} FROM {source} AND position <= ?
            ORDER BY position"
        );
        let rows = session.query(&sql, values![number, after.to_bytes(), last.to_bytes()]).await?;
        let found = rows.iter().map(|row| row.read_position(0).ok());
        if !found.eq(events.iter().map(|(position, _)| Some(*position))) {
            return Err(Error::transient("read the feed: the page was deleted while it was read"));
        }
        let mut decoder = RowDecoder::default();
        let decode = |row: Row| {
            decoder.read_bounded_entry(&row, 2, row.read_position(0)?.into(), row.read_time(1)?)
        };
        rows.into_iter().map(decode).collect()
    }

    async fn read_after(self, id: PartitionId, after: Ulid, limit: BatchLimit) -> Result<FeedPage> {
        // An empty page promises that no event was committed before the read. So the events cached
        // in memory (`Tail`) may give an empty page only if all waiting events have moved from the
        // outbox to the feed (`is_done`).
        let read_tail = |head, is_done: bool| {
            let page = self.tail().as_ref()?.find_page(&id, [after, head], limit);
            page.filter(|page| is_done || !page.entries.is_empty())
        };
        let is_next = self.tail().as_ref().is_some_and(|tail| tail.is_next(after));
        if is_next && let Some(page) = read_tail(after, false) {
            return Ok(page);
        }
        // If the reader has just read the events that were last moved into the feed, more are
        // probably waiting in the outbox. So they are moved at once, without a query that checks
        // for them.
        let tail_head =
            self.tail().as_ref().filter(|tail| tail.is_read(&id, after)).map(Tail::head);
        if let Some(head) = tail_head {
            let all = Backlog { newest: i64::MAX, seen_at: Instant::now() };
            if let Some(page) = read_tail(head, self.move_some(all).await?) {
                return Ok(page);
            }
        }
        let mut plan = self.plan_page(&id, after, limit).await?;
        let mut backlog = plan.backlog;
        while plan.events.is_empty()
            && let Some(waiting) = backlog
        {
            if self.move_some(waiting).await? {
                backlog = None;
            }
            if let Some(page) = read_tail(plan.state.head, backlog.is_none()) {
                return Ok(page);
            }
            plan = self.plan_page(&id, after, limit).await?;
        }
        let PagePlan { state, events, .. } = plan;
        let ended = if id.as_str() == WHOLE { None } else { state.find_successors(&id)? };
        if ended.is_some() && events.is_empty() {
            // The other partitions have ended too, which no probe shows their waiting readers.
            self.ring();
        }
        Ok(FeedPage {
            entries: self.fetch_entries(&id, after, &events).await?,
            position: events.last().map_or(state.head.max(after), |(last, _)| *last).into(),
            ended: if events.is_empty() { ended } else { None },
        })
    }

    /// Gives every committed event a position, and then returns the feed's state.
    async fn read_current_state(&self, id: &PartitionId) -> Result<State> {
        self.move_all().await?;
        let state = self.plan_page(id, START, BatchLimit { records: 1, bytes: 1 }).await?.state;
        if id.as_str() != WHOLE {
            state.find_successors(id)?;
        }
        Ok(state)
    }
}

#[async_trait]
impl Feed for MySqlStore {
    fn identity(&self) -> String {
        self.inner.identity.clone()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        let mut session = self.connect("list the partitions").await?;
        let sql = "SELECT partition_id, NOT ended FROM postrider_checkpoints
            WHERE consumer = ? AND (ended OR position IS NOT NULL)";
        let mut is_open = HashMap::<PartitionId, bool>::new();
        for row in session.query(sql, values![consumer.as_str()]).await? {
            is_open.insert(row.read_name(0)?, row.read_flag(1)?);
        }
        let state = State::read(&mut session).await?;
        let first = state.generations.first().map(|(count, _)| *count);
        let is_first = |id: &PartitionId| id.to_numbers().map(|(_, count)| count) == first;
        let is_listed = |id: &PartitionId| is_open.get(id).copied().unwrap_or_else(|| is_first(id));
        Ok(state.list_partitions().filter(is_listed).collect())
    }

    async fn list_partitions(&self) -> Result<Vec<ListedPartition>> {
        let state = State::read(&mut self.connect("list the partitions").await?).await?;
        let counts: Vec<_> = state.generations.iter().map(|(count, _)| *count).collect();
        Ok(ListedPartition::list_generations(&counts))
    }

    fn whole(&self) -> Option<PartitionId> {
        PartitionId::new(WHOLE).ok()
    }

    async fn read(
        &self,
        partition: &PartitionId,
        after: &Position,
        limit: BatchLimit,
    ) -> Result<FeedPage> {
        run_detached(self.clone().read_after(partition.clone(), after.to_ulid()?, limit)).await
    }

    async fn head(&self, partition: &PartitionId) -> Result<Position> {
        Ok(self.read_current_state(partition).await?.head.into())
    }

    async fn position_at(&self, partition: &PartitionId, time: Timestamp) -> Result<Position> {
        let State { head, horizon, .. } = self.read_current_state(partition).await?;
        let position = Ulid::from_time(time);
        if position < horizon {
            return Err(describe_pruned("the time", horizon).to_error(ErrorKind::Permanent));
        }
        Ok(position.min(head).into())
    }

    async fn changed(&self) {
        self.inner.new_events.notified().await;
    }

    async fn changed_after(&self, after: &Position) {
        // A position of another form is refused by the next read.
        let Ok(after) = after.to_ulid() else { return };
        self.inner.commit_probe.wait_beyond(after, self).await;
    }

    fn watches(&self) -> bool {
        true
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        Some(Arc::new(self.clone()))
    }
}
