//! Lanes: one queue per key, at most one chain of each in flight.
//!
//! What lives here: the queues, which lanes are ready, and which call carries what. What does not:
//! sending, retry decisions, the window.
//! Invariant: a lane's items leave from its head, in order. A lane in flight is never ready.
//! Retries and first attempts never share a call.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet, VecDeque};
use std::time::Duration;

use hashbrown::HashTable;
use postrider_core::{
    AttemptLog, Capabilities, Chain, Code, DeadLetterId, Entry, FailedAttempt, Key,
};
use slab::Slab;

use crate::store_ops::measure_log;
use crate::window::Seq;

/// Where an item came from, and so what finishing it means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Read from the source: finishing it frees its slot in the window.
    Feed(Seq),
    /// A released dead letter: finishing it resolves the dead letter.
    DeadLetter(DeadLetterId),
}

#[derive(Debug)]
pub(crate) struct Item {
    pub(crate) entry: Entry,
    pub(crate) origin: Origin,
    /// The attempts that a released dead letter already had.
    pub(crate) earlier_attempts: u32,
    /// Whether the event is readable and not too large for the sink.
    sendable: bool,
    /// Whether a control keeps it from the sink.
    withheld: bool,
    next: Option<usize>,
}

impl Item {
    /// Returns its place in the feed. Released dead letters have none, and so sort first.
    pub(crate) fn seq(&self) -> Option<Seq> {
        match self.origin {
            Origin::Feed(seq) => Some(seq),
            Origin::DeadLetter(_) => None,
        }
    }

    fn can_be_sent(&self) -> bool {
        self.sendable && !self.withheld
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneState {
    /// In the ready queue.
    Ready,
    InFlight,
    /// Between attempts.
    Waiting,
}

/// Which ready lanes a call carries. Retries are sent separately, so that a retry that hangs does
/// not delay new events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CallKind {
    /// Heads that were not tried yet.
    First,
    /// Heads that failed before.
    #[default]
    Again,
}

impl CallKind {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::First => Self::Again,
            Self::Again => Self::First,
        }
    }
}

/// A lane's number, valid while the lane has items.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct LaneId(usize);

#[derive(Debug)]
struct Lane {
    /// The hash of its key; the items hold the key itself.
    hash: u64,
    head: usize,
    tail: usize,
    state: LaneState,
    tries: LaneAttempts,
    /// The failures of its head, for a dead letter.
    log: AttemptLog,
}

/// How sure it is that an event fails by itself, and not because the sink is down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blame {
    #[default]
    Unknown,
    /// The sink confirmed others at about the time of its first failure.
    Likely,
    /// The sink confirmed others well after its first failure, and it failed again.
    Certain,
}

/// Failures of a lane's head.
#[derive(Debug, Default)]
pub(crate) struct LaneAttempts {
    /// All failures except early retries such as probes. They lengthen the backoff.
    pub(crate) all: u32,
    /// Failures while the sink accepted other events. They use up the event's attempts.
    pub(crate) counted: u32,
    /// The sink's successes when the head last failed.
    pub(crate) successes_seen: u64,
    /// The sink's successes when it first failed, if that says something about the sink
    /// (`circuit.rs`).
    pub(crate) began: Option<u64>,
    /// Whether the sink said for how long to wait.
    pub(crate) asked: bool,
    /// The sink's successes when the head was first sent, and those of its own key in that call.
    pub(crate) successes_at_send: u64,
    pub(crate) blame: Blame,
    pub(crate) first_failed_at: Duration,
    /// When the head last failed.
    pub(crate) failed_at: Duration,
    /// When its backoff ends.
    pub(crate) retry_at: Duration,
    /// The last error, as the reason of a dead letter.
    pub(crate) reason: String,
    pub(crate) code: Option<&'static Code>,
    /// Whether a log line has said that it keeps failing.
    pub(crate) is_reported: bool,
}

/// Items of one call, by lane, in the order of the call.
#[derive(Debug, Default)]
pub(crate) struct Chains {
    /// (lane, number of items taken from its head).
    pub(crate) taken: Vec<(LaneId, usize)>,
}

#[derive(Debug, Default)]
pub(crate) struct Lanes {
    items: Slab<Item>,
    lanes: Slab<Lane>,
    hasher: ahash::RandomState,
    by_key: HashTable<usize>,
    ready: VecDeque<usize>,
    /// As `ready`, of `CallKind::Again`.
    again: VecDeque<usize>,
    bytes: usize,
    dead_letters: usize,
    unsendable: usize,
    log_bytes: usize,
    is_oldest_first: bool,
}

