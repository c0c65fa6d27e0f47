//! Lanes: one queue of events for each key. At most one call at a time carries events of a lane.
//!
//! Invariant: a lane's events leave from its front, in order. While a call carries events of a
//! lane, the lane is not ready for another call. Among the ready lanes whose first event was not
//! tried yet, the oldest goes first, so that the checkpoint follows closely.

mod attempts;
mod item;
mod queue;
mod take;
mod waiting;

use std::collections::HashSet;
use std::time::Duration;

use hashbrown::HashTable;
use postrider_core::{AttemptLog, DeadLetterId, Entry, FailedAttempt, Key};
use slab::Slab;

use crate::store::ops::measure_log;
pub(crate) use attempts::{Blame, LaneAttempts};
pub(crate) use item::{Item, Origin};
use queue::{LaneQueue, Queued};
use take::Pick;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneState {
    /// The lane is in a queue of lanes that may be sent.
    Ready,
    InFlight,
    /// The lane is not sent until its wait ends, which is usually a backoff after a failure.
    Waiting,
}

/// Which ready lanes a call carries. Retries are sent separately, so that a retry that hangs does
/// not delay new events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CallKind {
    /// Lanes whose first event was not tried yet.
    First,
    /// Lanes whose first event has failed before.
    #[default]
    Retry,
}

impl CallKind {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::First => Self::Retry,
            Self::Retry => Self::First,
        }
    }
}

/// A lane's number, valid while the lane has items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LaneId(usize);

#[derive(Debug)]
struct Lane {
    /// The hash of the lane's key. The key itself is stored in the items.
    hash: u64,
    head: usize,
    tail: usize,
    state: LaneState,
    tries: LaneAttempts,
    /// The failed attempts of the lane's first event, which are stored if the event becomes a dead
    /// letter.
    log: AttemptLog,
}

/// The items that one call carries, grouped by lane, in the order of the call.
#[derive(Debug, Default)]
pub(crate) struct Chains {
    /// Each lane of the call, and how many items were taken from its front.
    pub(crate) taken: Vec<(LaneId, usize)>,
}

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    items: Slab<Item>,
    lanes: Slab<Lane>,
    hasher: ahash::RandomState,
    by_key: HashTable<usize>,
    /// The ready lanes whose first event was not tried yet.
    ready: LaneQueue,
    /// The ready lanes whose first event has failed before.
    retries: LaneQueue,
    /// How many lanes have entered `retries` so far.
    turns: u64,
    /// The lanes of the call that is being filled. The list is reused, because a sink that takes
    /// one event in each call would otherwise cost an allocation for each event.
    picks: Vec<Pick>,
    bytes: usize,
    dead_letters: usize,
    unsendable: usize,
    log_bytes: usize,
}

impl Lanes {
    /// Puts an entry at the end of its key's lane.
    ///
    /// # Panics
    /// If the entry has no key.
    pub(crate) fn push(&mut self, item: Item) {
        let key = item.entry.key().expect("what enters a lane has a key");
        let hash = self.hasher.hash_one(key);
        let found = self.find(hash, key);
        self.bytes += item.entry.cost_bytes();
        self.dead_letters += usize::from(matches!(item.origin, Origin::DeadLetter(_)));
        self.unsendable += usize::from(!item.can_be_sent());
        let item = self.items.insert(item);
        if let Some(lane) = found {
            let tail = std::mem::replace(&mut self.lanes[lane].tail, item);
            self.items[tail].next = Some(item);
            return;
        }
        let state = LaneState::Ready;
        let tries = LaneAttempts::default();
        let log = AttemptLog::default();
        let lane = self.lanes.insert(Lane { hash, head: item, tail: item, state, tries, log });
        let lanes = &self.lanes;
        self.by_key.insert_unique(hash, lane, |&lane| lanes[lane].hash);
        self.enqueue(lane);
    }

    fn enqueue(&mut self, lane: usize) {
        let kind = self.call_kind(lane);
        let rank = match kind {
            CallKind::First => self.head(LaneId(lane)).rank(),
            // Retries are served in turn. Otherwise old events that always fail could keep all
            // other retries waiting.
            CallKind::Retry => {
                self.turns += 1;
                self.turns
            }
        };
        self.queue_mut(kind).push(Queued { rank, lane });
    }

    /// Returns whether the lane's next call is a first attempt or a retry. A dead letter that had
    /// attempts before it was loaded is a retry too.
    fn call_kind(&self, lane: usize) -> CallKind {
        let lane = &self.lanes[lane];
        let tried = lane.tries.all > 0 || self.items[lane.head].earlier_attempts > 0;
        if tried { CallKind::Retry } else { CallKind::First }
    }

    fn queue(&self, kind: CallKind) -> &LaneQueue {
        if kind == CallKind::First { &self.ready } else { &self.retries }
    }

    fn queue_mut(&mut self, kind: CallKind) -> &mut LaneQueue {
        if kind == CallKind::First { &mut self.ready } else { &mut self.retries }
    }

    /// Lists a lane's items, from its front.
    fn list_items(&self, lane: usize) -> impl Iterator<Item = &Item> {
        let head = self.head(LaneId(lane));
        std::iter::successors(Some(head), move |item| item.next.map(|next| &self.items[next]))
    }

