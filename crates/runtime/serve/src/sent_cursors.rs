//! Remembers the cursors that one reader has sent, until they are saved as its checkpoints.
//!
//! Invariant: a partition counts as read only as far as every lane of the reader, and every worker
//! of a lane, has come in it. Whatever is unknown keeps events.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use postrider_core::{EventFilter, Feed, ListedPartition, PartitionId, PartitionState, Position};
use tokio::time::Instant;

use crate::cursor::Cursor;
use crate::slice::Slice;

/// The lane that was not used for longest makes room, so that a reader who asks for ever new keys
/// fills neither the memory nor the outbox.
const MAX_LANES: usize = 16;
/// How long an explicit acknowledgement shows that a reader may fetch ahead of its work.
const EXPLICIT_FOR: Duration = Duration::from_secs(60 * 60);

/// How far a reader has come in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach<'a> {
    /// A position of this partition, of one that it was split from, or of the whole feed.
    At(&'a Position),
    /// The reader has gone on to a successor.
    End,
}

type Positions = HashMap<PartitionId, Position>;

/// One way through the feed: the requests with the same filter and the same number of workers.
#[derive(Clone)]
pub(crate) struct Lane {
    filter: EventFilter,
    /// The number of slices, or `None` for FeedAPI, whose requests name a partition.
    slices: Option<u32>,
    /// The positions of each slice, by its index.
    workers: HashMap<u32, Positions>,
}

impl Lane {
    /// Returns a lane that has only this cursor of the whole feed.
    pub(crate) fn from_whole(cursor: &Cursor) -> Self {
        let mut lane = Self::new(EventFilter::default(), Some(Slice::WHOLE));
        lane.record(cursor, Some(Slice::WHOLE));
        lane
    }

    fn new(filter: EventFilter, slice: Option<Slice>) -> Self {
        Self { filter, slices: slice.map(|slice| slice.count), workers: HashMap::new() }
    }

    /// Returns whether a position has changed.
    fn record(&mut self, cursor: &Cursor, slice: Option<Slice>) -> bool {
        let positions = self.workers.entry(slice.map_or(0, |slice| slice.index)).or_default();
        let mut is_changed = false;
        for at in &cursor.positions {
            let before = positions.insert(at.partition.clone(), at.position.clone());
            is_changed |= before.as_ref() != Some(&at.position);
        }
        is_changed
    }

    /// Lists the positions of each worker that reads a partition; `None` for an unknown worker.
    fn list_workers(&self, id: &PartitionId) -> impl Iterator<Item = Option<&Positions>> {
        let count = self.slices.unwrap_or(1);
        let readers = (0..count).filter(move |&index| Slice { index, count }.has_partition(id));
        readers.map(|index| self.workers.get(&index))
    }
}

fn find_reach<'a>(
    positions: &'a Positions,
    partition: &ListedPartition,
    listing: &[ListedPartition],
    feed: &dyn Feed,
) -> Option<Reach<'a>> {
    let is_entered = |other: &ListedPartition| {
        positions.get(&other.id).is_some_and(|position| *position != Position::START)
            && other.list_ancestors(listing).any(|ancestor| ancestor.id == partition.id)
    };
    if partition.state == PartitionState::Closed && listing.iter().any(is_entered) {
        return Some(Reach::End);
    }
    let split = partition.list_ancestors(listing).filter(|one| one.state == PartitionState::Split);
    let whole = feed.whole();
    let mut ids = [&partition.id].into_iter().chain(split.map(|one| &one.id)).chain(&whole);
    ids.find_map(|id| positions.get(id)).map(Reach::At)
}

/// Returns how far all workers of all lanes have come in a partition, if that is known.
pub(crate) fn find_slowest<'a>(
    lanes: &'a [Lane],
    partition: &ListedPartition,
    listing: &[ListedPartition],
    feed: &dyn Feed,
) -> Option<Reach<'a>> {
    let workers = lanes.iter().flat_map(|lane| lane.list_workers(&partition.id));
    let all = workers.map(|positions| find_reach(positions?, partition, listing, feed));
    let all: Vec<Reach<'a>> = all.collect::<Option<_>>()?;
    let is_at_or_after = |one: Reach<'_>, other: Reach<'_>| match (one, other) {
        (Reach::End, _) => true,
        (Reach::At(_), Reach::End) => false,
        (Reach::At(one), Reach::At(other)) => feed.is_at_or_after(one, other),
    };
    let slower = |one, other| if is_at_or_after(one, other) { other } else { one };
    // Two positions of Cosmos DB may have no known order, and then neither covers both workers.
    let slowest = all.iter().copied().reduce(slower)?;
    all.iter().all(|other| is_at_or_after(*other, slowest)).then_some(slowest)
}

/// The lanes of one reader that this server has seen.
#[derive(Default)]
pub(crate) struct SentCursors {
    /// The lane that was used last comes first.
    lanes: VecDeque<Lane>,
    explicit_at: Option<Instant>,
}

impl SentCursors {
    /// Notes the cursor with which a request began. Returns whether there is something new to save.
    pub(crate) fn record(
        &mut self,
        filter: &EventFilter,
        slice: Option<Slice>,
        cursor: &Cursor,
    ) -> bool {
        if self.explicit_at.is_some_and(|at| at.elapsed() < EXPLICIT_FOR) {
            return false;
        }
        let slices = slice.map(|slice| slice.count);
        let at = self.lanes.iter().position(|lane| lane.slices == slices && lane.filter == *filter);
        let known = at.and_then(|at| self.lanes.remove(at));
        let mut lane = known.unwrap_or_else(|| Lane::new(filter.clone(), slice));
        let is_changed = lane.record(cursor, slice);
        self.lanes.push_front(lane);
        self.lanes.truncate(MAX_LANES);
        is_changed
    }

    /// Notes that the reader acknowledges by itself, so that the cursors it sends prove nothing.
    pub(crate) fn record_explicit(&mut self) {
        *self = Self { lanes: VecDeque::new(), explicit_at: Some(Instant::now()) };
    }

    pub(crate) fn list_lanes(&self) -> Vec<Lane> {
        self.lanes.iter().cloned().collect()
    }
}
