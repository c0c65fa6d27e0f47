//! Events that are larger than a partition's share of the budget.

use std::time::Duration;

use bytes::Bytes;
use postrider_conformance::samples::{event, key};
use postrider_core::limits::{BUDGET_BYTES, MAX_PAYLOAD_BYTES};
use postrider_core::{ErrorKind, Event, Key, NewEvent};
use postrider_sink_memory::Fault;

use crate::fixture::{Fixture, quick_retries};

/// Appends 40 large events over 20 keys, each followed by a small one. They share one payload.
fn append_large(fixture: &Fixture) -> Vec<postrider_core::EventId> {
    let payload = Bytes::from(vec![0; MAX_PAYLOAD_BYTES]);
    let pair = |n| {
        let name = format!("k{}", n % 20);
        let large = NewEvent::builder(key(&name), "t".parse()?, "T".parse()?);
        Ok([large.payload("a/b".parse()?, payload.clone()).build()?, event(&name, n)])
    };
    let pairs: postrider_core::Result<Vec<_>> = (0..40).map(pair).collect();
    fixture.store.append(&pairs.expect("valid").concat()).expect("append")
}

#[tokio::test(start_paused = true)]
async fn large_events_in_all_partitions_stay_within_the_budget_and_arrive_in_order() {
    let fixture = Fixture::new(8);
    let ids = append_large(&fixture);
    fixture.sink.hold();
    let relay = fixture.start_relay("a");
    tokio::time::sleep(Duration::from_secs(20)).await;
    let bytes: u64 = relay.status.snapshot().sinks.iter().map(|sink| sink.in_flight_bytes).sum();
    assert!((MAX_PAYLOAD_BYTES as u64..=BUDGET_BYTES as u64).contains(&bytes), "{bytes}");
    fixture.sink.release();
    fixture.wait_for_delivered(80).await;
    relay.stop().await;
    let arrived: Vec<Event> = fixture.sink.deliveries().into_iter().map(|one| one.event).collect();
    for n in 0..20 {
        let of_key = arrived.iter().filter(|event| *event.key() == key(&format!("k{n}")));
        assert!(of_key.map(Event::id).eq([0, 1, 40, 41].map(|at| ids[2 * n + at])), "k{n}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_event_that_keeps_failing_does_not_stop_other_partitions() {
    let fixture = Fixture::new(8);
    append_large(&fixture);
    fixture.sink.fail_key(key("k0"), Fault::Refuse(ErrorKind::Transient));
    let mut options = Fixture::sink_options();
    options.retry = quick_retries(u32::MAX);
    let relay = fixture.start_with(Fixture::options("a"), options);
    let partition = |key: &Key| postrider_core::key_hash(key) % 8;
    let is_elsewhere = |other: &Key| partition(other) != partition(&key("k0"));
    let expected = 4 * (0..20).filter(|n| is_elsewhere(&key(&format!("k{n}")))).count();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let arrived = fixture.sink.deliveries();
    assert_eq!(arrived.iter().filter(|one| is_elsewhere(one.event.key())).count(), expected);
    relay.stop().await;
}
