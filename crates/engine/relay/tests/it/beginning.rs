//! Where a new sink starts, and that it gets every later event.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{consumer, event};
use postrider_core::{ErrorKind, RetentionPolicy, StartFrom};
use postrider_relay::{Relay, Retain, SinkOptions};
use postrider_sink_memory::{Fault, MemorySink};

use crate::fixture::{Fixture, RunningRelay, SharedSink, start};

const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);

fn start_with_two_sinks(
    fixture: &Fixture,
    name: &str,
    other: &MemorySink,
    retention: Option<Retain>,
) -> RunningRelay {
    let mut options = Fixture::options(name);
    options.retention = retention;
    let relay = Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), options)
        .clock(Arc::clone(&fixture.clock))
        .sink(Fixture::sink_options(), Arc::new(SharedSink(fixture.sink.clone())))
        .sink(SinkOptions::new(consumer("other")), Arc::new(SharedSink(other.clone())))
        .build()
        .expect("valid");
    start(relay)
}

/// A sink that begins at "now" and is down at first gets what came meanwhile, over a restart too.
#[tokio::test(start_paused = true)]
async fn a_sink_that_begins_now_loses_nothing_to_a_restart_before_its_first_confirmation() {
    let fixture = Fixture::new(1);
    fixture.append(&[event("k0", 0)]);
    fixture.sink.set_outage(Some(TROUBLE));
    let mut options = Fixture::sink_options();
    options.from = StartFrom::Now;
    let relay = fixture.start_with(Fixture::options("a"), options.clone());
    tokio::time::sleep(Duration::from_secs(5)).await;
    fixture.append(&[event("k0", 1), event("k0", 2)]);
    tokio::time::sleep(Duration::from_secs(5)).await;
    relay.stop().await;
    fixture.append(&[event("k0", 3)]);
    fixture.sink.set_outage(None);
    let relay = fixture.start_with(Fixture::options("b"), options);
    tokio::time::sleep(Duration::from_secs(5)).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k0"), [1, 2, 3]);
}

/// The same for a sink that had nothing to do before the restart.
#[tokio::test(start_paused = true)]
async fn a_sink_that_begins_now_loses_nothing_to_a_restart_before_its_first_event() {
    let fixture = Fixture::new(1);
    fixture.append(&[event("k0", 0)]);
    let mut options = Fixture::sink_options();
    options.from = StartFrom::Now;
    let relay = fixture.start_with(Fixture::options("a"), options.clone());
    tokio::time::sleep(Duration::from_secs(5)).await;
    relay.stop().await;
    fixture.append(&[event("k0", 1)]);
    let relay = fixture.start_with(Fixture::options("b"), options);
    tokio::time::sleep(Duration::from_secs(5)).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k0"), [1]);
}

/// Retention waits for a sink that was never up, as for one that was.
#[tokio::test(start_paused = true)]
async fn retention_waits_for_a_sink_that_has_not_confirmed_anything_yet() {
    let fixture = Fixture::new(1);
    let other = MemorySink::new(Arc::clone(&fixture.clock));
    other.set_outage(Some(TROUBLE));
    fixture.append_dealt(2_000, 10);
    let policy = RetentionPolicy { keep: Duration::from_secs(60), batch: 100, dry_run: false };
    let retain = Retain { every: Duration::from_secs(1), policy };
    let relay = start_with_two_sinks(&fixture, "a", &other, Some(retain));
    tokio::time::sleep(Duration::from_secs(600)).await;
    relay.stop().await;
    other.set_outage(None);
    let relay = start_with_two_sinks(&fixture, "b", &other, None);
    tokio::time::sleep(Duration::from_secs(60)).await;
    relay.stop().await;
    assert_eq!((fixture.sink.delivered(), other.delivered()), (2_000, 2_000));
}

/// After the partitions were raised, a sink that was behind follows into the new ones, too.
#[tokio::test(start_paused = true)]
async fn a_sink_that_is_behind_follows_into_raised_partitions() {
    let fixture = Fixture::new(1);
    let other = MemorySink::new(Arc::clone(&fixture.clock));
    let relay = start_with_two_sinks(&fixture, "a", &other, None);
    fixture.append_dealt(100, 10);
    fixture.wait_for_delivered(100).await;
    other.set_outage(Some(TROUBLE));
    let more: Vec<_> = (100..200).map(|n| event(&format!("k{}", n % 10), n)).collect();
    fixture.append(&more);
    fixture.store.raise_partitions(2).expect("a multiple");
    let more: Vec<_> = (200..300).map(|n| event(&format!("k{}", n % 10), n)).collect();
    fixture.append(&more);
    fixture.wait_for_delivered(300).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    other.set_outage(None);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(other.delivered(), 300, "the other sink follows");
    relay.stop().await;
    let other = Fixture { sink: other, ..fixture };
    other.assert_all_in_order(300, 10);
}

/// After a `Fenced` error, the relay gives up the partition and acquires it again.
#[tokio::test(start_paused = true)]
async fn a_fenced_sink_beside_another_comes_back() {
    let fixture = Fixture::new(1);
    let other = MemorySink::new(Arc::clone(&fixture.clock));
    other.fail_next(1, Fault::Refuse(ErrorKind::Fenced));
    let relay = start_with_two_sinks(&fixture, "a", &other, None);
    fixture.append_dealt(100, 10);
    fixture.wait_for_delivered(100).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    relay.stop().await;
    let other = Fixture { sink: other, ..fixture };
    other.assert_all_in_order(100, 10);
}

/// "Now" and a time mean the same after the partitions were raised: nothing older comes.
#[tokio::test(start_paused = true)]
async fn a_start_is_kept_over_partitions_that_were_raised_before() {
    for from_time in [false, true] {
        let fixture = Fixture::new(1);
        for (round, count) in [2, 4].into_iter().enumerate() {
            fixture.append_dealt(20 * (round as u64 + 1), 10);
            fixture.store.raise_partitions(count).expect("a multiple");
            tokio::time::sleep(Duration::from_secs(10)).await;
        }
        let old: Vec<_> = (0..10).map(|n| event(&format!("k{n}"), 500 + n)).collect();
        fixture.append(&old);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let mut options = Fixture::sink_options();
        options.from =
            if from_time { StartFrom::Time(fixture.clock.now()) } else { StartFrom::Now };
        let relay = fixture.start_with(Fixture::options("a"), options);
        tokio::time::sleep(Duration::from_secs(10)).await;
        let new: Vec<_> = (0..10).map(|n| event(&format!("k{n}"), 1_000 + n)).collect();
        fixture.append(&new);
        tokio::time::sleep(Duration::from_secs(10)).await;
        relay.stop().await;
        for n in 0..10 {
            assert_eq!(fixture.first_arrivals(&format!("k{n}")), [1_000 + n], "time: {from_time}");
        }
    }
}