    fn find(&self, hash: u64, key: &Key) -> Option<usize> {
        let same = |&lane: &usize| self.key(LaneId(lane)) == key;
        self.by_key.find(hash, same).copied()
    }

    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.find(self.hasher.hash_one(key), key).is_some()
    }

    /// Returns whether the key's lane has items from the feed. If so, the key's later events must
    /// queue behind these items.
    pub(crate) fn has_feed_items(&self, key: &Key) -> bool {
        let Some(lane) = self.find(self.hasher.hash_one(key), key) else { return false };
        self.list_items(lane).any(|item| matches!(item.origin, Origin::Feed(_)))
    }

    /// Adds a failed attempt to the attempt log of a lane's first event, unless the logs of all
    /// lanes already take `max_bytes`.
    pub(crate) fn log_attempt(&mut self, lane: LaneId, attempt: FailedAttempt, max_bytes: usize) {
        if self.log_bytes < max_bytes {
            let mut log = self.take_log(lane);
            log.push(attempt);
            self.log_bytes += measure_log(&log);
            self.lanes[lane.0].log = log;
        }
    }

    pub(crate) fn take_log(&mut self, lane: LaneId) -> AttemptLog {
        let log = std::mem::take(&mut self.lanes[lane.0].log);
        self.log_bytes -= measure_log(&log);
        log
    }

    /// Sets anew which entries must not be sent because an operator has paused their key or skipped
    /// them.
    pub(crate) fn withhold(&mut self, is_withheld: impl Fn(&Entry) -> bool) {
        self.items.iter_mut().for_each(|(_, item)| item.withheld = is_withheld(&item.entry));
        self.apply_marks();
    }

    /// Marks the copies of these dead letters, so that they leave their lanes without being sent.
    pub(crate) fn withdraw(&mut self, ids: &HashSet<DeadLetterId>) {
        for (_, item) in &mut self.items {
            item.withdrawn |= matches!(item.origin, Origin::DeadLetter(id) if ids.contains(&id));
        }
        self.apply_marks();
    }

    /// Makes each waiting lane ready whose first item an operator has stopped, so that this takes
    /// effect at once.
    fn apply_marks(&mut self) {
        self.unsendable = self.items.iter().filter(|(_, item)| !item.can_be_sent()).count();
        for lane in self.list_waiting(|item| item.withheld || item.withdrawn) {
            self.make_ready(lane);
        }
    }

    /// Removes the first item of a lane that is in flight or waiting, because the item was
    /// confirmed or becomes a dead letter. Returns the item, and whether the lane has more items.
    /// An empty lane's number can be reused.
    pub(crate) fn pop(&mut self, lane: LaneId) -> (Item, bool) {
        if self.log_bytes > 0 {
            self.take_log(lane);
        }
        let state = &mut self.lanes[lane.0];
        let item = self.items.remove(state.head);
        state.tries = LaneAttempts::default();
        self.bytes -= item.entry.cost_bytes();
        self.dead_letters -= usize::from(matches!(item.origin, Origin::DeadLetter(_)));
        self.unsendable -= usize::from(!item.can_be_sent());
        match item.next {
            Some(next) => state.head = next,
            None => {
                let hash = self.lanes.remove(lane.0).hash;
                if let Ok(found) = self.by_key.find_entry(hash, |&found| found == lane.0) {
                    found.remove();
                }
            }
        }
        let left = item.next.is_some();
        (item, left)
    }

    /// Removes a whole lane that is in flight or waiting, and returns its items in order.
    pub(crate) fn pop_all(&mut self, lane: LaneId) -> Vec<Item> {
        let mut items = Vec::new();
        loop {
            let (item, left) = self.pop(lane);
            items.push(item);
            if !left {
                return items;
            }
        }
    }

    pub(crate) fn head(&self, lane: LaneId) -> &Item {
        &self.items[self.lanes[lane.0].head]
    }

    pub(crate) fn key(&self, lane: LaneId) -> &Key {
        self.head(lane).entry.key().expect("what enters a lane has a key")
    }

    /// Returns whether the lane exists, and begins with the event that first failed at `time`.
    pub(crate) fn is_failing_since(&self, lane: LaneId, time: Duration) -> bool {
        let tries = self.lanes.get(lane.0).map(|lane| &lane.tries);
        tries.is_some_and(|tries| tries.all > 0 && tries.first_failed_at == time)
    }

    pub(crate) fn attempts_mut(&mut self, lane: LaneId) -> &mut LaneAttempts {
        &mut self.lanes[lane.0].tries
    }

    pub(crate) fn attempts(&self, lane: LaneId) -> &LaneAttempts {
        &self.lanes[lane.0].tries
    }

    /// Queues the lane for a call, if it still has items.
    pub(crate) fn make_ready(&mut self, lane: LaneId) {
        if let Some(state) = self.lanes.get_mut(lane.0)
            && state.state != LaneState::Ready
        {
            state.state = LaneState::Ready;
            self.enqueue(lane.0);
        }
    }

    /// Returns whether the first item of any ready lane satisfies `wanted`.
    pub(crate) fn has_ready_where(&self, wanted: impl Fn(&Item) -> bool) -> bool {
        self.ready.list().chain(self.retries.list()).any(|lane| wanted(self.head(LaneId(lane))))
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the ids of the dead letters that are in the lanes to be sent again, and their size
    /// in bytes.
    pub(crate) fn list_dead_letters(&self) -> (HashSet<DeadLetterId>, usize) {
        let mut ids = HashSet::new();
        let mut bytes = 0;
        if self.dead_letters == 0 {
            return (ids, bytes);
        }
        for (_, item) in &self.items {
            if let Origin::DeadLetter(id) = item.origin {
                ids.insert(id);
                bytes += item.entry.cost_bytes();
            }
        }
        (ids, bytes)
    }

    /// Counts the dead letters that are in the lanes to be sent again.
    pub(crate) fn dead_letters(&self) -> usize {
        self.dead_letters
    }

    pub(crate) fn has_ready(&self, kind: CallKind) -> bool {
        self.queue(kind).len() > 0
    }

    /// Counts the ready lanes whose first event was not tried yet.
    pub(crate) fn count_untried(&self) -> usize {
        self.ready.len()
    }
}
