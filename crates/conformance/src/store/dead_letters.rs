//! What every store promises of dead letters: the whole state machine.
//!
//! Invariant: the dead letters of a key are released in the order in which they were written.

use postrider_core::store::CountedBy;
use postrider_core::{
    AttemptLog, BatchLimit, Checkpoints, DeadLetter, DeadLetterFilter, DeadLetterState,
    DeadLetters, Entry, HeldLease, Leases, Malformed, NewDeadLetter, Record, Retention,
    RetentionPolicy,
};
use std::sync::Arc;
use std::time::Duration;

use super::{
    PAST_SHORT_TTL, PruneUnit, StoreHarness, TTL, acquire_lease, advance, append, partition,
    read_all,
};
use crate::samples::{WHOLE, consumer, event, fresh_id, key, number, rich_event, sized_event};

use DeadLetterState::{Parked, Requeued, Skipped, Waiting};

/// A dead letter for a record, after two attempts.
pub(crate) fn dead_letter(record: &Record, state: DeadLetterState) -> NewDeadLetter {
    NewDeadLetter {
        entry: Entry::Record(record.clone()),
        state,
        reason: "refused: 400 Bad Request".to_owned(),
        attempts: 2,
        log: AttemptLog::default(),
    }
}

/// Requeues whatever can be.
pub(crate) async fn requeue_all<S: DeadLetters + ?Sized>(store: &S) -> u64 {
    store.requeue(&DeadLetterFilter::default()).await.expect("requeued")
}

/// One store with one partition, a lease, and dead letters for the given keys and states.
struct DeadLetterFixture<H: StoreHarness> {
    harness: H,
    store: Arc<H::Store>,
    lease: HeldLease,
    records: Vec<Record>,
}

impl<H: StoreHarness> DeadLetterFixture<H> {
    async fn with(letters: &[(&str, DeadLetterState)]) -> Self {
        let harness = H::fresh(1).await;
        let events: Vec<_> =
            letters.iter().zip(1..).map(|((key, _), number)| event(key, number)).collect();
        append(&harness, &events).await;
        let store = harness.store();
        let records = read_all(&*store, &partition(0, 1)).await;
        let lease = acquire_lease(&harness, &partition(0, 1), "one", TTL).await;
        let fixture = Self { harness, store, lease, records };
        let states = letters.iter().map(|(_, state)| *state);
        let new: Vec<_> =
            fixture.records.iter().zip(states).map(|(r, s)| dead_letter(r, s)).collect();
        assert_eq!(fixture.park(&new).await, new.len() as u64);
        fixture.advance_checkpoint().await;
        fixture
    }

    /// Moves the checkpoint past every record that was parked at first.
    async fn advance_checkpoint(&self) {
        if let Some(last) = self.records.last() {
            advance(&self.harness, &self.lease, &consumer("sink"), &last.position, 0).await;
        }
    }

    async fn park(&self, letters: &[NewDeadLetter]) -> u64 {
        let added = self.store.park(&self.lease, &consumer("sink"), letters).await;
        added.expect("parked")
    }

    /// The numbers of the events that may be sent now.
    async fn released_numbers(&self) -> Vec<u64> {
        self.read_released(WHOLE).await.iter().map(event_number).collect()
    }

    async fn read_released(&self, limit: BatchLimit) -> Vec<DeadLetter> {
        let letters = self.store.released(&consumer("sink"), &partition(0, 1), None, limit).await;
        letters.expect("readable")
    }

    async fn read_states(&self) -> Vec<(u64, DeadLetterState)> {
        let letters = self.store.list(&DeadLetterFilter::default(), None, 100).await;
        letters.expect("listed").iter().map(|one| (event_number(one), one.state)).collect()
    }

    /// Returns a filter for the dead letter of this event.
    async fn filter_by_number(&self, number: u64) -> DeadLetterFilter {
        let letters = self.store.list(&DeadLetterFilter::default(), None, 100).await;
        let letters = letters.expect("listed");
        let found = letters.iter().find(|one| event_number(one) == number);
        let id = found.expect("the letter is there").id;
        DeadLetterFilter { ids: vec![id], ..DeadLetterFilter::default() }
    }

