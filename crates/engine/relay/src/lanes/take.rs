//! Chooses the ready lanes that go next, and how many items of each.
//!
//! Invariant: a lane that was taken for a call counts as in flight, so no other call takes it.
//! Retries and first attempts never share a call.
//!
//! A call takes the oldest events. If the sink takes whole chains, these are cut at a *cutoff*,
//! below which lie about as many events as all concurrent calls can carry. Without it, one key's
//! long chain would run far ahead of the checkpoint. With a nearer one, a single call would take
//! all keys, and leave none for the other calls.

use postrider_core::{Capabilities, Chain, Entry, Record};

use super::{CallKind, Chains, Item, LaneAttempts, LaneId, LaneState, Lanes, Queued};

/// A lane in the call that is being filled.
#[derive(Debug)]
pub(super) struct Pick {
    queued: Queued,
    /// How many items the call takes from the lane's front.
    count: usize,
    /// The most items that it may take.
    most: usize,
    /// The item that it may take next.
    next: Option<usize>,
}

/// What still fits into the call that is being filled.
struct Room {
    records: usize,
    bytes: usize,
    is_call_empty: bool,
}

impl Room {
    /// Makes room for an item, and returns whether it fits. The first item always does. One that
    /// does not fit closes the call, so that newer, smaller events do not pass it.
    fn admit(&mut self, bytes: usize) -> bool {
        let fits = std::mem::take(&mut self.is_call_empty) || bytes <= self.bytes;
        self.records = if fits { self.records - 1 } else { 0 };
        self.bytes = self.bytes.saturating_sub(bytes);
        fits
    }
}

impl Lanes {
    /// Takes ready lanes into one call, either first attempts or retries, up to the sink's limits.
    /// If `fits` returns false for a lane's first item, the lane stays ready.
    pub(crate) fn take(
        &mut self,
        kind: CallKind,
        limits: &Capabilities,
        records: &mut Vec<Record>,
        fits: impl Fn(&Item) -> bool,
    ) -> Chains {
        let mut picks = std::mem::take(&mut self.picks);
        self.pick_lanes(kind, limits, &mut picks, &fits);
        records.reserve(picks.iter().map(|pick| pick.count).sum());
        let mut chains = Chains::default();
        for Pick { queued, count, .. } in picks.drain(..) {
            if count == 0 {
                self.queue_mut(kind).push(queued);
                continue;
            }
            for item in self.list_items(queued.lane).take(count) {
                let Entry::Record(record) = &item.entry else { unreachable!("it can be sent") };
                records.push(record.clone());
            }
            self.lanes[queued.lane].state = LaneState::InFlight;
            chains.taken.push((LaneId(queued.lane), count));
        }
        self.picks = picks;
        chains
    }

    /// Takes lanes out of their queue and chooses their items, until the call is full or no item is
    /// left. Each round moves the cutoff on, from the oldest item that is left.
    fn pick_lanes(
        &mut self,
        kind: CallKind,
        limits: &Capabilities,
        picks: &mut Vec<Pick>,
        fits: &impl Fn(&Item) -> bool,
    ) {
        let Capabilities { max_batch_records: records, max_batch_bytes: bytes, chain, .. } =
            *limits;
        let span = match chain {
            Chain::One | Chain::InTurn => u64::MAX,
            Chain::Many => records.saturating_mul(limits.max_in_flight.max(1)) as u64,
        };
        let Self { items, lanes, ready, retries, .. } = self;
        let queue = if kind == CallKind::First { ready } else { retries };
        let grow = |pick: &mut Pick, cutoff: u64, room: &mut Room| {
            while room.records > 0
                && let Some(item) = pick.next.map(|at| &items[at])
                && item.rank() < cutoff
            {
                let is_taken =
                    item.can_be_sent() && fits(item) && room.admit(item.entry.cost_bytes());
                pick.count += usize::from(is_taken);
                pick.next = item.next.filter(|_| is_taken && pick.count < pick.most);
            }
        };
        let mut room = Room { records, bytes, is_call_empty: true };
        while room.records > 0 {
            let head = queue.peek().map(|first| lanes[first.lane].head);
            let left = picks.iter().filter_map(|pick| pick.next).chain(head);
            let Some(oldest) = left.map(|at| items[at].rank()).min() else { return };
            let cutoff = oldest.saturating_add(span);
            picks.iter_mut().for_each(|pick| grow(pick, cutoff, &mut room));
            while room.records > 0
                && let Some(queued) = queue.pop_if(|lane| items[lanes[lane].head].rank() < cutoff)
            {
                let most = match chain {
                    Chain::One => 1,
                    Chain::InTurn => room.records.div_ceil(queue.len() + 1),
                    Chain::Many => room.records,
                };
                let mut pick = Pick { queued, count: 0, most, next: Some(lanes[queued.lane].head) };
                grow(&mut pick, cutoff, &mut room);
                // Another lane of this length would be cut short, although it could fill a
                // concurrent call. So this lane takes the rest.
                if room.records < pick.count {
                    grow(&mut pick, cutoff.saturating_add(span), &mut room);
                }
                picks.push(pick);
            }
        }
    }

