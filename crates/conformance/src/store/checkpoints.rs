//! What every store promises of checkpoints and of a consumer's progress.
//!
//! Invariant: published + filtered + parked + dropped + pending = appended, at every moment.

use std::sync::Arc;

use postrider_core::store::CountedBy;
use postrider_core::{
    Advance, Checkpoints, ConsumerProgress, DeadLetterFilter, DeadLetterState, DeadLetters,
    ErrorKind, Key, Leases, Tally,
};

use super::dead_letters::dead_letter;
use super::{StoreHarness, TTL, acquire_lease, advance, append, partition, read_all};
use crate::samples::{WHOLE, consumer, event, group, key};

/// There is no checkpoint at first. Later it is where it was moved, and its tally adds up.
pub async fn a_checkpoint_is_kept_with_its_tally<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1), event("a", 2), event("a", 3)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    assert_eq!(store.checkpoint(&sink, &only).await.expect("readable"), None);
    let records = read_all(&*store, &only).await;
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    for (record, published) in records.iter().zip([1, 2, 3]) {
        advance(&harness, &held, &sink, &record.position, 1).await;
        let kept = store.checkpoint(&sink, &only).await.expect("readable").expect("written");
        assert_eq!((kept.position, kept.published), (record.position.clone(), published));
    }
}

/// Moving back is refused and changes nothing; staying is allowed and adds nothing.
pub async fn a_checkpoint_never_moves_back<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1), event("a", 2)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let records = read_all(&*store, &only).await;
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    advance(&harness, &held, &sink, &records[1].position, 2).await;
    let tally = Tally { published: 5, parked: 0, filtered: 0 };
    let back = store.advance(&held, &sink, &records[0].position, tally).await;
    assert_eq!(back.map_err(|error| error.kind()), Err(ErrorKind::Permanent));
    let kept = store.checkpoint(&sink, &only).await.expect("readable").expect("written");
    assert_eq!((kept.position, kept.published), (records[1].position.clone(), 2));
    // The repetition of a write whose outcome was unknown counts nothing twice.
    advance(&harness, &held, &sink, &records[1].position, 2).await;
    let kept = store.checkpoint(&sink, &only).await.expect("readable").expect("written");
    assert_eq!(kept.published, 2);
}

/// Each consumer has its own checkpoint in each partition.
pub async fn consumers_have_checkpoints_of_their_own<H: StoreHarness>() {
    let harness = H::fresh(2).await;
    let events: Vec<_> = (0..16).map(|n| event(&format!("k{n}"), n)).collect();
    append(&harness, &events).await;
    let store = harness.store();
    let one = consumer("one");
    let other = consumer("other");
    let record = read_all(&*store, &partition(0, 2)).await.remove(0);
    let held = acquire_lease(&harness, &partition(0, 2), "relay", TTL).await;
    advance(&harness, &held, &one, &record.position, 1).await;
    assert_eq!(store.checkpoint(&other, &partition(0, 2)).await.expect("readable"), None);
    assert_eq!(store.checkpoint(&one, &partition(1, 2)).await.expect("readable"), None);
}

/// Every appended event is published, among the dead letters, dropped, or pending.
pub async fn progress_accounts_for_every_event<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let events: Vec<_> = (0..10).map(|n| event(&format!("k{n}"), n)).collect();
    append(&harness, &events).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let records = read_all(&*store, &only).await;
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    let letters: Vec<_> =
        records[..3].iter().map(|record| dead_letter(record, DeadLetterState::Parked)).collect();
    store.park(&held, &sink, &letters).await.expect("parked");
    let tally = Tally { published: 3, parked: 3, filtered: 0 };
    store.advance(&held, &sink, &records[5].position, tally).await.expect("moved");
    assert_eq!(read_counts(&*store).await, [3, 3, 0, 4]);
    let found = store.progress().await.expect("readable");
    assert_eq!(found[0].consumer, sink);
    assert_eq!(found[0].oldest_pending_at, Some(records[6].appended_at));
    assert!(!found[0].ended);
    store.requeue(&filter_by_key("k0")).await.expect("requeued");
    let free = store.released(&sink, &only, None, WHOLE).await.expect("readable");
    store.resolve(&held, &sink, &[free[0].id], CountedBy::Removal).await.expect("resolved");
    assert_eq!(read_counts(&*store).await, [4, 2, 0, 4]);
    store.discard(&filter_by_key("k1")).await.expect("dropped");
    store.skip(&filter_by_key("k2")).await.expect("skipped");
    assert_eq!(read_counts(&*store).await, [4, 1, 1, 4]);
    advance(&harness, &held, &sink, &records[9].position, 4).await;
    assert_eq!(read_counts(&*store).await, [8, 1, 1, 0]);
    assert_eq!(store.progress().await.expect("readable")[0].oldest_pending_at, None);
}