    async fn resolve(&self, numbers: &[u64]) {
        for number in numbers {
            let ids = self.filter_by_number(*number).await.ids;
            let done =
                self.store.resolve(&self.lease, &consumer("sink"), &ids, CountedBy::Removal).await;
            done.expect("resolved");
        }
    }

    async fn refuse(&self, number: u64, state: DeadLetterState) {
        let id = self.filter_by_number(number).await.ids[0];
        let done = self
            .store
            .refuse(&self.lease, id, state, "still refused", 3, &AttemptLog::default())
            .await;
        done.expect("refused");
    }

    /// Returns which of these keys are blocked, and by how many dead letters.
    async fn read_blocked(&self, keys: &[&str]) -> (Vec<String>, u64) {
        let sink = consumer("sink");
        let only = partition(0, 1);
        let keys: Vec<_> = keys.iter().map(|text| key(text)).collect();
        let found = self.store.blocked_keys(&sink, &only, &keys).await.expect("readable");
        let mut found: Vec<String> = found.iter().map(|key| key.as_str().to_owned()).collect();
        found.sort();
        (found, self.store.count_blocking(&sink, &only).await.expect("readable"))
    }
}

fn event_number(letter: &DeadLetter) -> u64 {
    match &letter.entry {
        Entry::Record(record) => number(&record.event),
        Entry::Malformed(_) => 0,
    }
}

/// A dead letter keeps its event, position, reason and attempts, and can be found by position.
pub async fn a_letter_is_kept_whole<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[rich_event(fresh_id())]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let record = read_all(&*store, &only).await.remove(0);
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    let new = dead_letter(&record, Parked);
    assert_eq!(store.park(&held, &sink, std::slice::from_ref(&new)).await.expect("parked"), 1);
    let kept = store.at(&sink, &only, &record.position).await.expect("readable");
    let kept = kept.expect("it is found by its place");
    assert_eq!((&kept.consumer, &kept.partition), (&sink, &only));
    assert_eq!(kept.entry, new.entry);
    let actual = (kept.state, kept.reason.as_str(), kept.attempts);
    assert_eq!(actual, (Parked, new.reason.as_str(), 2));
    let listed = store.list(&DeadLetterFilter::default(), None, 10).await.expect("listed");
    assert_eq!(listed, [kept]);
    let elsewhere = store.at(&consumer("other"), &only, &record.position).await;
    assert_eq!(elsewhere.expect("readable"), None);
}

/// Parking the same record again, as after a crash, adds nothing and leaves the first as it is.
pub async fn parking_again_adds_nothing<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked), ("b", Parked)]).await;
    requeue_all(&*fixture.store).await;
    let again: Vec<_> = fixture.records.iter().map(|record| dead_letter(record, Parked)).collect();
    assert_eq!(fixture.park(&again).await, 0);
    assert_eq!(fixture.read_states().await, [(1, Requeued), (2, Requeued)]);
    append(&fixture.harness, &[event("c", 3)]).await;
    let third = read_all(&*fixture.store, &partition(0, 1)).await.remove(2);
    let mixed = [dead_letter(&fixture.records[0], Parked), dead_letter(&third, Parked)];
    assert_eq!(fixture.park(&mixed).await, 1, "only the new one is added");
}

/// No dead letter is released ahead of an earlier one of its key, wherever the page begins.
pub async fn a_page_after_a_letter_leaves_out_the_keys_up_to_it<H: StoreHarness>() {
    let first = [("a", Requeued), ("b", Skipped), ("c", Requeued), ("d", Parked)];
    let later = [("a", Waiting), ("b", Requeued), ("c", Waiting), ("d", Waiting)];
    let fixture = DeadLetterFixture::<H>::with(&[first, later].concat()).await;
    let free_after = async |after| -> Vec<u64> {
        let sink = consumer("sink");
        let only = partition(0, 1);
        let letters = fixture.store.released(&sink, &only, Some(after), WHOLE).await;
        letters.expect("readable").iter().map(event_number).collect()
    };
    assert_eq!(fixture.released_numbers().await, [1, 3, 5, 6, 7]);
    assert_eq!(free_after(fixture.filter_by_number(2).await.ids[0]).await, [3, 6, 7]);
    let third = fixture.filter_by_number(3).await.ids[0];
    assert_eq!(free_after(third).await, [6]);
    fixture.resolve(&[1]).await;
    assert_eq!(free_after(third).await, [5, 6]);
}