    /// Counts the items that one call could carry, whatever their size.
    pub(crate) fn count_sendable(
        &self,
        kind: CallKind,
        limits: &Capabilities,
        fits: impl Fn(&Item) -> bool,
    ) -> usize {
        let most_of_lane = if limits.chain == Chain::One { 1 } else { usize::MAX };
        let chains = self.queue(kind).list().flat_map(|lane| {
            let items = self.list_items(lane).take(most_of_lane);
            items.take_while(|&item| item.can_be_sent() && fits(item))
        });
        chains.take(limits.max_batch_records).count()
    }

    /// Takes the ready lanes whose first entry can't be sent: it is malformed, too large, paused or
    /// skipped. The lanes then count as in flight.
    pub(crate) fn take_unsendable(&mut self) -> Vec<LaneId> {
        if self.unsendable == 0 {
            return Vec::new();
        }
        let mut taken = self.take_where(CallKind::First, |item, _| !item.can_be_sent());
        taken.extend(self.take_where(CallKind::Retry, |item, _| !item.can_be_sent()));
        taken
    }

    /// Takes the `wanted` lanes out of the queue of retries; they count as in flight from now on. A
    /// lane stays in the queue if its first event cannot be sent, for example because its key is
    /// paused.
    pub(crate) fn take_retries(
        &mut self,
        wanted: impl Fn(&Item, &LaneAttempts) -> bool,
    ) -> Vec<LaneId> {
        self.take_where(CallKind::Retry, |item, tries| item.can_be_sent() && wanted(item, tries))
    }

