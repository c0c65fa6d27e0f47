//! Reads the feed for one request: from a cursor to the next chunk of a response.
//!
//! What lives here: filtering, following successors, and waiting for events. What does not: HTTP
//! (`response.rs`, `routes/`).
//! Invariant: the cursor passes an entry only if the entry is in the chunk, was replaced there by a
//! later one of its key, or is not for this reader. It enters a successor only at its parent's end.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use postrider_core::{
    Entry, EventFilter, FeedPage, PartitionId, PartitionState, Position, Record, Timestamp,
};
use postrider_settings::parse_switch;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use crate::batch::{Batch, Capacity};
use crate::cursor::{Cursor, FeedPosition};
use crate::format::{Format, describe_malformed};
use crate::pages::FULL_PAGE;
use crate::problem::{ApiResult, Problem, REDISCOVER};
use crate::slice::Slice;
use crate::state::Call;
use crate::watch::News;

/// The most bytes of events in one answer, or in one chunk of a stream (512 KiB).
pub(crate) const CHUNK_BYTES: usize = 512 << 10;
/// Room for the cursor's line.
const CURSOR_BYTES: usize = 256;
/// How long a request searches for a matching event, or compacts, before it answers.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// The cursors that stand for the oldest event and for the head.
pub(crate) const FIRST: &str = "_first";
pub(crate) const LAST: &str = "_last";

/// Why a chunk has no more events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// It has no room for another event.
    Full,
    /// Nothing follows now.
    Head,
    /// More may follow at once.
    More,
}

/// A complete answer, or a part of a stream.
pub(crate) struct Chunk {
    pub(crate) bytes: Vec<u8>,
    pub(crate) events: usize,
    /// The oldest and the newest time of its events.
    pub(crate) times: Option<(Timestamp, Timestamp)>,
    pub(crate) stop: StopReason,
    pub(crate) cursor: String,
}

/// The state of one request that reads the feed.
pub(crate) struct ReadSession {
    pub(crate) call: Arc<Call>,
    pub(crate) cursor: Cursor,
    pub(crate) format: Format,
    pub(crate) capacity: Capacity,
    /// `None` reads one partition to its end. A slice goes on into the successors.
    slice: Option<Slice>,
    filter: EventFilter,
    is_compacting: bool,
    /// After this time, a chunk ends with the page that is being read.
    scan_until: Instant,
    /// Present if the reader waits.
    news: Option<HashMap<PartitionId, News>>,
}

/// Returns the cursor that a reader of a slice has sent.
pub(crate) async fn find_slice_cursor(call: &Call, text: &str, slice: Slice) -> ApiResult<Cursor> {
    if ![FIRST, LAST].contains(&text) {
        return call.state.cursors.decode(text, Some(slice));
    }
    let database = call.state.database();
    let mut partitions = Vec::from_iter(database.feed.whole().filter(|_| slice == Slice::WHOLE));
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
        cursor.places.push_back(match text {
            FIRST => FeedPosition { partition, position: Position::START },
            _ => database.find_head(&partition, call.arrived).await?,
        });
    }
    Ok(cursor)
}

