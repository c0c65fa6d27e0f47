//! What a store promises of events for later.
//!
//! Invariant: a committed event enters the feed once and never early, unless it was cancelled.

use std::sync::Arc;
use std::time::Duration;

use postrider_core::limits::MAX_NOT_BEFORE_MS;
use postrider_core::{
    DocumentBatch, DocumentError, DocumentStore, ErrorKind, EventId, Feed, LaterCounts,
    LaterEvents, Moved, NewEvent, Timestamp,
};

use super::{
    PAST_SHORT_TTL, SHORT_TTL, StoreHarness, WriterConcurrency, append, partition, read_all,
};
use crate::samples::{
    event, event_with_id, foreign_event, fresh_id, key, later_event, number, rich_event,
};

const PAST: Timestamp = Timestamp::from_millis(1_001);
const FUTURE: Timestamp = Timestamp::from_millis(MAX_NOT_BEFORE_MS);

fn get_later<H: StoreHarness>(harness: &H) -> Arc<dyn LaterEvents> {
    harness.store().later_events().expect("the store has events for later")
}

fn due_event(key: &str, number: u64) -> NewEvent {
    later_event(fresh_id(), key, number, PAST)
}

async fn move_due<H: StoreHarness>(harness: &H, limit: u32) -> Moved {
    get_later(harness).move_due(limit).await.expect("the move succeeds")
}

async fn read_numbers<H: StoreHarness>(harness: &H) -> Vec<u64> {
    let records = read_all(&*harness.store(), &partition(0, 1)).await;
    records.iter().map(|record| number(&record.event)).collect()
}

/// Cancels in a transaction of its own.
async fn cancel<H: StoreHarness>(harness: &H, id: EventId) -> bool {
    let mut transaction = harness.begin().await;
    let is_cancelled = harness.cancel(&mut transaction, id).await.expect("the store answers");
    harness.commit(transaction).await.expect("the commit succeeds");
    is_cancelled
}

/// A waiting event can be counted and found, and the other events of its key pass it.
pub async fn an_event_waits_for_its_time_and_holds_no_other_back<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let later = get_later(&harness);
    assert_eq!(move_due(&harness, 10).await, Moved::default());
    let id = fresh_id();
    let ids = append(&harness, &[later_event(id, "a", 1, FUTURE), event("a", 2)]).await;
    assert_eq!(ids[0], id);
    let now = read_all(&*harness.store(), &partition(0, 1)).await[0].appended_at;
    append(&harness, &[later_event(fresh_id(), "a", 3, now.plus(SHORT_TTL))]).await;
    harness.advance_time(PAST_SHORT_TTL).await;
    assert!(!later.count_later().await.expect("counted").overdue.is_zero());
    let moved = move_due(&harness, 10).await;
    assert!(moved.events == 1 && moved.next_due_in > Some(Duration::from_secs(60)), "{moved:?}");
    assert_eq!(read_numbers(&harness).await, [2, 3]);
    let counts = LaterCounts { waiting: 1, next_due_at: Some(FUTURE), overdue: Duration::ZERO };
    assert_eq!(later.count_later().await.expect("counted"), counts);
    let found = later.find_later(id).await.expect("readable").expect("it waits");
    assert_eq!((found.not_before, found.key), (FUTURE, key("a")));
    assert_eq!(later.find_later(ids[1]).await.expect("readable"), None);
    check_search_by_key(&harness).await;
}

async fn check_search_by_key<H: StoreHarness>(harness: &H) {
    let later = get_later(harness);
    assert!(later.list_later(&key("b")).await.expect("readable").is_empty());
    let events = [later_event(fresh_id(), "b", 1, FUTURE), due_event("b", 2), due_event("B", 3)];
    let ids = append(harness, &events).await;
    let found = later.list_later(&key("b")).await.expect("readable");
    assert_eq!(found, [(ids[1], PAST), (ids[0], FUTURE)]);
    append(harness, &Vec::from_iter((0..50).map(|number| due_event("b", number)))).await;
    let found = later.list_later(&key("b")).await.expect("readable");
    assert_eq!(Vec::from_iter(found.into_iter().map(|(_, due)| due)), [PAST; 50]);
}

/// Due events follow what their key has already, by time and then by append, within the limit.
pub async fn due_events_move_by_time_and_then_by_append<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let last = later_event(fresh_id(), "a", 5, PAST.plus(Duration::from_millis(1)));
    append(&harness, &[last, due_event("a", 2), due_event("a", 3)]).await;
    append(&harness, &[due_event("a", 4), event("a", 1)]).await;
    assert_eq!(move_due(&harness, 2).await, Moved { events: 2, next_due_in: Some(Duration::ZERO) });
    assert_eq!(move_due(&harness, 10).await, Moved { events: 2, next_due_in: None });
    assert_eq!(read_numbers(&harness).await, [1, 2, 3, 4, 5]);
}

/// It has its id, texts, headers and payload, and lies in the partition of its key.
pub async fn a_moved_event_is_unchanged_and_in_its_keys_partition<H: StoreHarness>() {
    let harness = H::fresh(4).await;
    let events = [rich_event(fresh_id()), foreign_event(fresh_id())];
    append(&harness, &events.clone().map(|new| new.with_not_before(PAST).expect("valid"))).await;
    assert_eq!(move_due(&harness, 10).await.events, 2);
    let events = events.map(|new| new.identified(fresh_id));
    let ids =
        append(&harness, &events.each_ref().map(|moved| event(moved.key().as_str(), 0))).await;
    let mut partitions = Vec::new();
    for index in 0..4 {
        partitions.push(read_all(&*harness.store(), &partition(index, 4)).await);
    }
    for (moved, id) in events.iter().zip(ids) {
        let own = partitions.iter().find(|all| all.iter().any(|record| record.event.id() == id));
        assert!(own.expect("it was appended").iter().any(|record| record.event == *moved));
    }
}