/// An unreadable entry is kept with its bytes, blocks its key if it has one, and never comes back.
pub async fn an_unreadable_entry_is_kept_and_never_released<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[]).await;
    append(&fixture.harness, &[event("a", 1), event("b", 2), event("c", 3)]).await;
    let records = read_all(&*fixture.store, &partition(0, 1)).await;
    let keys = [Some(key("a")), None];
    let letters: Vec<_> =
        records.iter().zip(keys).map(|(record, key)| malformed_letter(record, key)).collect();
    assert_eq!(fixture.park(&letters).await, 2);
    let kept = fixture.store.list(&DeadLetterFilter::default(), None, 10).await.expect("listed");
    let entries: Vec<_> = kept.iter().map(|letter| letter.entry.clone()).collect();
    assert_eq!(entries, letters.iter().map(|new| new.entry.clone()).collect::<Vec<_>>());
    assert_eq!(fixture.read_blocked(&["a", "b"]).await, (vec!["a".to_owned()], 2));
    fixture.park(&[dead_letter(&records[2], Requeued)]).await;
    advance(&fixture.harness, &fixture.lease, &consumer("sink"), &records[2].position, 0).await;
    assert_eq!(fixture.released_numbers().await, [3]);
    requeue_all(&*fixture.store).await;
    assert_eq!(fixture.released_numbers().await, [3]);
    let parked = DeadLetterFilter { state: Some(Parked), ..DeadLetterFilter::default() };
    let heads = fixture.store.list_heads(&parked, None, 10).await.expect("listed");
    let ids = Vec::from_iter(heads.iter().map(|head| head.event_id));
    assert_eq!(ids, [None, None], "they stay parked, and have no event id");
    assert_eq!(fixture.store.skip(&parked).await.expect("skipped"), 2);
    assert_eq!(requeue_all(&*fixture.store).await, 0, "they stay skipped");
    fixture.store.discard(&DeadLetterFilter::default()).await.expect("dropped");
    assert!(fixture.read_blocked(&["a"]).await.0.is_empty());
}

/// A key with a parked event is blocked; other keys are not.
pub async fn a_parked_key_is_blocked_and_others_are_not<H: StoreHarness>() {
    let fixture =
        DeadLetterFixture::<H>::with(&[("a", Parked), ("b", Skipped), ("a", Waiting)]).await;
    assert_eq!(fixture.read_blocked(&["b", "a", "c"]).await, (vec!["a".to_owned()], 2));
    assert_eq!(fixture.read_blocked(&["b", "c"]).await.0, Vec::<String>::new());
    assert_eq!(fixture.read_blocked(&[]).await.0, Vec::<String>::new());
}

/// Dead letters behind a parked one of their key are not released.
pub async fn letters_behind_a_parked_one_wait<H: StoreHarness>() {
    let fixture =
        DeadLetterFixture::<H>::with(&[("a", Parked), ("a", Waiting), ("b", Parked)]).await;
    assert!(fixture.released_numbers().await.is_empty());
    fixture.store.requeue(&fixture.filter_by_number(3).await).await.expect("requeued");
    assert_eq!(fixture.released_numbers().await, [3], "key a still waits");
}

/// Requeueing a key's first dead letter releases it and those that wait behind it, in order. A
/// second parked one blocks the rest.
pub async fn a_requeued_letter_is_released_in_order_with_those_behind_it<H: StoreHarness>() {
    let letters = [("a", Parked), ("b", Parked), ("a", Waiting), ("a", Waiting), ("b", Waiting)];
    let fixture = DeadLetterFixture::<H>::with(&letters).await;
    let changed =
        fixture.store.requeue(&fixture.filter_by_number(1).await).await.expect("requeued");
    assert_eq!(changed, 1, "waiting ones are released as they are");
    assert_eq!(fixture.released_numbers().await, [1, 3, 4]);
    assert_eq!(fixture.read_blocked(&["a", "b"]).await.0, ["a", "b"], "until they are delivered");
    fixture.resolve(&[1]).await;
    fixture.refuse(3, Parked).await;
    assert!(fixture.released_numbers().await.is_empty(), "4 waits behind 3, 5 behind 2");
    assert_eq!(
        fixture.store.requeue(&fixture.filter_by_number(4).await).await.expect("answered"),
        0
    );
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    assert_eq!(fixture.released_numbers().await, [2, 3, 4, 5]);
    fixture.resolve(&[2, 3, 4, 5]).await;
    assert_eq!(fixture.read_blocked(&["a", "b"]).await, (Vec::new(), 0));
}