    fn take_where(
        &mut self,
        kind: CallKind,
        wanted: impl Fn(&Item, &LaneAttempts) -> bool,
    ) -> Vec<LaneId> {
        let Self { items, lanes, ready, retries, .. } = self;
        let queue = if kind == CallKind::First { ready } else { retries };
        let taken = queue.extract(|lane| wanted(&items[lanes[lane].head], &lanes[lane].tries));
        taken.iter().for_each(|one| lanes[one.lane].state = LaneState::InFlight);
        taken.iter().map(|one| LaneId(one.lane)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lanes::Origin;
    use crate::window::Seq;
    use postrider_core::{Event, EventId, EventType, Key, NewEvent, Position, Timestamp, Topic};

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
        lanes.push(Item::new(entry, Origin::Feed(seq)));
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

    /// If the sink waits between a key's events, a call lasts as long as its longest chain.
    #[test]
    fn keys_share_a_call_whose_events_go_in_turn() {
        let mut lanes = Lanes::default();
        for (key, seq) in (0..6).flat_map(|seq| ["a", "b", "c"].map(|key| (key, seq))) {
            push(&mut lanes, key, seq);
        }
        let in_turn = Capabilities { chain: Chain::InTurn, max_batch_records: 7, ..MANY };
        let counts = |chains: &Chains| chains.taken.iter().map(|(_, n)| *n).collect::<Vec<_>>();
        let chains = lanes.take(CallKind::First, &in_turn, &mut Vec::new(), |_| true);
        assert_eq!(counts(&chains), [3, 2, 2]);
        lanes.make_ready(chains.taken[0].0);
        let alone = lanes.take(CallKind::First, &in_turn, &mut Vec::new(), |_| true);
        assert_eq!(counts(&alone), [6], "nobody else waits");
        for (lane, _) in &chains.taken {
            lanes.make_ready(*lane);
        }
        let few = Capabilities { max_batch_records: 2, ..in_turn };
        assert_eq!(counts(&lanes.take(CallKind::First, &few, &mut Vec::new(), |_| true)), [1, 1]);
    }

    /// A lane that stayed in the queue would be sent while it is being set aside.
    #[test]
    fn a_retry_that_is_taken_leaves_the_queue_and_the_others_stay() {
        let mut lanes = Lanes::default();
        push(&mut lanes, "a", 0);
        push(&mut lanes, "b", 1);
        let sent = lanes.take(CallKind::First, &MANY, &mut Vec::new(), |_| true).taken;
        for (lane, _) in &sent {
            lanes.attempts_mut(*lane).all = 1;
            lanes.make_ready(*lane);
        }
        assert_eq!(lanes.take_retries(|item, _| item.seq() == Some(1)), [sent[1].0]);
        assert_eq!(lanes.take(CallKind::Retry, &MANY, &mut Vec::new(), |_| true).taken, [sent[0]]);
    }

    #[test]
    fn what_is_counted_is_what_a_call_could_carry() {
        let mut lanes = Lanes::default();
        for (seq, key) in (0..).zip(["a", "a", "b", "a", "b", "a"]) {
            push(&mut lanes, key, seq);
        }
        let one = Capabilities { chain: Chain::One, ..MANY };
        for (limits, below, expected) in [(MANY, 9, 4), (MANY, 2, 2), (one, 9, 2)] {
            let fits = |item: &Item| item.seq() < Some(below);
            assert_eq!(lanes.count_sendable(CallKind::First, &limits, fits), expected);
        }
    }

    /// Takes one call, and returns how many items it has of each lane.
    fn take_counts(lanes: &mut Lanes, limits: &Capabilities) -> Vec<usize> {
        let chains = lanes.take(CallKind::First, limits, &mut Vec::new(), |_| true);
        chains.taken.iter().map(|(_, count)| *count).collect()
    }

    #[test]
    fn a_chain_ends_where_the_older_events_of_other_keys_begin() {
        let mut lanes = Lanes::default();
        (0..400).for_each(|seq| push(&mut lanes, &format!("k{}", seq % 10), seq));
        assert_eq!(
            take_counts(&mut lanes, &Capabilities { max_batch_records: 20, ..MANY }),
            [2; 10]
        );
    }

    #[test]
    fn all_concurrent_calls_are_full_if_there_are_as_many_keys() {
        let limits = Capabilities { max_batch_records: 100, max_in_flight: 4, ..MANY };
        for keys in (4..20).chain([99, 150, 1_000]) {
            let mut lanes = Lanes::default();
            (0..2_000).for_each(|seq| push(&mut lanes, &format!("k{}", seq % keys), seq));
            for call in 0..4 {
                let events: usize = take_counts(&mut lanes, &limits).iter().sum();
                assert_eq!(events, 100, "call {call} with {keys} keys");
            }
        }
    }

    #[test]
    fn a_call_is_filled_from_events_that_lie_far_apart() {
        let mut lanes = Lanes::default();
        for (seq, key) in (0..).step_by(1_000).zip(["a", "b", "a", "c", "a", "d"]) {
            push(&mut lanes, key, seq);
        }
        assert_eq!(take_counts(&mut lanes, &MANY), [2, 1, 1]);
    }

    #[test]
    fn a_call_stays_within_its_bytes_unless_its_first_event_is_larger() {
        for (tenths, expected) in [(5, 1), (25, 2)] {
            let mut lanes = Lanes::default();
            (0..4).for_each(|seq| push(&mut lanes, "a", seq));
            let limits = Capabilities { max_batch_bytes: lanes.bytes() / 4 * tenths / 10, ..MANY };
            let mut records = Vec::new();
            lanes.take(CallKind::First, &limits, &mut records, |_| true);
            assert_eq!(records.len(), expected);
        }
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
        assert_eq!(lanes.count_failing(), 1);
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
        assert!(!lanes.has_ready(CallKind::First) && lanes.has_ready(CallKind::Retry));
        assert_eq!(taken(&mut lanes, CallKind::Retry), [a]);
        // After a confirmation, the lane's next event counts as not tried yet.
        push(&mut lanes, "a", 2);
        lanes.pop(a);
        lanes.make_ready(a);
        assert_eq!(taken(&mut lanes, CallKind::First), [a]);
    }
}
