//! The events of the mover's last round, which readers at the head take without a query each.
//!
//! Invariant: a tail has all events between two heads, and is shown only after their commit. Heads
//! have random tags, so a tail never continues another copy of the database.

use postrider_core::store::{RowDecoder, count_fitting};
use postrider_core::ulid::Ulid;
use postrider_core::{BatchLimit, Entry, FeedPage, PartitionId, Result};

use crate::connections::Session;
use crate::row::{EVENT, values};
use crate::state::{State, WHOLE};

/// A round with more bytes than this leaves no tail. Its queries cost little beside its events.
pub(crate) const TAIL_BYTES: usize = 256 << 10;

struct MovedEvent {
    position: Ulid,
    partition_number: u64,
    entry: Entry,
}

pub(crate) struct Tail {
    before: State,
    events: Vec<MovedEvent>,
}

impl Tail {
    /// Reads what the session has added to the feed since it locked `before`.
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
        Ok(Self { before, events })
    }

    pub(crate) fn head(&self) -> Ulid {
        self.events.last().map_or(self.before.head, |last| last.position)
    }

    /// Returns a partition's events, if it is an open one.
    fn select(&self, id: &PartitionId) -> Option<Vec<&MovedEvent>> {
        if id.as_str() == WHOLE {
            return Some(self.events.iter().collect());
        }
        let (index, count) = id.to_numbers().filter(|id| id.1 == self.before.count_open())?;
        let number = u64::from(count + index);
        Some(self.events.iter().filter(|one| one.partition_number == number).collect())
    }

    /// Returns whether `after` is the partition's last event here.
    pub(crate) fn is_read(&self, id: &PartitionId, after: Ulid) -> bool {
        self.select(id).is_some_and(|own| own.last().is_some_and(|last| last.position == after))
    }

    /// Returns the page of a reader that has no events from `after` to `head`, if it is here.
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