/// Only a waiting event is cancelled, once. A rollback undoes an append and a cancellation.
pub async fn a_cancellation_shares_the_fate_of_its_transaction<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let ids = append(&harness, &[event("a", 1), due_event("a", 2), due_event("a", 3)]).await;
    let mut transaction = harness.begin().await;
    harness.append(&mut transaction, &[due_event("a", 4)]).await.expect("accepted");
    assert!(harness.cancel(&mut transaction, ids[1]).await.expect("the store answers"));
    harness.rollback(transaction).await;
    assert!(cancel(&harness, ids[2]).await);
    move_due(&harness, 10).await;
    for id in ids.into_iter().chain([fresh_id()]) {
        assert!(!cancel(&harness, id).await);
    }
    assert_eq!(read_numbers(&harness).await, [1, 2]);
}

/// Cancelling frees the id, also of an event that the same transaction has appended.
pub async fn a_cancelled_id_can_be_given_another_time<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let id = fresh_id();
    append(&harness, &[later_event(id, "a", 1, FUTURE)]).await;
    let mut transaction = harness.begin().await;
    for number in [2, 3] {
        assert!(harness.cancel(&mut transaction, id).await.expect("the store answers"));
        let again = [later_event(id, "a", number, PAST)];
        harness.append(&mut transaction, &again).await.expect("the id is free");
    }
    harness.commit(transaction).await.expect("the commit succeeds");
    assert_eq!(move_due(&harness, 10).await, Moved { events: 1, next_due_in: None });
    assert_eq!(read_numbers(&harness).await, [3]);
}

/// A repeated id is refused or ignored, whichever of the two events names a time.
pub async fn an_id_is_unique_among_waiting_and_other_events<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let ids = append(&harness, &[event_with_id(fresh_id(), "a", 1), due_event("a", 2)]).await;
    for repeated in [
        [later_event(ids[0], "a", 3, PAST)],
        [later_event(ids[1], "a", 4, PAST)],
        [event_with_id(ids[1], "a", 5)],
    ] {
        let mut transaction = harness.begin().await;
        let refusal = match harness.append(&mut transaction, &repeated).await {
            Ok(_) => harness.commit(transaction).await.expect_err("the id is taken"),
            Err(error) => {
                harness.rollback(transaction).await;
                error
            }
        };
        assert_eq!(refusal.kind(), ErrorKind::Permanent);
        let mut transaction = harness.begin().await;
        harness.append_ignoring_repeats(&mut transaction, &repeated).await.expect("ignored");
        harness.commit(transaction).await.expect("the commit succeeds");
    }
    assert_eq!(move_due(&harness, 10).await, Moved { events: 1, next_due_in: None });
    assert_eq!(read_numbers(&harness).await, [1, 2]);
}

/// While its outcome is open, a cancellation holds back the due events of its key, and no others.
pub async fn an_open_cancellation_holds_back_only_its_key<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let ids = append(&harness, &[due_event("b", 1), due_event("a", 2), due_event("a", 3)]).await;
    let mut transaction = harness.begin().await;
    assert!(harness.cancel(&mut transaction, ids[1]).await.expect("the store answers"));
    if harness.features().writers != WriterConcurrency::OneAtATime {
        assert_eq!(move_due(&harness, 10).await.events, 1);
    }
    harness.rollback(transaction).await;
    move_due(&harness, 10).await;
    assert_eq!(read_numbers(&harness).await, [1, 2, 3]);
}

/// Two movers race a canceller: each event is either cancelled or moved once, in order.
pub async fn racing_moves_and_cancellations_agree<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let ids = append(&harness, &(0..40).map(|n| due_event("a", n)).collect::<Vec<_>>()).await;
    let move_all = || async {
        while move_due(&harness, 1).await.next_due_in.is_some() {
            tokio::task::yield_now().await;
        }
    };
    let cancel_some = async {
        let mut kept = Vec::new();
        for (number, id) in (0u64..).zip(ids) {
            if number % 4 != 3 || !cancel(&harness, id).await {
                kept.push(number);
            }
        }
        kept
    };
    let ((), (), kept) = tokio::join!(move_all(), move_all(), cancel_some);
    assert_eq!(read_numbers(&harness).await, kept);
}

/// A time is never dropped.
pub async fn a_batch_of_documents_honours_a_time_or_is_refused<H: StoreHarness>() {
    let harness = H::fresh(1).await;
    let store = harness.store();
    let events = vec![later_event(fresh_id(), "p", 1, FUTURE)];
    let batch = DocumentBatch { partition_key: "p".to_owned(), operations: Vec::new(), events };
    let answer = store.commit(batch.clone()).await;
    if store.can_delay_events() {
        answer.expect("saved");
        assert!(matches!(store.commit(batch).await, Err(DocumentError::Conflict { .. })));
        assert_eq!(get_later(&harness).count_later().await.expect("counted").waiting, 1);
    } else {
        let Err(DocumentError::Store(error)) = answer else { panic!("not refused: {answer:?}") };
        assert_eq!(error.kind(), ErrorKind::Unsupported);
    }
    assert!(read_numbers(&harness).await.is_empty());
}
