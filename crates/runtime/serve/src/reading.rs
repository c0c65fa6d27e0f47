//! Reads the feed for one request: from a cursor to the next chunk, which is a whole response or a
//! part of a stream.
//!
//! Invariant: the cursor passes an entry only if the entry is in the chunk, was replaced there by a
//! later event of its key, or is filtered out. The cursor enters a successor partition only at the
//! end of the parent.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use postrider_core::{
    Entry, Event, EventFilter, FeedPage, PartitionId, PartitionState, Position, Record, Timestamp,
};
use postrider_settings::parse_switch;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use crate::batch::{Batch, Capacity};
use crate::cursor::{Cursor, FeedPosition};
use crate::format::{Format, describe_malformed};
use crate::pages::FULL_PAGE;
use crate::problem::{ApiResult, CURSOR_EXPIRED, Problem, REDISCOVER};
use crate::slice::Slice;
use crate::state::Call;
use crate::watch::ChangeSignal;

/// The most bytes of events in one answer, or in one chunk of a stream (512 KiB).
pub(crate) const CHUNK_BYTES: usize = 512 << 10;
/// Room for the cursor's line.
const CURSOR_BYTES: usize = 256;
/// How long a request searches for a matching event, or reads on for `compact=true`, before it
/// answers.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The cursors that stand for the oldest event and for the head.
pub(crate) const FIRST: &str = "_first";
pub(crate) const LAST: &str = "_last";

/// Why a chunk has no more events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The chunk has no room for another event.
    Full,
    /// The reader has reached the head of the feed.
    Head,
    /// The chunk was ended early, and more events may be ready.
    More,
}

/// A complete answer, or a part of a stream.
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) events: usize,
    /// The oldest and the newest append time of the chunk's events.
    pub(crate) times: Option<(Timestamp, Timestamp)>,
    pub(crate) stop: StopReason,
    pub(crate) cursor: String,
}

/// The state of one request that reads the feed.
pub(crate) struct ReadSession {
    pub(crate) call: Arc<Call>,
    pub(crate) cursor: Cursor,
    /// The cursor by which the request acknowledges earlier events, until a read has accepted it.
    sent: Option<Cursor>,
    pub(crate) format: Format,
    pub(crate) capacity: Capacity,
    /// With `None`, the session reads one partition to its end. With a `Slice`, a share of all
    /// keys, it reads every partition that has such keys, and continues into their successors.
    slice: Option<Slice>,
    filter: EventFilter,
    is_compacting: bool,
    /// After this time, a chunk ends with the page that is being read.
    scan_until: Instant,
    /// The change signal of each partition. It is `None` unless the reader waits for events.
    signals: Option<HashMap<PartitionId, ChangeSignal>>,
}

/// Returns the cursor that `text` stands for, with a position in each partition that `slice` reads.
/// `text` is `_first`, `_last` or an encoded cursor.
pub(crate) async fn find_slice_cursor(call: &Call, text: &str, slice: Slice) -> ApiResult<Cursor> {
    if ![FIRST, LAST].contains(&text) {
        return call.state.cursors.decode(text, Some(slice));
    }
    let database = call.state.database();
    let whole = if slice == Slice::WHOLE { database.feed.whole() } else { None };
    let mut partitions = Vec::from_iter(whole);
    if partitions.is_empty() {
        let listing = database.list_recent().await?;
        let wanted = listing.iter().filter(|listed| match text {
            FIRST => listed.parent.is_none(),
            _ => listed.state == PartitionState::Open,
        });
        partitions.extend(wanted.map(|listed| listed.id.clone()));
        partitions.retain(|id| slice.has_partition(id));
    }
    let mut cursor = Cursor::new([]);
    for partition in partitions {
        cursor.positions.push_back(match text {
            FIRST => FeedPosition { partition, position: Position::START },
            _ => database.find_head(&partition, call.arrived).await?,
        });
    }
    Ok(cursor)
}

impl ReadSession {
    /// Starts at `cursor`, which the reader has sent as `text`, with the parameters that all
    /// protocols have.
    pub(crate) fn new(
        call: &Arc<Call>,
        text: &str,
        cursor: Cursor,
        slice: Option<Slice>,
        format: Format,
    ) -> ApiResult<Self> {
        let hint = call.query.get_number("pagesizehint", "pagesizehint must be a whole number")?;
        let hint = hint.and_then(|hint| usize::try_from(hint).ok()).filter(|hint| *hint > 0);
        let events = hint.unwrap_or(usize::MAX).min(FULL_PAGE.records);
        let compact = call.query.get("compact").map_or(Some(false), parse_switch);
        let is_compacting =
            compact.ok_or(Problem::bad_parameter("compact must be true or false"))?;
        Ok(Self {
            filter: call.reader.scope.parse_filter(&call.query)?,
            call: Arc::clone(call),
            // A look at new events must not give up the older ones.
            sent: (text != LAST && !cursor.is_kept).then(|| cursor.clone()),
            cursor,
            format,
            capacity: Capacity { events, bytes: CHUNK_BYTES },
            slice,
            is_compacting,
            scan_until: call.arrived + SCAN_TIMEOUT,
            signals: None,
        })
    }

