//! What every store promises of retention: it never deletes what a consumer has not passed.
//!
//! Invariant: a store may keep more than it could prune, such as its newest row, so each behaviour
//! ends with a row that no consumer has passed. A store that deletes whole segments keeps all ten
//! events until it may delete them all.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::store::EventColumns;
use postrider_core::{
    AttemptLog, Checkpoints, DeadLetterFilter, DeadLetterState, DeadLetters, Entry, ErrorKind,
    Feed, Leases, NewDeadLetter, Position, Pruned, Record, Retention, RetentionPolicy, Timestamp,
};

use super::{
    PAST_SHORT_TTL, PruneUnit, StoreHarness, TTL, acquire_lease, advance, append, partition,
    read_all,
};
use crate::samples::{WHOLE, consumer, event, event_with_id, fresh_id, number};

const ALL: RetentionPolicy = RetentionPolicy { keep: Duration::ZERO, batch: 1_000, dry_run: false };

/// A store with ten old events in one partition.
struct RetentionFixture<H: StoreHarness> {
    harness: H,
    store: Arc<H::Store>,
    records: Vec<Record>,
}

impl<H: StoreHarness> RetentionFixture<H> {
    async fn new() -> Self {
        let harness = H::fresh(1).await;
        let events: Vec<_> = (1..=10).map(|n| event(&format!("k{}", n % 3), n)).collect();
        append(&harness, &events).await;
        harness.advance_time(PAST_SHORT_TTL).await;
        let store = harness.store();
        let records = read_all(&*store, &partition(0, 1)).await;
        Self { harness, store, records }
    }

    /// Lets a consumer pass the first `count` events.
    async fn advance_consumer(&self, name: &str, count: usize) {
        let held = acquire_lease(&self.harness, &partition(0, 1), "one", TTL).await;
        let to = &self.records[count - 1].position;
        advance(&self.harness, &held, &consumer(name), to, 0).await;
        self.store.release(&held).await.expect("released");
    }

    /// Parks an entry for the consumer "sink", with a reason that names no code.
    async fn park(&self, entry: Entry) {
        let held = acquire_lease(&self.harness, &partition(0, 1), "one", TTL).await;
        let (state, reason) = (DeadLetterState::Parked, "the key was paused".to_owned());
        let letter =
            NewDeadLetter { entry, state, reason, attempts: 0, log: AttemptLog::default() };
        self.store.park(&held, &consumer("sink"), &[letter]).await.expect("parked");
        self.store.release(&held).await.expect("released");
    }

    fn prunes_segments(&self) -> bool {
        self.harness.features().pruning == PruneUnit::Segments
    }

    /// Returns how many events are pruned when consumers have passed `passed` more, but not all.
    fn expected_pruned(&self, passed: u64) -> u64 {
        if self.prunes_segments() { 0 } else { passed }
    }

    /// What is left of the ten events when those before `first` were passed by all.
    fn expected_remaining(&self, first: u64) -> Vec<u64> {
        (if self.prunes_segments() { 1 } else { first }..=10).collect()
    }

    async fn prune(&self, policy: RetentionPolicy) -> Pruned {
        self.store.prune(None, &policy).await.expect("pruned")
    }

    async fn read_remaining(&self) -> Vec<u64> {
        let records = read_all(&*self.store, &partition(0, 1)).await;
        records.iter().map(|record| number(&record.event)).collect()
    }
}

/// Without any consumer nothing is deleted, however old.
pub async fn nothing_is_pruned_without_a_consumer<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    assert_eq!(fixture.prune(ALL).await.events, 0);
    assert_eq!(fixture.read_remaining().await.len(), 10);
}

/// The slowest consumer's checkpoint bounds what is deleted.
pub async fn nothing_is_pruned_past_the_slowest_consumer<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    fixture.advance_consumer("fast", 9).await;
    fixture.advance_consumer("slow", 4).await;
    assert_eq!(fixture.prune(ALL).await.events, fixture.expected_pruned(4));
    assert_eq!(fixture.read_remaining().await, fixture.expected_remaining(5));
    assert_eq!(fixture.prune(ALL).await.events, 0, "there is no more to prune");
    fixture.advance_consumer("slow", 7).await;
    assert_eq!(fixture.prune(ALL).await.events, fixture.expected_pruned(3));
    assert_eq!(fixture.read_remaining().await, fixture.expected_remaining(8));
    if fixture.prunes_segments() {
        fixture.advance_consumer("slow", 10).await;
        assert_eq!(fixture.prune(ALL).await.events, 0, "the other one has not passed the last");
        fixture.advance_consumer("fast", 10).await;
        assert_eq!(fixture.prune(ALL).await.events, 10);
        assert_eq!(fixture.read_remaining().await, [0; 0]);
    }
}

/// The outbox has the only whole copy of an event over the size limit, so its dead letter holds
/// retention until an operator skips or drops it. Other dead letters hold nothing.
pub async fn an_oversize_letter_holds_retention<H: StoreHarness>() {
    for is_dropped in [false, true] {
        let fixture = RetentionFixture::<H>::new().await;
        let store = &fixture.store;
        fixture.park(Entry::Record(fixture.records[0].clone())).await;
        assert_eq!(store.find_holding_letter().await.expect("asked"), None);
        let Record { position, appended_at, .. } = fixture.records[1].clone();
        fixture.park(EventColumns::default().to_oversize(1 << 30, position, appended_at)).await;
        let passed = if fixture.prunes_segments() { 10 } else { 9 };
        fixture.advance_consumer("sink", passed).await;
        let letters = store.list(&DeadLetterFilter::default(), None, 10).await.expect("listed");
        let only = DeadLetterFilter { ids: vec![letters[1].id], ..DeadLetterFilter::default() };
        assert_eq!(store.requeue(&only).await.expect("asked"), 0, "no relay can send it");
        assert_eq!(store.find_holding_letter().await.expect("asked"), Some(letters[1].id));
        assert!(!store.has_prunable(Duration::ZERO).await.expect("asked"));
        let pruned = fixture.prune(ALL).await;
        assert_eq!((pruned.events, pruned.more), (0, false));
        assert_eq!(fixture.read_remaining().await.len(), 10);

        let ended = if is_dropped { store.discard(&only).await } else { store.skip(&only).await };
        assert_eq!(ended.expect("changed"), 1);
        assert_eq!(store.find_holding_letter().await.expect("asked"), None);
        assert_eq!(fixture.prune(ALL).await.events, passed as u64);
    }
}

