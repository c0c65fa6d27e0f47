//! What every store promises of writes under a lease: a write with an outdated epoch changes
//! nothing.
//!
//! Invariant: after `Fenced`, the store is unchanged.

use postrider_core::store::CountedBy;
use postrider_core::{
    AttemptLog, BatchLimit, Checkpoints, DeadLetterFilter, DeadLetterState, DeadLetters, ErrorKind,
    Feed, Position, Result, Retention, RetentionPolicy, Successor, Tally,
};
use std::time::Duration;

use super::dead_letters::{dead_letter, requeue_all};
use super::{
    PAST_SHORT_TTL, PruneUnit, SHORT_TTL, StoreHarness, TTL, acquire_lease, acquire_twice, advance,
    append, partition, read_all,
};
use crate::samples::{WHOLE, consumer, event};

const ONE: Tally = Tally { published: 1, parked: 0, filtered: 0 };

/// After a take-over the old holder's checkpoint is rejected and the new holder's is kept.
pub async fn a_stale_lease_cannot_move_a_checkpoint<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1), event("a", 2)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let records = read_all(&*store, &only).await;
    let (old, new) = acquire_twice(&harness, &only).await;
    assert_fenced(store.advance(&old, &sink, &records[0].position, ONE).await);
    assert_eq!(store.checkpoint(&sink, &only).await.expect("readable"), None);
    advance(&harness, &new, &sink, &records[0].position, 1).await;
    assert_fenced(store.advance(&old, &sink, &records[1].position, ONE).await);
    let kept = store.checkpoint(&sink, &only).await.expect("readable").expect("there is one");
    assert_eq!((kept.position, kept.published), (records[0].position.clone(), 1));
}

/// After a take-over the old holder cannot end the partition for the consumer.
pub async fn a_stale_lease_cannot_finish_a_partition<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let (old, _new) = acquire_twice(&harness, &only).await;
    let successor = Successor { partition: partition(0, 2), from: Position::START };
    assert_fenced(store.finish(&old, &sink, &[successor]).await);
    let successor = store.checkpoint(&sink, &partition(0, 2)).await.expect("readable");
    assert_eq!(successor, None);
    assert_eq!(store.partitions(&sink).await.expect("listed"), [only]);
}

/// After a take-over the old holder cannot add dead letters.
pub async fn a_stale_lease_cannot_park<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let record = read_all(&*store, &only).await.remove(0);
    let (old, _new) = acquire_twice(&harness, &only).await;
    let letters = [dead_letter(&record, DeadLetterState::Parked)];
    assert_fenced(store.park(&old, &consumer("sink"), &letters).await.map(drop));
    let listed = store.list(&DeadLetterFilter::default(), None, 10).await.expect("listed");
    assert!(listed.is_empty());
}

/// After a take-over the old holder can neither remove a dead letter nor park it again, so a late
/// answer of its sink changes nothing.
pub async fn a_stale_lease_cannot_resolve_or_refuse<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let record = read_all(&*store, &only).await.remove(0);
    let old = acquire_lease(&harness, &only, "old", SHORT_TTL).await;
    let letters = [dead_letter(&record, DeadLetterState::Parked)];
    store.park(&old, &sink, &letters).await.expect("parked");
    advance(&harness, &old, &sink, &record.position, 0).await;
    requeue_all(&*store).await;
    let before = store.released(&sink, &only, None, WHOLE).await.expect("readable");
    harness.advance_time(PAST_SHORT_TTL).await;
    acquire_lease(&harness, &only, "new", TTL).await;
    assert_fenced(store.resolve(&old, &sink, &[before[0].id], CountedBy::Removal).await);
    assert_fenced(
        store
            .refuse(&old, before[0].id, DeadLetterState::Parked, "no", 1, &AttemptLog::default())
            .await,
    );
    assert_eq!(store.released(&sink, &only, None, WHOLE).await.expect("readable"), before);
}

/// After a take-over the old leader cannot prune.
pub async fn a_stale_lease_cannot_prune<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1), event("a", 2), event("a", 3)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let records = read_all(&*store, &only).await;
    let (old, new) = acquire_twice(&harness, &only).await;
    // Other stores may never prune the last event, but a segment is only deleted with it.
    let last = if harness.features().pruning == PruneUnit::Segments { 2 } else { 1 };
    advance(&harness, &new, &consumer("sink"), &records[last].position, 2).await;
    harness.advance_time(PAST_SHORT_TTL).await;
    let policy = RetentionPolicy { keep: Duration::ZERO, batch: 10, dry_run: false };
    assert_fenced(store.prune(Some(&old), &policy).await.map(drop));
    assert_eq!(read_all(&*store, &only).await.len(), 3);
    let pruned = store.prune(Some(&new), &policy).await.expect("the holder may prune");
    assert_eq!(pruned.events, last as u64 + 1);
}

/// A holder whose lease ran out unnoticed may finish its write while no other has the lease: its
/// epoch is still the highest.
pub async fn an_expired_lease_that_nobody_took_still_writes<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    append(&harness, &[event("a", 1)]).await;
    let store = harness.store();
    let only = partition(0, 1);
    let sink = consumer("sink");
    let record = read_all(&*store, &only).await.remove(0);
    let held = acquire_lease(&harness, &only, "one", SHORT_TTL).await;
    harness.advance_time(PAST_SHORT_TTL).await;
    store.advance(&held, &sink, &record.position, ONE).await.expect("nobody outranks it");
    let letters = store.released(&sink, &only, None, BatchLimit { records: 1, bytes: 1 }).await;
    assert!(letters.expect("readable").is_empty());
}

fn assert_fenced(result: Result<()>) {
    assert_eq!(result.map_err(|error| error.kind()), Err(ErrorKind::Fenced));
}