/// A dead letter that the sink confirmed is removed and counts as published, once.
pub async fn a_resolved_letter_counts_as_published<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked), ("b", Parked)]).await;
    let sink = consumer("sink");
    requeue_all(&*fixture.store).await;
    let ids = fixture.filter_by_number(1).await.ids;
    for _ in 0..2 {
        fixture
            .store
            .resolve(&fixture.lease, &sink, &ids, CountedBy::Removal)
            .await
            .expect("resolving again is no error");
        let kept = fixture.store.checkpoint(&sink, &partition(0, 1)).await.expect("readable");
        assert_eq!(kept.expect("written").published, 1);
    }
    let ids = fixture.filter_by_number(2).await.ids;
    let removed = fixture.store.resolve(&fixture.lease, &sink, &ids, CountedBy::Checkpoint).await;
    removed.expect("resolved");
    let kept = fixture.store.checkpoint(&sink, &partition(0, 1)).await.expect("readable");
    assert_eq!(kept.expect("written").published, 1, "the checkpoint will count it");
    assert!(fixture.read_states().await.is_empty());
}

/// A released dead letter that fails again is parked with the new reason and all its attempts.
pub async fn a_letter_refused_again_is_parked_with_its_attempts<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked), ("a", Waiting)]).await;
    requeue_all(&*fixture.store).await;
    fixture.refuse(1, Parked).await;
    assert!(fixture.released_numbers().await.is_empty());
    let found = fixture
        .store
        .list(&fixture.filter_by_number(1).await, None, 1)
        .await
        .expect("listed")
        .remove(0);
    let actual = (found.state, found.reason.as_str(), found.attempts);
    assert_eq!(actual, (Parked, "still refused", 5));
    assert!(found.updated_at >= found.parked_at);
}

/// A released dead letter that fails and is skipped unblocks the next one of its key.
pub async fn a_letter_refused_as_skipped_holds_nothing_back<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked), ("a", Waiting)]).await;
    requeue_all(&*fixture.store).await;
    fixture.refuse(1, Skipped).await;
    assert_eq!(fixture.released_numbers().await, [2]);
    assert_eq!(fixture.read_states().await, [(1, Skipped), (2, Waiting)]);
}

/// A parked or requeued dead letter that is skipped stays visible, and its key is unblocked.
pub async fn a_skipped_letter_holds_nothing_back<H: StoreHarness>() {
    let fixture =
        DeadLetterFixture::<H>::with(&[("a", Parked), ("a", Waiting), ("b", Parked)]).await;
    fixture.store.requeue(&fixture.filter_by_number(3).await).await.expect("requeued");
    let changed = fixture.store.skip(&DeadLetterFilter::default()).await.expect("skipped");
    assert_eq!(changed, 2, "a waiting letter can't be skipped");
    assert_eq!(fixture.read_states().await, [(1, Skipped), (2, Waiting), (3, Skipped)]);
    assert_eq!(fixture.released_numbers().await, [2]);
    assert_eq!(fixture.read_blocked(&["a", "b"]).await, (vec!["a".to_owned()], 1));
    fixture.resolve(&[2]).await;
    assert_eq!(fixture.read_blocked(&["a", "b"]).await, (Vec::new(), 0));
}

/// A skipped dead letter can be requeued and is sent like any other.
pub async fn a_skipped_letter_can_be_requeued<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Skipped)]).await;
    assert!(fixture.released_numbers().await.is_empty());
    assert_eq!(requeue_all(&*fixture.store).await, 1);
    assert_eq!(fixture.released_numbers().await, [1]);
    assert_eq!(fixture.read_blocked(&["a"]).await.0, ["a"]);
}