/// Events younger than asked stay, also when every consumer has passed them.
pub async fn young_events_stay<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    fixture.advance_consumer("sink", 9).await;
    let policy = RetentionPolicy { keep: Duration::from_secs(3_600), ..ALL };
    assert_eq!(fixture.prune(policy).await.events, 0);
    assert_eq!(fixture.read_remaining().await.len(), 10);
}

/// At most one batch is deleted a call, oldest first, and the answer says whether to go on. Whole
/// segments go as such, whatever the batch.
pub async fn pruning_goes_by_batches<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    let policy = RetentionPolicy { batch: 3, ..ALL };
    if fixture.prunes_segments() {
        fixture.advance_consumer("sink", 10).await;
        let pruned = fixture.prune(policy).await;
        assert_eq!((pruned.events, pruned.more), (10, false));
        assert_eq!(fixture.prune(policy).await.events, 0);
        return;
    }
    fixture.advance_consumer("sink", 7).await;
    let first = fixture.prune(policy).await;
    assert_eq!((first.events, first.more), (3, true));
    assert_eq!(fixture.read_remaining().await, [4, 5, 6, 7, 8, 9, 10]);
    let mut events = first.events;
    let mut calls = 1;
    while fixture.prune(policy).await.events > 0 {
        events += 3;
        calls += 1;
        assert!(calls < 10, "pruning ends");
    }
    assert!(events >= 7);
    assert!(!fixture.prune(policy).await.more);
    assert_eq!(fixture.read_remaining().await, [8, 9, 10]);
}

/// A dry run counts what would go and deletes nothing.
pub async fn a_dry_run_deletes_nothing<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    fixture.advance_consumer("sink", 5).await;
    let policy = RetentionPolicy { dry_run: true, ..ALL };
    assert_eq!(fixture.prune(policy).await.events, fixture.expected_pruned(5));
    if fixture.prunes_segments() {
        fixture.advance_consumer("sink", 10).await;
        assert_eq!(fixture.prune(policy).await.events, 10);
    }
    for (keep, is_found) in [(Duration::ZERO, true), (Duration::from_secs(3_600), false)] {
        assert_eq!(fixture.store.has_prunable(keep).await.expect("asked"), is_found);
    }
    assert_eq!(fixture.read_remaining().await.len(), 10);
    let page = fixture.store.read(&partition(0, 1), &fixture.records[0].position, WHOLE).await;
    assert_eq!(page.expect("nothing lies below a horizon").entries.len(), 9);
}

/// A position below the horizon is an error that names the horizon; the start means the oldest
/// kept, and the horizon itself can be read from.
pub async fn a_position_below_the_horizon_is_refused_by_name<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    let mut passed = 6;
    if fixture.prunes_segments() {
        passed = 10;
        fixture.advance_consumer("sink", passed).await;
        fixture.prune(ALL).await;
        let more: Vec<_> = (11..=14).map(|n| event("a", n)).collect();
        append(&fixture.harness, &more).await;
    }
    fixture.advance_consumer("sink", passed).await;
    let pruned = fixture.prune(ALL).await;
    let horizon = pruned.horizon.expect("something was pruned");
    let only = partition(0, 1);
    let below = fixture.store.read(&only, &fixture.records[1].position, WHOLE).await;
    let error = below.map(|page| page.entries.len()).expect_err("it lies below the horizon");
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.chain().contains(&horizon.to_string()), "{error} names {horizon}");
    for kept in [&Position::START, &horizon, &fixture.records[passed - 1].position] {
        let page = fixture.store.read(&only, kept, WHOLE).await.expect("the position is kept");
        assert_eq!(page.entries.len(), 4, "after {kept}");
    }
    let old = fixture.store.position_at(&only, Timestamp::from_millis(1)).await;
    assert_eq!(old.map_err(|error| error.kind()), Err(ErrorKind::Permanent));
}

/// A removed consumer no longer blocks pruning, and a pruned id may be used again.
pub async fn a_removed_consumer_pins_nothing<H: StoreHarness>() {
    let fixture = RetentionFixture::<H>::new().await;
    let id = fresh_id();
    append(&fixture.harness, &[event_with_id(id, "a", 11), event("a", 12)]).await;
    fixture.harness.advance_time(PAST_SHORT_TTL).await;
    let records = read_all(&*fixture.store, &partition(0, 1)).await;
    let fixture = RetentionFixture { records, ..fixture };
    fixture.advance_consumer("live", if fixture.prunes_segments() { 12 } else { 11 }).await;
    fixture.advance_consumer("dead", 2).await;
    assert_eq!(fixture.prune(ALL).await.events, fixture.expected_pruned(2));
    assert!(fixture.store.remove_consumer(&consumer("dead"), None).await.expect("removed"));
    let (events, left) = if fixture.prunes_segments() { (12, vec![]) } else { (9, vec![12]) };
    assert_eq!(fixture.prune(ALL).await.events, events);
    assert_eq!(fixture.read_remaining().await, left);
}
