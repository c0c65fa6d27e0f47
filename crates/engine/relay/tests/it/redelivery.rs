//! What is sent again after a failed call or a crash, and in which order.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{consumer, event};
use postrider_core::{Capabilities, Checkpoints, ErrorKind, PartitionId, Sink};
use postrider_sink_memory::{Fault, MemorySink};

use crate::fixture::{Fixture, SINK};

const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);

/// The broker takes the first k of ten, then refuses; the relay dies there.
#[tokio::test(start_paused = true)]
async fn whatever_part_of_a_batch_was_taken_the_rest_arrives_in_order() {
    for taken in 0..=10u64 {
        let fixture = Fixture::new(1);
        let events: Vec<_> = (0..10).map(|n| event("k0", n)).collect();
        fixture.append(&events);
        let ids: Vec<_> = {
            let partition = PartitionId::numbered(0, 1);
            let start = postrider_core::Position::START;
            let page = postrider_core::Feed::read(
                &fixture.store,
                &partition,
                &start,
                postrider_core::BatchLimit { records: 100, bytes: 1 << 20 },
            );
            let entries = page.await.expect("readable").entries;
            entries
                .iter()
                .filter_map(|entry| match entry {
                    postrider_core::Entry::Record(record) => Some(record.event.id()),
                    postrider_core::Entry::Malformed(_) => None,
                })
                .collect()
        };
        if let Some(refused) = ids.get(usize::try_from(taken).expect("small")) {
            fixture.sink.fail_event(*refused, 1_000, TROUBLE);
        }
        let relay = fixture.start_relay("a");
        fixture.wait_for_delivered(taken).await;
        relay.kill().await;
        let fresh = Fixture { sink: MemorySink::new(Arc::clone(&fixture.clock)), ..fixture };
        let relay = fresh.start_relay("b");
        fresh.wait_until("nothing is left", |fixture| fixture.sink.delivered() >= 10 - taken).await;
        relay.stop().await;
        let mut arrived = fresh.first_arrivals("k0");
        // What the first broker had confirmed durably may be missing here, and nothing else.
        assert!(arrived.len() as u64 >= 10 - taken, "taken {taken}: {arrived:?}");
        let expected: Vec<u64> = (10 - arrived.len() as u64..10).collect();
        arrived.sort_unstable();
        assert_eq!(arrived, expected, "taken {taken}");
    }
}

/// A batch that failed is sent again before anything newer of its keys.
#[tokio::test(start_paused = true)]
async fn a_failed_batch_is_never_overtaken_by_a_newer_one() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_next(25, TROUBLE);
    let relay = fixture.start_relay("a");
    for round in 0..20 {
        let events: Vec<_> = (0..10).map(|n| event(&format!("k{n}"), round * 10 + n)).collect();
        fixture.append(&events);
        tokio::time::sleep(Duration::from_millis(13)).await;
    }
    fixture.wait_for_delivered(200).await;
    relay.stop().await;
    fixture.assert_all_in_order(200, 10);
    assert_eq!(fixture.count_duplicates(), 0);
}

/// A broker's "duplicate" counts as confirmed.
#[tokio::test(start_paused = true)]
async fn a_duplicate_counts_as_confirmed() {
    let mut fixture = Fixture::new(1);
    let window = Some(Duration::from_secs(600));
    let dedup = Capabilities { dedup_window: window, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(dedup);
    fixture.sink.fail_next(10, Fault::LoseConfirm);
    fixture.append_dealt(50, 50);
    let relay = fixture.start_relay("a");
    let status = relay.status.clone();
    fixture.wait_until("all are confirmed", |_| status.snapshot().sinks[0].published == 50).await;
    assert_eq!(relay.status.snapshot().sinks[0].duplicates, 10);
    relay.stop().await;
    assert_eq!(fixture.sink.delivered(), 50);
    assert_eq!(fixture.pending().await, 0);
}

/// After an error and a restart only what was in flight is sent again.
#[tokio::test(start_paused = true)]
async fn a_restart_repeats_only_what_was_above_the_checkpoint() {
    let fixture = Fixture::new(1);
    let relay = fixture.start_relay("a");
    fixture.append_dealt(1_000, 10);
    fixture.wait_for_delivered(1_000).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.append_dealt(50, 10);
    fixture.wait_for_delivered(1_050).await;
    relay.kill().await;
    let checkpoint = fixture
        .store
        .checkpoint(&consumer(SINK), &PartitionId::numbered(0, 1))
        .await
        .expect("answers")
        .expect("written a second ago");
    let above = 1_050 - checkpoint.published;
    let relay = fixture.start_relay("b");
    let status = relay.status.clone();
    fixture
        .wait_until("the rest is confirmed", |_| status.snapshot().sinks[0].published == above)
        .await;
    relay.stop().await;
    assert!(above <= 50, "{above} above the checkpoint");
    assert_eq!(fixture.count_duplicates() as u64, above);
}