/// A discarded dead letter is deleted, counts as dropped, and unblocks its key.
pub async fn a_discarded_letter_counts_as_dropped<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked), ("a", Waiting)]).await;
    let last = &fixture.records[1].position;
    advance(&fixture.harness, &fixture.lease, &consumer("sink"), last, 0).await;
    assert_eq!(
        fixture.store.discard(&fixture.filter_by_number(1).await).await.expect("dropped"),
        1
    );
    assert_eq!(fixture.released_numbers().await, [2]);
    let progress = fixture.store.progress().await.expect("readable");
    assert_eq!((progress[0].parked, progress[0].dropped), (1, 1));
    assert_eq!(fixture.store.discard(&DeadLetterFilter::default()).await.expect("dropped"), 1);
    assert!(fixture.read_states().await.is_empty());
}

/// A dead letter after the checkpoint is not released: its event may be read again, and nothing
/// would show that it was sent.
pub async fn a_letter_above_the_checkpoint_is_not_released<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked)]).await;
    append(&fixture.harness, &[event("b", 2), event("c", 3)]).await;
    let records = read_all(&*fixture.store, &partition(0, 1)).await;
    fixture.park(&[dead_letter(&records[1], Parked), dead_letter(&records[2], Parked)]).await;
    requeue_all(&*fixture.store).await;
    assert_eq!(fixture.released_numbers().await, [1]);
    advance(&fixture.harness, &fixture.lease, &consumer("sink"), &records[1].position, 0).await;
    assert_eq!(fixture.released_numbers().await, [1, 2]);
    advance(&fixture.harness, &fixture.lease, &consumer("sink"), &records[2].position, 0).await;
    assert_eq!(fixture.released_numbers().await, [1, 2, 3]);
}

/// Released dead letters come by number, within the limits. A larger one comes alone.
pub async fn a_page_of_released_letters_keeps_to_its_limits<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[]).await;
    let events: Vec<_> = (1..=4).map(|n| sized_event(&format!("k{n}"), n, 2_000)).collect();
    append(&fixture.harness, &events).await;
    let records = read_all(&*fixture.store, &partition(0, 1)).await;
    let letters: Vec<_> = records.iter().map(|record| dead_letter(record, Parked)).collect();
    fixture.park(&letters).await;
    advance(&fixture.harness, &fixture.lease, &consumer("sink"), &records[3].position, 0).await;
    requeue_all(&*fixture.store).await;
    let page = fixture.read_released(BatchLimit { records: 3, ..WHOLE }).await;
    assert_eq!(page.iter().map(event_number).collect::<Vec<_>>(), [1, 2, 3]);
    let two = 2 * records[0].event.cost_bytes() + 1;
    let page = fixture.read_released(BatchLimit { records: 4, bytes: two }).await;
    assert_eq!(page.iter().map(event_number).collect::<Vec<_>>(), [1, 2]);
    let page = fixture.read_released(BatchLimit { records: 4, bytes: 10 }).await;
    assert_eq!(page.iter().map(event_number).collect::<Vec<_>>(), [1]);
}

/// A filter's parts must all match, and pages go on after a number.
pub async fn letters_are_listed_by_filter_and_page<H: StoreHarness>() {
    let letters = [("a", Parked), ("b", Parked), ("a", Waiting), ("c", Skipped)];
    let fixture = DeadLetterFixture::<H>::with(&letters).await;
    let none = DeadLetterFilter::default();
    let listed = async |filter: DeadLetterFilter| -> Vec<u64> {
        let letters = fixture.store.list(&filter, None, 100).await.expect("listed");
        letters.iter().map(event_number).collect()
    };
    assert_eq!(listed(none.clone()).await, [1, 2, 3, 4]);
    assert_eq!(listed(DeadLetterFilter { key: Some(key("a")), ..none.clone() }).await, [1, 3]);
    assert_eq!(listed(DeadLetterFilter { state: Some(Parked), ..none.clone() }).await, [1, 2]);
    let both = DeadLetterFilter { key: Some(key("a")), state: Some(Waiting), ..none.clone() };
    assert_eq!(listed(both).await, [3]);
    let other = DeadLetterFilter { consumer: Some(consumer("other")), ..none.clone() };
    assert!(listed(other).await.is_empty());
    let first = fixture.store.list(&none, None, 3).await.expect("listed");
    assert_eq!(first.iter().map(event_number).collect::<Vec<_>>(), [1, 2, 3]);
    let rest = fixture.store.list(&none, Some(first[2].id), 3).await.expect("listed");
    assert_eq!(rest.iter().map(event_number).collect::<Vec<_>>(), [4]);
}