    /// Returns the next chunk, and the permit for its bytes from the reader's memory budget. At the
    /// head of the feed, it waits up to `wait` for an event.
    pub(crate) async fn next_chunk(
        &mut self,
        wait: Duration,
    ) -> ApiResult<(Chunk, OwnedSemaphorePermit)> {
        let until = Instant::now() + wait;
        if !wait.is_zero() {
            self.signals.get_or_insert_default();
        }
        let stop = self.call.state.stop.clone();
        let mut needed = CHUNK_BYTES + CURSOR_BYTES;
        loop {
            let permit = self.call.reader.reserve(needed).await?;
            self.scan_until = Instant::now() + SCAN_TIMEOUT;
            let before = self.cursor.clone();
            let chunk = self.read_chunk().await?;
            if chunk.bytes.len() > needed {
                // The chunk exceeds the memory that was reserved for it. Drop it and read it again,
                // so that a large event does not stay in memory while it waits for the budget.
                needed = chunk.bytes.len();
                self.cursor = before;
                continue;
            }
            let can_wait = !self.cursor.is_end && Instant::now() < until && !stop.is_cancelled();
            if chunk.events > 0 || chunk.stop != StopReason::Head || !can_wait {
                return Ok((chunk, permit));
            }
            drop((chunk, permit));
            tokio::select! {
                () = self.wait_for_change() => {}
                () = sleep_until(until) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    async fn wait_for_change(&mut self) {
        let all = self.signals.iter_mut().flat_map(HashMap::values_mut);
        let changes: Vec<_> = all.map(|signal| Box::pin(signal.changed())).collect();
        if changes.is_empty() {
            return std::future::pending().await;
        }
        let _ = select_all(changes).await;
    }

    /// Returns the earliest time at which the read of an empty page may have begun. An older empty
    /// page of this partition may be out of date.
    fn find_freshness(&mut self, partition: &PartitionId) -> Instant {
        let Some(all) = &mut self.signals else { return self.call.arrived };
        if all.get(partition).is_some_and(|signal| signal.has_changed().is_err()) {
            all.remove(partition);
        }
        let subscribe = || self.call.state.watches.subscribe(partition);
        *all.entry(partition.clone()).or_insert_with(subscribe).borrow_and_update()
    }

    /// Reads the next chunk without waiting. The caller has reserved its memory.
    pub(crate) async fn read_chunk(&mut self) -> ApiResult<Chunk> {
        let mut batch = Batch::new(self.capacity);
        let stop = match self.fill(&mut batch).await {
            Ok(stop) => stop,
            // Send the events that were read. The reader's next request will meet the failure.
            Err(_) if !batch.is_empty() => StopReason::More,
            Err(problem) => return Err(problem),
        };
        if let Some((sent, consumer)) = self.sent.take().zip(self.call.find_consumer()) {
            consumer.record_sent(&self.filter, self.slice, &sent);
        }
        let cursor = self.call.state.cursors.encode(&self.cursor, self.slice)?;
        let events = batch.len();
        let times = batch.times;
        let mut bytes = batch.into_bytes(CURSOR_BYTES);
        self.format.finish(&mut bytes, &cursor, self.cursor.is_end);
        Ok(Chunk { bytes, events, times, stop, cursor })
    }

    /// Fills the batch with one page from each of the cursor's partitions in turn.
    async fn fill(&mut self, batch: &mut Batch) -> ApiResult<StopReason> {
        let state = Arc::clone(&self.call.state);
        let is_selective = self.is_compacting
            || !self.filter.is_empty()
            || !self.call.reader.scope.filter.is_empty();
        let mut pages = 0;
        let mut at_head = 0;
        while !self.cursor.is_end && at_head < self.cursor.positions.len() {
            // Stop after one page of each partition if there are events: reading on to the head
            // would delay them.
            let has_enough =
                !batch.is_empty() && !self.is_compacting && pages >= self.cursor.positions.len();
            if has_enough || (pages > 0 && Instant::now() > self.scan_until) {
                return Ok(StopReason::More);
            }
            let after = self.cursor.positions[0].clone();
            let since = self.find_freshness(&after.partition);
            let is_selective =
                is_selective || self.slice.is_some_and(|slice| !slice.has_all(&after.partition));
            let records = if is_selective { FULL_PAGE.records } else { self.capacity.events };
            let permits = Some(&self.call.reader.reads);
            let page = state.pages.read(&after, records, since, permits).await?;
            pages += 1;
            // A kept cursor cannot start again, because its checkpoint never moves back. That
            // checkpoint reports the possible loss to the operator instead, as a sink's does.
            if !self.cursor.is_kept
                && state.database().feed.may_have_expired(&after.position, &page.position)
            {
                return Err(CURSOR_EXPIRED);
            }
            if page.entries.is_empty() && page.ended.is_some() {
                self.leave_partition(&after, &page).await?;
                at_head = 0;
                continue;
            }
            let has_room = self.take(&page, &after.partition, batch)?;
            self.cursor.positions.rotate_left(1);
            if !has_room || (batch.len() >= self.capacity.events && !self.is_compacting) {
                return Ok(StopReason::Full);
            }
            let is_head = state.database().feed.is_head(&page, &after.position);
            at_head = if is_head { at_head + 1 } else { 0 };
            // A cached page arrives without an await that yields, so yield here to let other
            // readers run.
            tokio::task::consume_budget().await;
        }
        Ok(StopReason::Head)
    }

    /// Adds a page's matching events to the batch, and advances the cursor's first position past
    /// them. Returns whether the whole page fitted.
    fn take(
        &mut self,
        page: &FeedPage,
        partition: &PartitionId,
        batch: &mut Batch,
    ) -> ApiResult<bool> {
        let state = Arc::clone(&self.call.state);
        for entry in &page.entries {
            let record = self.select(entry, partition)?;
            let position = &mut self.cursor.positions[0].position;
            let before = std::mem::replace(position, entry.position().clone());
            if let Some(record) = record {
                let mut cursor = Ok(String::new());
                if self.format.has_event_cursors() {
                    // The event's cursor starts with the next partition, so that no partition
                    // starves when a reader continues from it.
                    self.cursor.positions.rotate_left(1);
                    cursor = state.cursors.encode(&self.cursor, self.slice);
                    self.cursor.positions.rotate_right(1);
                }
                let key = if self.is_compacting { entry.event().map(Event::key) } else { None };
                let fits = cursor.map(|cursor| {
                    let mut encoded = Vec::with_capacity(record.event.payload().len() + 384);
                    self.format.write_event(&mut encoded, &state.encoder, &record, &cursor);
                    batch.push(encoded, record.appended_at, key)
                });
                if fits != Ok(true) {
                    self.cursor.positions[0].position = before;
                    return fits;
                }
            }
        }
        self.cursor.positions[0].position =
            state.database().to_cursor_position(partition, &page.position);
        Ok(true)
    }

    /// Returns the record that this reader gets for an entry, or `None` if the entry is filtered
    /// out.
    fn select<'a>(&self, entry: &'a Entry, id: &PartitionId) -> ApiResult<Option<Cow<'a, Record>>> {
        if self.slice.is_some_and(|slice| !slice.has_key(id, entry.key())) {
            return Ok(None);
        }
        let filters = [&self.call.reader.scope.filter, &self.filter];
        let malformed = match entry {
            Entry::Record(record) => {
                let is_wanted = filters.iter().all(|filter| filter.is_match(&record.event));
                return Ok(is_wanted.then_some(Cow::Borrowed(record)));
            }
            Entry::Malformed(malformed) => malformed,
        };
        // A malformed entry has no known topic or type. If the token's scope restricts more than
        // keys, the entry may be outside it, so its key is withheld.
        let key = if self.call.reader.scope.filter.has_only_keys() { entry.key() } else { None };
        if entry.key().is_some_and(|key| !self.call.reader.scope.filter.is_key_match(key))
            || key.is_some_and(|key| !self.filter.is_key_match(key))
        {
            return Ok(None);
        }
        let database = self.call.state.database();
        let record =
            describe_malformed(malformed, key, id, &database.feed.describe(entry.position()));
        record.map(|record| Some(Cow::Owned(record))).map_err(|error| database.report(&error))
    }

    /// Handles the end of the partition at the cursor's first position. A session with a `slice`
    /// continues in the successors. A session on a single partition ends, or fails with
    /// `REDISCOVER` if the partition was split.
    async fn leave_partition(&mut self, end: &FeedPosition, last: &FeedPage) -> ApiResult<()> {
        let database = self.call.state.database();
        let Some(slice) = self.slice else {
            self.cursor.is_end =
                database.find_ended_state(&end.partition).await? == PartitionState::Closed;
            return self.cursor.is_end.then_some(()).ok_or(REDISCOVER);
        };
        let mut positions = Vec::new();
        for next in last.ended.iter().flatten().filter(|next| slice.has_partition(&next.partition))
        {
            positions.push(database.enter_successor(end, last, next).await?);
        }
        self.cursor.positions.pop_front();
        self.cursor.positions.extend(positions);
        if let Some(signals) = &mut self.signals {
            signals.remove(&end.partition);
        }
        Ok(())
    }
}
