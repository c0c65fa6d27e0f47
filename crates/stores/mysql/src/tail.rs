//! Caches the events that the last transaction moved from the outbox to the feed, so that readers
//! at the head need no query each. This cache is called the tail.
//!
//! Invariant: a tail has all events between two heads, and readers see it only after that
//! transaction has committed. A head includes a random tag, so a tail never matches a position that
//! a failover or restore has lost.

use std::time::Duration;

use postrider_core::store::{RowDecoder, count_fitting};
use postrider_core::ulid::Ulid;
use postrider_core::{BatchLimit, Entry, FeedPage, PartitionId, Result};
use tokio::time::Instant;

use crate::connections::Session;
use crate::row::{EVENT, values};
use crate::state::{State, WHOLE};

/// If one transaction moves more bytes than this into the feed, its events are not cached. For so
/// many bytes, the readers' queries cost little compared with transferring the events.
pub(crate) const TAIL_BYTES: usize = 256 << 10;

/// For this long, a tail serves the readers that its transaction has woken. A later reader asks the
/// database, because the events may have been deleted since.
const FRESH_FOR: Duration = Duration::from_millis(100);

struct MovedEvent {
    position: Ulid,
    partition_number: u64,
    entry: Entry,
}

pub(crate) struct Tail {
    before: State,
    events: Vec<MovedEvent>,
    read_at: Instant,
}

impl Tail {
    /// Reads the events that the session's transaction has added to the feed after the head of
    /// `before`.
    pub(crate) async fn read(session: &mut Session<'_>, before: State) -> Result<Self> {
        let sql = format!(
            "SELECT position, partition_number, appended_ms, {EVENT}, NULL
            FROM postrider_feed FORCE INDEX (PRIMARY) WHERE position > ? ORDER BY position"
        );
        let mut decoder = RowDecoder::default();
        let mut events = Vec::new();
        for row in session.query(&sql, values![before.head.to_bytes()]).await? {
            let position = row.read_position(0)?;
            let entry = decoder.read_bounded_entry(&row, 3, position.into(), row.read_time(2)?)?;
            events.push(MovedEvent { position, partition_number: row.read_count(1)?, entry });
        }
        Ok(Self { before, events, read_at: Instant::now() })
    }

    pub(crate) fn head(&self) -> Ulid {
        self.events.last().map_or(self.before.head, |last| last.position)
    }

    /// Returns the cached events of a partition, or `None` if the partition has ended or is
    /// unknown.
    fn select(&self, id: &PartitionId) -> Option<Vec<&MovedEvent>> {
        if id.as_str() == WHOLE {
            return Some(self.events.iter().collect());
        }
        let (index, count) = id.to_numbers().filter(|id| id.1 == self.before.count_open())?;
        let number = u64::from(count + index);
        Some(self.events.iter().filter(|one| one.partition_number == number).collect())
    }

    /// Returns whether this tail has just added events to the feed, directly after `after`.
    pub(crate) fn is_next(&self, after: Ulid) -> bool {
        after == self.before.head && !self.events.is_empty() && self.read_at.elapsed() < FRESH_FOR
    }

    /// Returns whether a reader at `after` has read all cached events of its partition, which may
    /// be none.
    pub(crate) fn is_read(&self, id: &PartitionId, after: Ulid) -> bool {
        self.select(id).is_some_and(|own| match own.last() {
            Some(last) => last.position == after,
            None => self.is_next(after),
        })
    }

    /// Returns the next page for a reader at `after`, or `None` if the cached events cannot provide
    /// it. The caller must know that the partition has no events between `after` and `head`.
    pub(crate) fn find_page(
        &self,
        id: &PartitionId,
        [after, head]: [Ulid; 2],
        limit: BatchLimit,
    ) -> Option<FeedPage> {
        if head != self.before.head || !(self.before.horizon..=head).contains(&after) {
            return None;
        }
        let mut own = self.select(id)?;
        own.truncate(limit.records.max(1));
        own.truncate(count_fitting(&own, limit.bytes, |one| one.entry.cost_bytes()));
        Some(FeedPage {
            entries: own.iter().map(|one| one.entry.clone()).collect(),
            position: own.last().map_or(self.head(), |last| last.position).into(),
            ended: None,
        })
    }
}