/// The argument of `push`.
#[derive(Debug)]
pub(crate) struct NewItem {
    pub(crate) entry: Entry,
    pub(crate) origin: Origin,
    pub(crate) earlier_attempts: u32,
    pub(crate) sendable: bool,
    pub(crate) withheld: bool,
}

impl Lanes {
    /// Returns lanes that go by the age of their heads instead of in turn. Under a rate limit,
    /// quiet keys would otherwise run minutes ahead of the checkpoint.
    pub(crate) fn oldest_first() -> Self {
        Self { is_oldest_first: true, ..Self::default() }
    }

    /// Puts an entry at the end of its key's lane.
    ///
    /// # Panics
    /// If the entry has no key.
    pub(crate) fn push(&mut self, new: NewItem) {
        let NewItem { entry, origin, earlier_attempts, sendable, withheld } = new;
        let key = entry.key().expect("what enters a lane has a key");
        let hash = self.hasher.hash_one(key);
        let found = self.find(hash, key);
        self.bytes += entry.cost_bytes();
        self.dead_letters += usize::from(matches!(origin, Origin::DeadLetter(_)));
        let item = Item { entry, origin, earlier_attempts, sendable, withheld, next: None };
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
        // Retries stay in turn, or old events that always fail could use up the rate.
        if self.is_oldest_first && kind == CallKind::First {
            let seq = |lane| self.head(LaneId(lane)).seq();
            let at = self.ready.partition_point(|&other| seq(other) <= seq(lane));
            self.ready.insert(at, lane);
        } else {
            self.queue_mut(kind).push_back(lane);
        }
    }

    /// Returns whether the lane's next call is a retry. Attempts that a released dead letter had
    /// earlier count too.
    fn call_kind(&self, lane: usize) -> CallKind {
        let lane = &self.lanes[lane];
        let tried = lane.tries.all > 0 || self.items[lane.head].earlier_attempts > 0;
        if tried { CallKind::Again } else { CallKind::First }
    }

    fn queue_mut(&mut self, kind: CallKind) -> &mut VecDeque<usize> {
        match kind {
            CallKind::First => &mut self.ready,
            CallKind::Again => &mut self.again,
        }
    }

