//! How one failing part affects the others.
//!
//! Invariant: times are those of a virtual clock, so that they are exact.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{event, key, number};
use postrider_core::{Capabilities, DeadLetterFilter, DeadLetters, ErrorKind, Sink, key_hash};
use postrider_sink_memory::Fault;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

const MISSING: Fault = Fault::Refuse(ErrorKind::Throttled { retry_after: None });
const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);
const REFUSED: Fault = Fault::Refuse(ErrorKind::Permanent);
const BEAT: Duration = Duration::from_millis(100);

/// Appends an event of one key ten times a second.
async fn append_steadily(fixture: &Fixture, name: &str, seconds: u64) {
    for n in 0..seconds * 10 {
        fixture.append(&[event(name, n)]);
        sleep(BEAT).await;
    }
}

/// Starts a relay whose sink takes one event in a call, with room for about 2,000 events.
fn start_single_calls() -> (Fixture, RunningRelay) {
    let mut fixture = Fixture::new(1);
    let limits = Capabilities { max_batch_records: 1, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(limits);
    let mut options = Fixture::sink_options();
    options.budget_bytes = 4 << 20;
    let relay = fixture.start_with(Fixture::options("a"), options);
    (fixture, relay)
}

#[tokio::test(start_paused = true)]
async fn checkpoints_are_rarer_while_their_writes_are_slow() {
    let fixture = Fixture::new(1);
    let writes = Arc::new(AtomicU64::new(0));
    let took_ms = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&writes);
    let slow = Arc::clone(&took_ms);
    let hook = Arc::new(move |call| {
        let is_write = u64::from(call == Call::Other("advance"));
        counted.fetch_add(is_write, Ordering::Relaxed);
        (Duration::from_millis(is_write * slow.load(Ordering::Relaxed)), None)
    });
    let inner = fixture.store.clone();
    let relay =
        fixture.start_on_store(HookedStore { inner, hook, heartbeats: HeartbeatMode::Bare });
    for (ms, expected) in [(0, 150..=201), (20, 18..=21), (0, 150..=201)] {
        took_ms.store(ms, Ordering::Relaxed);
        append_steadily(&fixture, "a", 20).await;
        writes.store(0, Ordering::Relaxed);
        append_steadily(&fixture, "a", 20).await;
        let writes = writes.load(Ordering::Relaxed);
        assert!(expected.contains(&writes), "{writes} writes of {ms} ms in 20 s");
    }
    relay.stop().await;
    assert_eq!(fixture.pending().await, 0);
}

/// The other partition's confirmations keep the sink from counting as away.
#[tokio::test(start_paused = true)]
async fn an_open_circuit_probes_beside_a_call_that_hangs_while_other_partitions_flow() {
    let fixture = Fixture::new(2);
    let names = (0..99).map(|n| format!("k{n}"));
    let (own, other): (Vec<_>, Vec<_>) =
        names.partition(|name| key_hash(&key(name)).is_multiple_of(2));
    let relay = fixture.start_relay("a");
    fixture.append(&[event(&own[0], 0)]);
    fixture.wait_for_delivered(1).await;
    fixture.sink.set_latency(Duration::from_secs(3_600));
    fixture.append(&[event(&own[0], 1)]);
    fixture.wait_until("a call hangs", |_| relay.status.snapshot().sinks[0].calls == 2).await;
    sleep(BEAT).await;
    fixture.sink.set_latency(Duration::ZERO);
    fixture.sink.fail_next(3, TROUBLE);
    fixture.append(&[event(&own[1], 2), event(&own[2], 3), event(&own[3], 4)]);
    fixture.wait_until("three keys fail", |_| relay.status.snapshot().sinks[0].failures == 3).await;
    let mut seconds = 0;
    while fixture.first_arrivals(&own[3]).is_empty() && seconds < 60 {
        append_steadily(&fixture, &other[0], 1).await;
        seconds += 1;
    }
    assert!(seconds <= 2, "the partition stood still for {seconds} s");
    assert_eq!(fixture.first_arrivals(&own[0]), [0], "the call still hangs");
    relay.kill().await;
}