impl ReadSession {
    /// Starts at `cursor`, with the parameters that all protocols have.
    pub(crate) fn new(
        call: &Arc<Call>,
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
            cursor,
            format,
            capacity: Capacity { events, bytes: CHUNK_BYTES },
            slice,
            is_compacting,
            scan_until: call.arrived + SCAN_TIMEOUT,
            news: None,
        })
    }

    /// Returns the next chunk, with its share of the reader's budget. At the head, it waits up to
    /// `wait` for an event.
    pub(crate) async fn next_chunk(
        &mut self,
        wait: Duration,
    ) -> ApiResult<(Chunk, OwnedSemaphorePermit)> {
        let until = Instant::now() + wait;
        if !wait.is_zero() {
            self.news.get_or_insert_default();
        }
        let stop = self.call.state.stop.clone();
        let mut needed = CHUNK_BYTES + CURSOR_BYTES;
        loop {
            let permit = self.call.reader.reserve(needed).await?;
            self.scan_until = Instant::now() + SCAN_TIMEOUT;
            let before = self.cursor.clone();
            let chunk = self.read_chunk().await?;
            if chunk.bytes.len() > needed {
                // A large event must not wait in memory for its share.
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
                () = self.wait_for_news() => {}
                () = sleep_until(until) => {}
                () = stop.cancelled() => {}
            }
        }
    }

    async fn wait_for_news(&mut self) {
        let all = self.news.iter_mut().flat_map(HashMap::values_mut);
        let changes: Vec<_> = all.map(|news| Box::pin(news.changed())).collect();
        if changes.is_empty() {
            return std::future::pending().await;
        }
        let _ = select_all(changes).await;
    }

    /// Returns the time after which an empty page of the partition must have been read.
    fn find_freshness(&mut self, partition: &PartitionId) -> Instant {
        let Some(all) = &mut self.news else { return self.call.arrived };
        if all.get(partition).is_some_and(|news| news.has_changed().is_err()) {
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
            // The next request gets this failure.
            Err(_) if !batch.is_empty() => StopReason::More,
            Err(problem) => return Err(problem),
        };
        let cursor = self.call.state.cursors.encode(&self.cursor, self.slice)?;
        let events = batch.len();
        let times = batch.times;
        let mut bytes = batch.into_bytes(CURSOR_BYTES);
        self.format.finish(&mut bytes, &cursor, self.cursor.is_end);
        Ok(Chunk { bytes, events, times, stop, cursor })
    }

    /// Reads a page of each place in turn.
    async fn fill(&mut self, batch: &mut Batch) -> ApiResult<StopReason> {
        let state = Arc::clone(&self.call.state);
        let is_selective = self.is_compacting
            || !self.filter.is_empty()
            || !self.call.reader.scope.filter.is_empty();
        let mut pages = 0;
        let mut at_head = 0;
        while !self.cursor.is_end && at_head < self.cursor.places.len() {
            // Looking for the head would delay the events that are there.
            let has_enough =
                !batch.is_empty() && !self.is_compacting && pages >= self.cursor.places.len();
            if has_enough || (pages > 0 && Instant::now() > self.scan_until) {
                return Ok(StopReason::More);
            }
            let place = self.cursor.places[0].clone();
            let since = self.find_freshness(&place.partition);
            let is_selective =
                is_selective || self.slice.is_some_and(|slice| !slice.has_all(&place.partition));
            let records = if is_selective { FULL_PAGE.records } else { self.capacity.events };
            let turns = Some(&self.call.reader.reads);
            let page = state.pages.read(&place, records, since, turns).await?;
            pages += 1;
            if page.entries.is_empty() && page.ended.is_some() {
                self.leave_partition(&place, &page).await?;
                at_head = 0;
                continue;
            }
            let has_room = self.take(&page, &place.partition, batch)?;
            self.cursor.places.rotate_left(1);
            if !has_room || (batch.len() >= self.capacity.events && !self.is_compacting) {
                return Ok(StopReason::Full);
            }
            let is_head = state.database().feed.is_head(&page, &place.position);
            at_head = if is_head { at_head + 1 } else { 0 };
            // Shared pages come without a wait, and other readers need the thread.
            tokio::task::consume_budget().await;
        }
        Ok(StopReason::Head)
    }

    /// Moves the first place over a page, and returns whether all of it fitted.
    fn take(
        &mut self,
        page: &FeedPage,
        partition: &PartitionId,
        batch: &mut Batch,
    ) -> ApiResult<bool> {
        let state = Arc::clone(&self.call.state);
        for entry in &page.entries {
            let record = self.select(entry, partition)?;
            let position = &mut self.cursor.places[0].position;
            let before = std::mem::replace(position, entry.position().clone());
            if let Some(record) = record {
                let mut cursor = Ok(String::new());
                if self.format.has_event_cursors() {
                    // A reader that continues here starts with the next partition, so none starves.
                    self.cursor.places.rotate_left(1);
                    cursor = state.cursors.encode(&self.cursor, self.slice);
                    self.cursor.places.rotate_right(1);
                }
                let key = entry.event().filter(|_| self.is_compacting).map(|event| event.key());
                let fits = cursor.map(|cursor| {
                    let mut encoded = Vec::with_capacity(record.event.payload().len() + 384);
                    self.format.write_event(&mut encoded, &state.encoder, &record, &cursor);
                    batch.push(encoded, record.appended_at, key)
                });
                if fits != Ok(true) {
                    self.cursor.places[0].position = before;
                    return fits;
                }
            }
            self.cursor.count = self.cursor.count.map(|count| count.saturating_add(1));
        }
        self.cursor.places[0].position = state.database().pin(partition, &page.position);
        Ok(true)
    }

    /// Returns what this reader gets for an entry.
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
        // Its topic and type are unknown, so its key may be outside the token's scope.
        let key = entry.key().filter(|_| self.call.reader.scope.filter.has_only_keys());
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

    /// Leaves the first place, whose partition has ended there.
    async fn leave_partition(&mut self, end: &FeedPosition, last: &FeedPage) -> ApiResult<()> {
        let database = self.call.state.database();
        let Some(slice) = self.slice else {
            self.cursor.is_end =
                database.find_ended_state(&end.partition).await? == PartitionState::Closed;
            return self.cursor.is_end.then_some(()).ok_or(REDISCOVER);
        };
        let mut places = Vec::new();
        for next in last.ended.iter().flatten().filter(|next| slice.has_partition(&next.partition))
        {
            places.push(database.enter(end, last, next).await?);
        }
        self.cursor.places.pop_front();
        self.cursor.places.extend(places);
        if let Some(news) = &mut self.news {
            news.remove(&end.partition);
        }
        Ok(())
    }
}