    fn find(&self, hash: u64, key: &Key) -> Option<usize> {
        let same = |&lane: &usize| self.key(LaneId(lane)) == key;
        self.by_key.find(hash, same).copied()
    }

    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.find(self.hasher.hash_one(key), key).is_some()
    }

    /// Returns whether the key has items from the feed. Its later events then queue behind them.
    pub(crate) fn has_feed_items(&self, key: &Key) -> bool {
        let Some(lane) = self.find(self.hasher.hash_one(key), key) else { return false };
        let mut at = Some(self.lanes[lane].head);
        while let Some(item) = at {
            if matches!(self.items[item].origin, Origin::Feed(_)) {
                return true;
            }
            at = self.items[item].next;
        }
        false
    }

    /// Takes ready lanes of one kind into one call, up to the sink's limits. A lane whose head
    /// `fits` rejects stays ready.
    pub(crate) fn take(
        &mut self,
        kind: CallKind,
        limits: &Capabilities,
        records: &mut Vec<postrider_core::Record>,
        fits: impl Fn(&Item) -> bool,
    ) -> Chains {
        let mut chains = Chains::default();
        let mut bytes = 0;
        let mut passed = 0;
        for lanes_left in (1..=self.queue_mut(kind).len()).rev() {
            if records.len() >= limits.max_batch_records || bytes >= limits.max_batch_bytes {
                break;
            }
            let lane = self.queue_mut(kind).pop_front().expect("counted");
            let room = limits.max_batch_records - records.len();
            let most = match limits.chain {
                Chain::One => 1,
                Chain::InTurn => (room / lanes_left).max(1),
                Chain::Many => room,
            };
            let mut taken = 0;
            let mut at = Some(self.lanes[lane].head);
            while let Some(index) = at.filter(|_| taken < most) {
                let item = &self.items[index];
                let Entry::Record(record) = &item.entry else { break };
                if !item.can_be_sent() {
                    break;
                }
                let cost = item.entry.cost_bytes();
                let full = !records.is_empty() && bytes + cost > limits.max_batch_bytes;
                if full || !fits(item) {
                    break;
                }
                bytes += cost;
                records.push(record.clone());
                taken += 1;
                at = item.next;
            }
            if taken == 0 {
                self.queue_mut(kind).push_back(lane);
                passed += 1;
                continue;
            }
            self.lanes[lane].state = LaneState::InFlight;
            chains.taken.push((LaneId(lane), taken));
        }
        if self.is_oldest_first {
            self.queue_mut(kind).rotate_right(passed);
        }
        chains
    }

    /// Lists the items that one call could carry, oldest first, whatever their size.
    pub(crate) fn list_sendable(
        &self,
        kind: CallKind,
        limits: &Capabilities,
        fits: impl Fn(&Item) -> bool,
    ) -> impl Iterator<Item = &Item> {
        let Capabilities { max_batch_records: most, chain, .. } = *limits;
        let rank = move |at: usize| {
            let item = &self.items[at];
            (item.can_be_sent() && fits(item)).then(|| Reverse((item.seq(), at)))
        };
        let queue = if kind == CallKind::First { &self.ready } else { &self.again };
        let heads = queue.iter().filter_map(|&lane| rank(self.lanes[lane].head));
        let mut next: BinaryHeap<_> = heads.take(most).collect();
        let merged = std::iter::from_fn(move || {
            let Reverse((_, at)) = next.pop()?;
            next.extend(self.items[at].next.filter(|_| chain != Chain::One).and_then(&rank));
            Some(&self.items[at])
        });
        merged.take(most)
    }

    /// Keeps a failure of a lane's head, unless all logs together have `max_bytes` already.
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

    /// Marks exactly the entries that `is_withheld` selects, and ends the wait of such a head.
    pub(crate) fn withhold(&mut self, is_withheld: impl Fn(&Entry) -> bool) {
        self.items.iter_mut().for_each(|(_, item)| item.withheld = is_withheld(&item.entry));
        self.unsendable = self.items.iter().filter(|(_, item)| !item.can_be_sent()).count();
        for lane in self.list_waiting(|item| item.withheld) {
            self.make_ready(lane);
        }
    }

    /// Takes a ready lane whose head can't be sent at all. The lane then counts as in flight.
    pub(crate) fn take_unsendable(&mut self) -> Option<LaneId> {
        if self.unsendable == 0 {
            return None;
        }
        let unsendable = |&lane: &usize| !self.items[self.lanes[lane].head].can_be_sent();
        let found = |queue: &VecDeque<usize>| queue.iter().position(unsendable);
        let (kind, at) = found(&self.ready)
            .map(|at| (CallKind::First, at))
            .or_else(|| found(&self.again).map(|at| (CallKind::Again, at)))?;
        let lane = self.queue_mut(kind).remove(at).expect("just found");
        self.lanes[lane].state = LaneState::InFlight;
        Some(LaneId(lane))
    }

    /// Removes the head of a lane that is not ready: it was confirmed or becomes a dead letter.
    /// Returns it, and whether the lane has more items. If not, the lane's number can be reused.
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

    /// Removes a whole lane that is not ready, head first.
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

    pub(crate) fn attempts_mut(&mut self, lane: LaneId) -> &mut LaneAttempts {
        &mut self.lanes[lane.0].tries
    }

    pub(crate) fn attempts(&self, lane: LaneId) -> &LaneAttempts {
        &self.lanes[lane.0].tries
    }

    /// Makes the lane ready, if it still has items.
    pub(crate) fn make_ready(&mut self, lane: LaneId) {
        if let Some(state) = self.lanes.get_mut(lane.0)
            && state.state != LaneState::Ready
        {
            state.state = LaneState::Ready;
            self.enqueue(lane.0);
        }
    }

    /// Makes the lane wait for another attempt.
    pub(crate) fn make_wait(&mut self, lane: LaneId) {
        self.lanes[lane.0].state = LaneState::Waiting;
    }

    /// Returns the waiting lanes whose head satisfies `wanted`.
    pub(crate) fn list_waiting(&self, wanted: impl Fn(&Item) -> bool) -> Vec<LaneId> {
        let waits =
            |lane: &Lane| lane.state == LaneState::Waiting && wanted(&self.items[lane.head]);
        self.lanes.iter().filter(|(_, lane)| waits(lane)).map(|(id, _)| LaneId(id)).collect()
    }

    /// Ends the backoff of every waiting lane whose attempts satisfy `wanted`.
    pub(crate) fn make_waiting_ready(&mut self, wanted: impl Fn(&LaneAttempts) -> bool) {
        let waits = |lane: &Lane| lane.state == LaneState::Waiting && wanted(&lane.tries);
        let found = self.lanes.iter().filter(|(_, lane)| waits(lane));
        for lane in found.map(|(id, _)| LaneId(id)).collect::<Vec<_>>() {
            self.make_ready(lane);
        }
    }

    /// Lists the waiting lanes with the time of their last failure, unless the sink set their wait.
    fn list_backoffs(&self) -> impl Iterator<Item = (Duration, LaneId)> {
        self.lanes
            .iter()
            .filter(|(_, lane)| lane.state == LaneState::Waiting && !lane.tries.asked)
            .map(|(id, lane)| (lane.tries.failed_at, LaneId(id)))
    }

    /// Returns whether a probe could carry a lane that has failed before.
    pub(crate) fn can_retry_early(&self) -> bool {
        self.has_ready(CallKind::Again) || self.list_backoffs().next().is_some()
    }

    /// Ends the backoff of the `count` lanes whose last failure is the oldest.
    pub(crate) fn make_longest_waiting_ready(&mut self, count: usize) {
        let mut lanes: Vec<_> = self.list_backoffs().collect();
        lanes.sort_unstable();
        for (_, lane) in lanes.into_iter().take(count) {
            self.make_ready(lane);
        }
    }

    /// Makes the ready lanes whose head satisfies `wanted` wait instead.
    pub(crate) fn make_ready_wait(&mut self, wanted: impl Fn(&Item) -> bool) {
        let items = &self.items;
        let lanes = &mut self.lanes;
        for queue in [&mut self.ready, &mut self.again] {
            queue.retain(|&lane| {
                let lane = &mut lanes[lane];
                let waits = wanted(&items[lane.head]);
                if waits {
                    lane.state = LaneState::Waiting;
                }
                !waits
            });
        }
    }

    /// Takes the `wanted` lanes out of the queue of retries; they count as in flight from now on.
    /// Leaves those whose head a control withholds.
    pub(crate) fn take_retries(
        &mut self,
        wanted: impl Fn(&Item, &LaneAttempts) -> bool,
    ) -> Vec<LaneId> {
        let items = &self.items;
        let lanes = &mut self.lanes;
        let mut taken = Vec::new();
        self.again.retain(|&id| {
            let lane = &mut lanes[id];
            let is_taken = items[lane.head].can_be_sent() && wanted(&items[lane.head], &lane.tries);
            if is_taken {
                lane.state = LaneState::InFlight;
                taken.push(LaneId(id));
            }
            !is_taken
        });
        taken
    }

    /// Whether any ready lane's head satisfies `wanted`.
    pub(crate) fn has_ready_where(&self, wanted: impl Fn(&Item) -> bool) -> bool {
        self.ready.iter().chain(&self.again).any(|&lane| wanted(&self.items[self.lanes[lane].head]))
    }

    /// Returns whether the lane exists and waits for another attempt.
    pub(crate) fn is_waiting(&self, lane: LaneId) -> bool {
        self.lanes.get(lane.0).is_some_and(|lane| lane.state == LaneState::Waiting)
    }

    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the ids of the released dead letters among the items, and their size in bytes.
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

    /// How many released dead letters are among the items.
    pub(crate) fn dead_letters(&self) -> usize {
        self.dead_letters
    }

    pub(crate) fn has_ready(&self, kind: CallKind) -> bool {
        match kind {
            CallKind::First => !self.ready.is_empty(),
            CallKind::Again => !self.again.is_empty(),
        }
    }

    /// Counts the ready lanes whose head was not tried yet.
    pub(crate) fn count_untried(&self) -> usize {
        self.ready.len()
    }

    /// Counts the lanes that wait for another attempt.
    pub(crate) fn count_waiting(&self) -> usize {
        self.lanes.iter().filter(|(_, lane)| lane.state == LaneState::Waiting).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use postrider_core::{Event, EventId, EventType, NewEvent, Position, Record, Timestamp, Topic};

    const MANY: Capabilities = Capabilities {
        max_event_bytes: None,
        max_batch_records: 4,
        max_batch_bytes: 1 << 20,
        max_in_flight: 1,
        chain: Chain::Many,
        dedup_window: None,
    };

    fn event(key: &Key) -> Event {
        let topic = Topic::new("t").expect("valid");
        let kind = EventType::new("E").expect("valid");
        let new = NewEvent::builder(key.clone(), topic, kind).build().expect("valid");
        new.identified(|| EventId::from_uuid(uuid::Uuid::nil()))
    }

    fn push(lanes: &mut Lanes, key: &str, seq: Seq) {
        let key = Key::new(key).expect("valid");
        let entry = Entry::Record(Record {
            position: Position::START,
            appended_at: Timestamp::default(),
            event: event(&key),
        });
        let origin = Origin::Feed(seq);
        lanes.push(NewItem { entry, origin, earlier_attempts: 0, sendable: true, withheld: false });
    }

    #[test]
    fn a_key_in_flight_is_not_taken_again_and_leaves_in_order() {
        let mut lanes = Lanes::default();
        for (key, seq) in [("a", 0), ("b", 1), ("a", 2)] {
            push(&mut lanes, key, seq);
        }
        let mut records = Vec::new();
        let one = Capabilities { chain: Chain::One, ..MANY };
        let chains = lanes.take(CallKind::First, &one, &mut records, |_| true);
        assert_eq!(chains.taken.iter().map(|(_, n)| *n).collect::<Vec<_>>(), [1, 1]);
        assert!(lanes.take(CallKind::First, &one, &mut Vec::new(), |_| true).taken.is_empty());
        let (a, _) = chains.taken[0];
        assert_eq!(lanes.pop(a).0.origin, Origin::Feed(0));
        assert!(
            lanes.take(CallKind::First, &one, &mut Vec::new(), |_| true).taken.is_empty(),
            "still in flight"
        );
        lanes.make_ready(a);
        assert_eq!(lanes.take(CallKind::First, &one, &mut Vec::new(), |_| true).taken, [(a, 1)]);
        assert_eq!(lanes.pop(a).0.origin, Origin::Feed(2));
        let (b, _) = chains.taken[1];
        assert_eq!(lanes.pop(b).0.origin, Origin::Feed(1));
        assert_eq!((lanes.len(), lanes.bytes()), (0, 0));
    }

    #[test]
    fn a_call_carries_whole_chains_up_to_its_limit() {
        let mut lanes = Lanes::default();
        for seq in 0..6 {
            push(&mut lanes, "a", seq);
        }
        push(&mut lanes, "b", 6);
        let mut records = Vec::new();
        let chains = lanes.take(CallKind::First, &MANY, &mut records, |_| true);
        assert_eq!(chains.taken.iter().map(|(_, n)| *n).collect::<Vec<_>>(), [4]);
        let rest = lanes.pop_all(chains.taken[0].0);
        assert_eq!(rest.len(), 6);
        assert_eq!(
            lanes.take(CallKind::First, &MANY, &mut Vec::new(), |_| true).taken.len(),
            1,
            "b is ready"
        );
    }

    /// A call lasts as long as its longest chain where the sink waits between a key's events.
    #[test]
    fn keys_share_a_call_whose_events_go_in_turn() {
        let mut lanes = Lanes::default();
        for (key, seq) in (0..6).flat_map(|seq| ["a", "b", "c"].map(|key| (key, seq))) {
            push(&mut lanes, key, seq);
        }
        let in_turn = Capabilities { chain: Chain::InTurn, max_batch_records: 7, ..MANY };
        let counts = |chains: &Chains| chains.taken.iter().map(|(_, n)| *n).collect::<Vec<_>>();
        let chains = lanes.take(CallKind::First, &in_turn, &mut Vec::new(), |_| true);
        assert_eq!(counts(&chains), [2, 2, 3]);
        lanes.make_ready(chains.taken[0].0);
        let alone = lanes.take(CallKind::First, &in_turn, &mut Vec::new(), |_| true);
        assert_eq!(counts(&alone), [6], "nobody else waits");
        for (lane, _) in &chains.taken {
            lanes.make_ready(*lane);
        }
        let few = Capabilities { max_batch_records: 2, ..in_turn };
        assert_eq!(counts(&lanes.take(CallKind::First, &few, &mut Vec::new(), |_| true)), [1, 1]);
    }

    #[test]
    fn what_failed_is_sent_apart_from_what_did_not() {
        let mut lanes = Lanes::default();
        push(&mut lanes, "a", 0);
        push(&mut lanes, "b", 1);
        let one = Capabilities { max_batch_records: 1, ..MANY };
        let (a, _) = lanes.take(CallKind::First, &one, &mut Vec::new(), |_| true).taken[0];
        lanes.attempts_mut(a).all = 1;
        lanes.make_wait(a);
        assert_eq!(lanes.count_waiting(), 1);
        lanes.make_ready(a);
        let taken = |lanes: &mut Lanes, kind| {
            lanes
                .take(kind, &MANY, &mut Vec::new(), |_| true)
                .taken
                .into_iter()
                .map(|(lane, _)| lane)
                .collect::<Vec<_>>()
        };
        assert_ne!(taken(&mut lanes, CallKind::First), [a], "b alone");
        assert!(!lanes.has_ready(CallKind::First) && lanes.has_ready(CallKind::Again));
        assert_eq!(taken(&mut lanes, CallKind::Again), [a]);
        // After a confirmation, the lane's next event counts as not tried yet.
        push(&mut lanes, "a", 2);
        lanes.pop(a);
        lanes.make_ready(a);
        assert_eq!(taken(&mut lanes, CallKind::First), [a]);
    }
}