/// What one consumer parked blocks no other, and two may park the same record.
pub async fn consumers_have_letters_of_their_own<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked)]).await;
    let other = consumer("other");
    let only = partition(0, 1);
    let blocked = fixture.store.blocked_keys(&other, &only, &[key("a")]).await.expect("readable");
    assert!(blocked.is_empty());
    assert_eq!(fixture.store.count_blocking(&other, &only).await.expect("readable"), 0);
    let same = [dead_letter(&fixture.records[0], Parked)];
    assert_eq!(fixture.store.park(&fixture.lease, &other, &same).await.expect("parked"), 1);
    let mine = DeadLetterFilter { consumer: Some(other.clone()), ..DeadLetterFilter::default() };
    fixture.store.requeue(&mine).await.expect("requeued");
    assert!(
        fixture.released_numbers().await.is_empty(),
        "the first consumer's letter did not change"
    );
    advance(&fixture.harness, &fixture.lease, &other, &fixture.records[0].position, 0).await;
    assert_eq!(
        fixture.store.released(&other, &only, None, WHOLE).await.expect("readable").len(),
        1
    );
}

/// A dead letter holds the whole event, so that it can be sent after the outbox was pruned.
pub async fn a_letter_outlives_its_event<H: StoreHarness>() {
    let fixture = DeadLetterFixture::<H>::with(&[("a", Parked)]).await;
    append(&fixture.harness, &[event("b", 2), event("b", 3)]).await;
    let records = read_all(&*fixture.store, &partition(0, 1)).await;
    let sink = consumer("sink");
    let passed = match fixture.harness.features().pruning {
        PruneUnit::Events => 2,
        PruneUnit::Segments => 3,
    };
    let to = &records[passed - 1].position;
    advance(&fixture.harness, &fixture.lease, &sink, to, passed as u64 - 1).await;
    fixture.harness.advance_time(PAST_SHORT_TTL).await;
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 100, dry_run: false };
    let pruned = fixture.store.prune(None, &policy).await.expect("pruned").events;
    assert_eq!(pruned, passed as u64);
    requeue_all(&*fixture.store).await;
    let free = fixture.read_released(WHOLE).await;
    assert_eq!(free[0].entry, Entry::Record(fixture.records[0].clone()));
}

fn malformed_letter(record: &Record, key: Option<postrider_core::Key>) -> NewDeadLetter {
    NewDeadLetter {
        entry: Entry::Malformed(Malformed {
            position: record.position.clone(),
            appended_at: record.appended_at,
            key,
            reason: "headers are no JSON".to_owned(),
            raw: vec![0, 255, 13, 10].into(),
        }),
        state: Parked,
        reason: "unreadable".to_owned(),
        attempts: 0,
        log: AttemptLog::default(),
    }
}

/// A heartbeat keeps its relay alive, and reports a requeue and the history's newest number.
pub(super) async fn check_news<H: StoreHarness>() {
    let DeadLetterFixture { harness, store, lease, .. } =
        DeadLetterFixture::<H>::with(&[("a", Parked)]).await;
    let read_news = async || {
        let heartbeat = store.heartbeat(lease.group(), &[&lease], TTL).await.expect("renewed");
        let news = heartbeat.news.expect("it brings news");
        (news.relays, news.requeued, news.revision)
    };
    assert_eq!(read_news().await, (Vec::new(), false, Some(0)));
    let relays = store.join(lease.group(), lease.holder(), super::SHORT_TTL).await.expect("joined");
    requeue_all(&*store).await;
    super::history::insert(&*store, 1, "{}").await;
    assert_eq!(read_news().await, (relays.clone(), true, Some(1)));
    harness.advance_time(PAST_SHORT_TTL).await;
    assert_eq!(store.relays(lease.group()).await.expect("listed"), relays);
}
