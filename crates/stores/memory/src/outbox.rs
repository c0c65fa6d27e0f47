//! The rows of the outbox, by partition and generation.
//!
//! Invariant: within a partition ULIDs only grow, and no row is written at or below a position that
//! a reader has been given.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};

use ahash::AHashSet;
use postrider_core::ulid::{Ulid, UlidAllocator};
use postrider_core::{
    BatchLimit, Entry, Error, Event, EventId, FeedPage, PartitionId, Position, Record, Result,
    Successor, Timestamp,
};

use crate::later_table::LaterTable;

pub(crate) const START: Ulid = Ulid::from_bytes([0; 16]);

/// An event with its position.
pub(crate) struct Row {
    pub(crate) ulid: Ulid,
    /// The event's size, computed when the row is written, because reads need it under the lock.
    cost_bytes: usize,
    pub(crate) event: Event,
}

/// The last position of a partition that has ended, and the partitions that take over its keys.
pub(crate) struct PartitionEnd {
    at: Ulid,
    pub(crate) successors: Vec<Successor>,
}

/// One partition's feed.
pub(crate) struct Partition {
    pub(crate) id: PartitionId,
    /// The partition of the generation before, whose keys this one takes over.
    pub(crate) parent: Option<usize>,
    pub(crate) rows: VecDeque<Row>,
    pub(crate) horizon: Option<Ulid>,
    pub(crate) end: Option<PartitionEnd>,
    allocator: UlidAllocator,
    /// The latest time that a reader was given as a position. No new row may lie at or below it.
    promised_ms: AtomicU64,
}

impl Partition {
    fn new(id: PartitionId, parent: Option<usize>, promised: Timestamp) -> Self {
        Self {
            id,
            parent,
            rows: VecDeque::new(),
            horizon: None,
            end: None,
            allocator: UlidAllocator::default(),
            promised_ms: AtomicU64::new(promised.as_millis()),
        }
    }

    /// The last position that was given to a row.
    fn newest(&self) -> Ulid {
        self.rows.back().map(|row| row.ulid).or(self.horizon).unwrap_or(START)
    }

    fn promised(&self) -> Timestamp {
        Timestamp::from_millis(self.promised_ms.load(Ordering::Relaxed))
    }

    /// Returns the newest position that a reader may be given. A caller that gives it to a reader
    /// must also call [`Self::promise`].
    pub(crate) fn head(&self, now: Timestamp) -> Ulid {
        match &self.end {
            Some(end) => end.at,
            None => self.newest().max(Ulid::from_time(now.max(self.promised()))),
        }
    }

    /// Ensures that no row is written at or below `position` from now on. `Relaxed` is enough,
    /// because every caller holds the outbox's read lock and every writer its write lock.
    pub(crate) fn promise(&self, position: Ulid) {
        if position > self.newest() {
            self.promised_ms.fetch_max(position.time().as_millis(), Ordering::Relaxed);
        }
    }

    /// Returns the index of the first row after `after`. Fails if `after` is not a valid position.
    fn seek(&self, after: Ulid, now: Timestamp) -> Result<usize> {
        let first = self.rows.partition_point(|row| row.ulid <= after);
        if after == START {
            return Ok(first);
        }
        if let Some(horizon) = self.horizon.filter(|horizon| after < *horizon) {
            return Err(Error::permanent(format!(
                "position {after} of partition {} lies below the retention horizon {horizon}",
                self.id
            ))
            .with_remedy("read from there or from the start"));
        }
        let head = self.head(now);
        if after > head {
            return Err(Error::permanent(format!(
                "position {after} of partition {} lies beyond the head {head}",
                self.id
            )));
        }
        let names_row = first > 0 && self.rows[first - 1].ulid == after;
        let known = names_row || Some(after) == self.horizon || after == head;
        if !known && !after.is_plain_time() {
            return Err(Error::permanent(format!(
                "position {after} of partition {} names no record and no plain time",
                self.id
            )));
        }
        Ok(first)
    }

    /// Returns the page that follows the position `after`.
    pub(crate) fn read(&self, after: Ulid, now: Timestamp, limit: BatchLimit) -> Result<FeedPage> {
        let first = self.seek(after, now)?;
        self.promise(after);
        let most = limit.records.max(1).min(self.rows.len() - first);
        let mut entries = Vec::with_capacity(most);
        let mut bytes = 0usize;
        let mut last = after;
        for row in self.rows.range(first..first + most) {
            bytes = bytes.saturating_add(row.cost_bytes);
            if bytes > limit.bytes && !entries.is_empty() {
                break;
            }
            last = row.ulid;
            let record = Record {
                position: last.into(),
                appended_at: last.time(),
                event: row.event.clone(),
            };
            entries.push(Entry::Record(record));
        }
        if entries.is_empty() {
            last = self.head(now).max(after);
            self.promise(last);
        }
        let at_end = first + entries.len() == self.rows.len();
        let end = if at_end { self.end.as_ref() } else { None };
        let ended = end.map(|end| end.successors.clone());
        Ok(FeedPage { entries, position: last.into(), ended })
    }