/// A removed consumer leaves no checkpoint and no dead letters. An unknown one returns false.
pub async fn a_removed_consumer_is_forgotten<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let gone = consumer("gone");
    let stays = consumer("stays");
    let record = read_all(&*store, &only).await.remove(0);
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    for consumer in [&gone, &stays] {
        let letters = [dead_letter(&record, DeadLetterState::Parked)];
        store.park(&held, consumer, &letters).await.expect("parked");
        advance(&harness, &held, consumer, &record.position, 0).await;
    }
    store.release(&held).await.expect("released");
    assert!(store.remove_consumer(&gone, None).await.expect("removed"), "it was known");
    assert!(!store.remove_consumer(&gone, None).await.expect("answered"), "it is known no more");
    assert_eq!(store.checkpoint(&gone, &only).await.expect("readable"), None);
    let left = store.list(&DeadLetterFilter::default(), None, 10).await.expect("listed");
    assert_eq!(left.iter().map(|letter| &letter.consumer).collect::<Vec<_>>(), [&stays]);
    let progress = store.progress().await.expect("readable");
    assert_eq!(progress.iter().map(|one| &one.consumer).collect::<Vec<_>>(), [&stays]);
}

/// A consumer whose relay is running can't be removed: the relay would recreate part of it.
pub async fn a_consumer_at_work_is_not_removed<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let record = read_all(&*store, &only).await.remove(0);
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    advance(&harness, &held, &sink, &record.position, 1).await;
    let refused = store.remove_consumer(&sink, None).await.map_err(|error| error.kind());
    assert_eq!(refused, Err(ErrorKind::Transient));
    assert!(store.checkpoint(&sink, &only).await.expect("readable").is_some());
    assert!(store.remove_consumer(&sink, Some(&group("others"))).await.is_err());
    assert!(store.remove_consumer(&sink, Some(held.group())).await.expect("its relays are idle"));
    advance(&harness, &held, &sink, &record.position, 1).await;
    store.release(&held).await.expect("released");
    assert!(store.remove_consumer(&sink, None).await.expect("removed"));
}

fn filter_by_key(text: &str) -> DeadLetterFilter {
    let key: Key = key(text);
    DeadLetterFilter { key: Some(key), ..DeadLetterFilter::default() }
}

/// Published, parked, dropped and pending of the one consumer.
async fn read_counts<C: Checkpoints + ?Sized>(store: &C) -> [u64; 4] {
    let progress = store.progress().await.expect("readable");
    let [ConsumerProgress { checkpoint, parked, dropped, pending, .. }] = &progress[..] else {
        panic!("one consumer in one partition, not {progress:?}");
    };
    [checkpoint.published, *parked, *dropped, *pending]
}

/// A repeated write counts nothing twice, and a write without a filter keeps the count.
pub async fn filtered_events_are_counted_once_and_apart<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[1, 2, 3, 4, 5, 6, 7].map(|number| event("a", number))).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let records = read_all(&*store, &only).await;
    let held = acquire_lease(&harness, &only, "one", TTL).await;
    let tally = Tally { published: 1, parked: 0, filtered: 2 };
    for at in [2, 2, 5, 5] {
        store.advance(&held, &sink, &records[at].position, tally).await.expect("moved");
    }
    advance(&harness, &held, &sink, &records[6].position, 1).await;
    advance(&harness, &held, &consumer("other"), &records[6].position, 7).await;
    let kept = store.checkpoint(&sink, &only).await.expect("readable").expect("written");
    let filtered = store.count_filtered().await.expect("counted");
    assert_eq!(kept.published, 3);
    assert_eq!(Vec::from_iter(filtered), [(sink, 4)]);
}

/// One write moves the checkpoints of several partitions, and counts nothing twice. It moves none
/// under a lost lease, and none back.
pub async fn checkpoints_that_move_together_are_each_fenced<H: StoreHarness>() {
    let harness = H::fresh(4).await;
    append(&harness, &Vec::from_iter((0..96).map(|n| event(&format!("k{n}"), n)))).await;
    let store = harness.store();
    let sink = consumer("sink");
    let mut partitions = Vec::new();
    for index in 0..4 {
        let records = read_all(&*store, &partition(index, 4)).await;
        let held = acquire_lease(&harness, &partition(index, 4), "one", TTL).await;
        advance(&harness, &held, &sink, &records[0].position, 1).await;
        partitions.push((Arc::new(held), records));
    }
    let to_round = |places: [usize; 4]| {
        let moves = partitions.iter().zip(places).map(|((lease, records), place)| Advance {
            lease: Arc::clone(lease),
            to: records[place].position.clone(),
            tally: Tally { published: 1, parked: 0, filtered: 2 },
        });
        Vec::from_iter(moves)
    };
    let expect_places = async |places: [usize; 4]| {
        for ((lease, records), place) in partitions.iter().zip(places) {
            let kept = store.checkpoint(&sink, lease.partition()).await.expect("readable");
            let kept = kept.map(|kept| (kept.position, kept.published));
            assert_eq!(kept, Some((records[place].position.clone(), place as u64 + 1)));
        }
    };
    let moved = store.advance_together(&sink, &to_round([1; 4])).await.expect("written");
    assert_eq!(moved.len(), 4);
    store.advance_together(&sink, &to_round([1; 4])).await.expect("repeated");
    expect_places([1; 4]).await;
    assert_eq!(Vec::from_iter(store.count_filtered().await.expect("counted")), [(sink.clone(), 8)]);

    // The same holder acquires the last lease again, so only its epoch tells the two apart.
    acquire_lease(&harness, &partition(3, 4), "one", TTL).await;
    let moved = store.advance_together(&sink, &to_round([2, 2, 0, 2])).await.unwrap_or_default();
    assert!(!moved.contains(&partition(2, 4)) && !moved.contains(&partition(3, 4)), "{moved:?}");
    expect_places([2, 2, 1, 1]).await;
}