/// Twenty new keys a second need more retries than the forty calls a second that failing ones get.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn retries_that_queue_for_a_call_never_fill_the_memory_of_the_others() {
    const KEYS: u64 = 3_000;
    let (fixture, relay) = start_single_calls();
    let mut most_behind = 0;
    for n in 0..KEYS {
        let name = format!("k{n}");
        fixture.sink.fail_key(key(&name), MISSING);
        fixture.append(&[event(&name, n), event("good", n)]);
        sleep(BEAT / 2).await;
        most_behind = most_behind.max(n + 1 - fixture.sink.delivered());
    }
    assert!(most_behind <= 10, "{most_behind} events of a healthy key waited");
    for n in 0..KEYS {
        fixture.append(&[event(&format!("k{n}"), KEYS + n)]);
        fixture.sink.heal_key(&key(&format!("k{n}")));
    }
    fixture.wait_for_delivered(3 * KEYS).await;
    relay.stop().await;
    let mut seen = HashSet::new();
    for one in fixture.sink.deliveries().iter().filter(|one| one.event.key().as_str() != "good") {
        let is_first = number(&one.event) < KEYS;
        assert_eq!(seen.insert(one.event.key().clone()), is_first, "{:?}", one.event.key());
    }
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn retries_that_queue_after_an_outage_are_not_set_aside() {
    let (fixture, relay) = start_single_calls();
    fixture.sink.set_latency(BEAT);
    fixture.sink.set_outage(Some(TROUBLE));
    fixture.append_dealt(4_000, 200);
    sleep(Duration::from_secs(900)).await;
    fixture.sink.set_outage(None);
    fixture.wait_for_delivered(4_000).await;
    assert_eq!(relay.status.snapshot().sinks[0].parked, 0);
    relay.stop().await;
}

/// Many keys fail, or one key with many letters. The healthy key's letters lie among theirs.
#[tokio::test(start_paused = true)]
async fn released_letters_that_keep_failing_hold_back_no_others() {
    const EVENTS: u64 = 1_500;
    for keys in [1, 500] {
        let fixture = Fixture::new(1);
        let fail_all =
            |fault| (0..keys).for_each(|n| fixture.sink.fail_key(key(&format!("k{n}")), fault));
        fail_all(REFUSED);
        fixture.sink.fail_key(key("good"), REFUSED);
        for n in 0..EVENTS {
            fixture.append(&[event(&format!("k{}", n % keys), n)]);
            if n % 300 == 299 {
                fixture.append(&[event("good", n / 300)]);
            }
        }
        let relay = fixture.start_relay("a");
        fixture
            .wait_until("all are parked", |_| relay.status.snapshot().sinks[0].parked == EVENTS + 5)
            .await;
        fail_all(MISSING);
        fixture.sink.heal_key(&key("good"));
        fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeues");
        let mut seconds = 0;
        let mut most = 0;
        while fixture.first_arrivals("good").len() < 5 && seconds < 600 {
            append_steadily(&fixture, "other", 1).await;
            seconds += 1;
            most = most.max(relay.status.snapshot().sinks[0].outstanding);
        }
        assert!(seconds <= 20, "the letters waited {seconds} s behind {keys} keys");
        assert!(most <= 520, "{most} events were in memory");
        assert_eq!(fixture.first_arrivals("good"), [0, 1, 2, 3, 4]);
        // The destination comes back in the middle of a sweep.
        let before = fixture.sink.delivered();
        (0..keys).for_each(|n| fixture.sink.heal_key(&key(&format!("k{n}"))));
        fixture.wait_for_delivered(before + EVENTS).await;
        relay.stop().await;
        fixture.assert_all_in_order(EVENTS, keys);
        assert_eq!(fixture.count_duplicates(), 0);
    }
}