    /// Returns the number of rows after `after`, and the time of the oldest of them.
    pub(crate) fn pending(&self, after: Ulid) -> (u64, Option<Timestamp>) {
        let first = self.rows.partition_point(|row| row.ulid <= after);
        let oldest = self.rows.get(first).map(|row| row.ulid.time());
        ((self.rows.len() - first) as u64, oldest)
    }

    /// Returns the position before the records that were appended at or after `time`.
    pub(crate) fn position_at(&self, time: Timestamp, now: Timestamp) -> Result<Position> {
        let plain = Ulid::from_time(time);
        if let Some(horizon) = self.horizon.filter(|horizon| plain < *horizon) {
            return Err(Error::permanent(format!(
                "time {time:?} lies below the retention horizon {horizon} of partition {}",
                self.id
            )));
        }
        let head = self.head(now);
        let position = plain.min(head);
        self.promise(position);
        Ok(position.into())
    }

    fn push(&mut self, event: Event, now: Timestamp, random: [u8; 10]) {
        let hint = now.max(self.promised());
        let ulid = self.allocator.allocate(hint, 1, random);
        debug_assert!(ulid > self.newest(), "positions only grow within a partition");
        self.rows.push_back(Row { ulid, cost_bytes: event.cost_bytes(), event });
    }
}

/// All partitions of all generations, and the ids of their events.
pub(crate) struct Outbox {
    /// The partitions, oldest generation first.
    pub(crate) partitions: Vec<Partition>,
    by_id: HashMap<PartitionId, usize>,
    /// Where the newest generation begins in `partitions`.
    newest_from: usize,
    /// Ids of all rows that are kept, and of the events for later.
    pub(crate) ids: AHashSet<EventId>,
    pub(crate) later: LaterTable,
}

impl Outbox {
    pub(crate) fn new(count: u32) -> Self {
        let mut outbox = Self {
            partitions: Vec::new(),
            by_id: HashMap::new(),
            newest_from: 0,
            ids: AHashSet::new(),
            later: LaterTable::default(),
        };
        for index in 0..count {
            outbox.add(PartitionId::numbered(index, count), None, Timestamp::default());
        }
        outbox
    }

    fn add(&mut self, id: PartitionId, parent: Option<usize>, promised: Timestamp) {
        self.by_id.insert(id.clone(), self.partitions.len());
        self.partitions.push(Partition::new(id, parent, promised));
    }

    /// The number of partitions of the newest generation.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.partitions.len() - self.newest_from)
            .expect("a generation has at most MAX_PARTITIONS partitions")
    }

    pub(crate) fn partition(&self, id: &PartitionId) -> Result<&Partition> {
        let index = self
            .by_id
            .get(id)
            .ok_or_else(|| Error::permanent(format!("there is no partition {id} in this store")))?;
        Ok(&self.partitions[*index])
    }

    /// Appends an event to its key's partition, or to the events for later if it has a due time.
    pub(crate) fn push(&mut self, event: Event, hash: u32, now: Timestamp, random: [u8; 10]) {
        let index = self.newest_from + (hash % self.count()) as usize;
        self.ids.insert(event.id());
        match event.not_before() {
            Some(due) => self.later.insert(due, event),
            None => self.partitions[index].push(event, now, random),
        }
    }

    /// Ends the newest generation and begins one of `count` partitions, a multiple of the old.
    pub(crate) fn raise(&mut self, count: u32, now: Timestamp) {
        let old_from = self.newest_from;
        let old_count = self.count() as usize;
        self.newest_from = self.partitions.len();
        for index in 0..count {
            let parent = old_from + index as usize % old_count;
            // A successor starts at its parent's head, so a key's positions grow across generations
            // too.
            let promised = self.partitions[parent].head(now).time();
            self.add(PartitionId::numbered(index, count), Some(parent), promised);
        }
        for old in 0..old_count {
            let children = self.partitions[self.newest_from + old..].iter().step_by(old_count);
            let successors = children
                .map(|child| Successor { partition: child.id.clone(), from: Position::START })
                .collect();
            let at = self.partitions[old_from + old].head(now);
            self.partitions[old_from + old].end = Some(PartitionEnd { at, successors });
        }
    }
}
