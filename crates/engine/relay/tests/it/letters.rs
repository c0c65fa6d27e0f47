//! Dead letters under way: released, refused again, and beside a database in trouble.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{event, key, number, sized_event};
use postrider_core::{
    Capabilities, Chain, Checkpoints, DeadLetterFilter, DeadLetters, Error, ErrorKind, NewEvent,
    Outcome, Publish, Record, Sink,
};
use postrider_relay::Relay;
use postrider_sink_memory::Fault;

use crate::fixture::{Fixture, RunningRelay, SharedSink, start};
use crate::hooked::{Call, HeartbeatMode, Hook, HookedStore};

const REFUSED: Fault = Fault::Refuse(ErrorKind::Permanent);
const TROUBLE: Fault = Fault::Refuse(ErrorKind::Transient);

fn filter_by_key(name: &str) -> DeadLetterFilter {
    DeadLetterFilter { key: Some(key(name)), ..Default::default() }
}

fn start_hooked_relay(fixture: &Fixture, hook: Arc<Hook>) -> RunningRelay {
    let mut sink = Fixture::sink_options();
    sink.budget_bytes = 4 * 1024 * 1024;
    let store = Arc::new(HookedStore {
        inner: fixture.store.clone(),
        hook,
        heartbeats: HeartbeatMode::Bare,
    });
    fixture.start_on(fixture.source(), store, Fixture::options("a"), sink)
}

/// A sink that, like a broker's, reports the size limit that it learned when it connected.
struct CachedLimitSink {
    inner: SharedSink,
    limit: AtomicU64,
    actual: AtomicU64,
}

#[async_trait::async_trait]
impl Sink for CachedLimitSink {
    fn capabilities(&self) -> Capabilities {
        let limit = usize::try_from(self.limit.load(Ordering::SeqCst)).expect("a limit");
        Capabilities { max_event_bytes: Some(limit), ..self.inner.capabilities() }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let limit = self.actual.load(Ordering::SeqCst);
        self.limit.store(limit, Ordering::SeqCst);
        let large = |record: &Record| record.event.payload().len() as u64 > limit;
        if batch.records().iter().any(large) {
            return vec![Outcome::Failed(Error::permanent("too large"))];
        }
        self.inner.publish(batch).await
    }

    async fn check(&self) -> postrider_core::Result<()> {
        Ok(())
    }

    async fn close(&self) -> postrider_core::Result<()> {
        Ok(())
    }
}

/// The event is delivered without another event being sent first, and without a restart.
#[tokio::test(start_paused = true)]
async fn an_oversize_event_flows_when_it_is_requeued_after_the_limit_was_raised() {
    let fixture = Fixture::new(1);
    let sink = Arc::new(CachedLimitSink {
        inner: SharedSink(fixture.sink.clone()),
        limit: AtomicU64::new(1_000),
        actual: AtomicU64::new(1_000),
    });
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::clone(&sink) as Arc<dyn Sink>)
            .build()
            .expect("valid options");
    let relay = start(relay);
    fixture.append(&[sized_event("a", 1, 2_000), event("a", 2)]);
    fixture.wait_for_letters(2).await;
    fixture.store.requeue(&filter_by_key("a")).await.expect("requeues");
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(fixture.dead_letters().await.len(), 2, "it is still too large");
    sink.actual.store(4_000, Ordering::SeqCst);
    fixture.store.requeue(&filter_by_key("a")).await.expect("requeues");
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("a"), [1, 2]);
}

/// A released letter that fails again and again does not hold up other keys' letters, also when
/// nothing else is delivered.
#[tokio::test(start_paused = true)]
async fn a_released_letter_that_still_fails_holds_up_no_other_key() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("k0"), REFUSED);
    fixture.sink.fail_key(key("k1"), REFUSED);
    fixture.append(&[event("k0", 0), event("k1", 1), event("k0", 2), event("k1", 3)]);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(4).await;
    fixture.sink.fail_key(key("k0"), TROUBLE);
    fixture.store.requeue(&filter_by_key("k0")).await.expect("requeues");
    tokio::time::sleep(Duration::from_secs(60)).await;
    fixture.sink.heal_key(&key("k1"));
    fixture.store.requeue(&filter_by_key("k1")).await.expect("requeues");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(fixture.first_arrivals("k1"), [1, 3]);
    fixture.sink.heal_key(&key("k0"));
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k0"), [0, 2]);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_attempt_at_a_letter_counts_once() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("k0"), REFUSED);
    fixture.append(&[event("k0", 0)]);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(1).await;
    for attempts in 2..6 {
        fixture.store.requeue(&filter_by_key("k0")).await.expect("requeues");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(fixture.dead_letters().await[0].attempts, attempts);
    }
    relay.stop().await;
}

/// A person requeues a skipped letter just as another key is parked: the parked key still waits.
#[tokio::test(start_paused = true)]
async fn a_key_parked_beside_a_requeued_one_is_not_overtaken() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_next(1, REFUSED);
    let slow = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&slow);
    let looks = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&looks);
    let relay = start_hooked_relay(
        &fixture,
        Arc::new(move |call| {
            let slow = call == Call::Released && seen.load(Ordering::Relaxed);
            counted.fetch_add(u64::from(slow), Ordering::Relaxed);
            (if slow { Duration::from_millis(300) } else { Duration::ZERO }, None)
        }),
    );
    fixture.append(&[event("skipped", 0)]);
    fixture.wait_for_letters(1).await;
    fixture.store.skip(&filter_by_key("skipped")).await.expect("skips");
    // The pipeline learns that nothing is held back.
    tokio::time::sleep(Duration::from_secs(5)).await;
    slow.store(true, Ordering::Relaxed);
    fixture.store.requeue(&filter_by_key("skipped")).await.expect("requeues");
    let before = looks.load(Ordering::Relaxed);
    fixture.wait_until("a look is under way", |_| looks.load(Ordering::Relaxed) > before).await;
    fixture.sink.fail_key(key("poison"), REFUSED);
    fixture.append(&[event("poison", 1)]);
    fixture.wait_for_letters(2).await;
    fixture.sink.heal_key(&key("poison"));
    fixture.wait_for_letters(1).await;
    fixture.append(&[event("poison", 2)]);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(fixture.first_arrivals("poison").is_empty(), "2 waits behind 1");
    fixture.store.requeue(&filter_by_key("poison")).await.expect("requeues");
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("poison"), [1, 2]);
}

/// While letters can't be written, what waits to be written counts towards the budget.
#[tokio::test(start_paused = true)]
async fn letters_that_can_not_be_written_fill_the_budget_too() {
    let fixture = Fixture::new(1);
    fixture.sink.set_outage(Some(REFUSED));
    let events: Vec<NewEvent> =
        (0..100).map(|n| sized_event(&format!("k{n}"), n, 512 * 1024)).collect();
    fixture.append(&events);
    let full = Arc::new(AtomicBool::new(true));
    let seen = Arc::clone(&full);
    let relay = start_hooked_relay(
        &fixture,
        Arc::new(move |call| {
            let error = (call == Call::Park && seen.load(Ordering::Relaxed))
                .then(|| Error::transient("the disk is full"));
            (Duration::ZERO, error)
        }),
    );
    tokio::time::sleep(Duration::from_secs(600)).await;
    let refused = relay.status.snapshot().sinks[0].failures;
    assert!(refused <= 16, "{refused} events of 512 KiB are in memory; the budget is 4 MiB");
    full.store(false, Ordering::Relaxed);
    fixture.wait_for_letters(100).await;
    relay.stop().await;
}

/// A database that asks for patience is asked again, not given up.
#[tokio::test(start_paused = true)]
async fn a_throttling_database_halts_no_sink() {
    for busy in [Call::Checkpoint, Call::Blocked, Call::Park] {
        let fixture = Fixture::new(1);
        fixture.sink.fail_next(1, REFUSED);
        fixture.append(&[event("k0", 0), event("k1", 1)]);
        let left = AtomicU64::new(3);
        let relay = start_hooked_relay(
            &fixture,
            Arc::new(move |call| {
                let struck = call == busy
                    && left
                        .try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
                        .is_ok();
                let kind = ErrorKind::Throttled { retry_after: Some(Duration::from_millis(200)) };
                (Duration::ZERO, struck.then(|| Error::new(kind, "too many requests")))
            }),
        );
        fixture.wait_for_letters(1).await;
        fixture.append(&[event("k1", 2)]);
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert_eq!(fixture.first_arrivals("k1"), [1, 2], "{busy:?}");
        relay.stop().await;
    }
}

/// While one call tries whether the sink is back, a stop is not held up beyond its time-out.
#[tokio::test(start_paused = true)]
async fn a_stop_during_a_probe_keeps_to_the_drain_timeout() {
    let mut fixture = Fixture::new(1);
    let one =
        Capabilities { chain: Chain::One, max_batch_records: 1, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(one);
    fixture.sink.set_outage(Some(TROUBLE));
    fixture.append_dealt(50, 50);
    let mut options = Fixture::options("a");
    options.drain_timeout = Duration::from_millis(300);
    let relay = fixture.start_with(options, Fixture::sink_options());
    tokio::time::sleep(Duration::from_secs(60)).await;
    fixture.sink.hold();
    fixture.wait_until("the probe hangs", |fixture| fixture.sink.waiting_calls() == 1).await;
    let stopping = fixture.clock.elapsed();
    relay.stop().await;
    let took = fixture.clock.elapsed() - stopping;
    assert!(took <= Duration::from_millis(500), "stopped after {took:?}");
}

/// A stop during an outage does not wait for the sink: the gaps below confirmed events are set
/// aside.
#[tokio::test(start_paused = true)]
async fn a_stop_during_an_outage_is_quick_and_repeats_nothing() {
    let mut fixture = Fixture::new(1);
    let one =
        Capabilities { chain: Chain::One, max_batch_records: 1, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(one);
    fixture.sink.fail_key(key("k0"), TROUBLE);
    fixture.append_dealt(50, 50);
    let relay = fixture.start_relay("a");
    fixture.wait_for_delivered(49).await;
    fixture.sink.set_outage(Some(TROUBLE));
    fixture.append_dealt(50, 50);
    tokio::time::sleep(Duration::from_secs(180)).await;
    let stopping = fixture.clock.elapsed();
    relay.stop().await;
    let took = fixture.clock.elapsed() - stopping;
    assert!(took <= Duration::from_millis(500), "stopped after {took:?}");
    fixture.sink.set_outage(None);
    fixture.sink.heal_key(&key("k0"));
    let relay = fixture.start_relay("b");
    fixture.wait_for_delivered(100).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    relay.stop().await;
    assert_eq!((fixture.sink.delivered(), fixture.count_duplicates()), (100, 0));
}

/// Released dead letters are read less often if that is slow, as with a long backlog.
#[tokio::test(start_paused = true)]
async fn looking_for_released_letters_takes_a_small_part_of_the_time() {
    let fixture = Fixture::new(1);
    let looks = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&looks);
    let hook = move |call| {
        let dear = call == Call::Released;
        counted.fetch_add(u64::from(dear), Ordering::Relaxed);
        (if dear { Duration::from_millis(500) } else { Duration::ZERO }, None)
    };
    let relay = start_hooked_relay(&fixture, Arc::new(hook));
    tokio::time::sleep(Duration::from_secs(600)).await;
    let looks = looks.load(Ordering::Relaxed);
    assert!((30..=120).contains(&looks), "{looks} looks of half a second in ten minutes");
    relay.stop().await;
}

/// A stop reaches the workers at once, also while the coordinator waits for the database.
#[tokio::test(start_paused = true)]
async fn a_stop_does_not_wait_for_a_slow_database_to_reach_the_workers() {
    let fixture = Fixture::new(2);
    let slow = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&slow);
    let asked = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&asked);
    let hook = move |call| {
        let slow = call == Call::Leases && seen.load(Ordering::Relaxed);
        flag.fetch_or(slow, Ordering::Relaxed);
        (if slow { Duration::from_secs(20) } else { Duration::ZERO }, None)
    };
    let relay = start_hooked_relay(&fixture, Arc::new(hook));
    let status = relay.status.clone();
    fixture.wait_until("it works", |_| status.snapshot().partitions.len() == 2).await;
    // Another relay takes a share, so that this one keeps looking at the leases.
    let other = fixture.start_relay("b");
    fixture.wait_until("shared", |_| status.snapshot().partitions.len() == 1).await;
    slow.store(true, Ordering::Relaxed);
    fixture.wait_until("the database is slow", |_| asked.load(Ordering::Relaxed)).await;
    let stopping = fixture.clock.elapsed();
    let watch = fixture.wait_until("it hands over", |_| status.snapshot().partitions.is_empty());
    let watched = async {
        watch.await;
        fixture.clock.elapsed() - stopping
    };
    let ((), took) = tokio::join!(relay.stop(), watched);
    assert!(took <= Duration::from_millis(200), "handed over after {took:?}");
    other.stop().await;
}

/// A key that fails on and on keeps the checkpoint back, but not another key's requeued letters.
#[tokio::test(start_paused = true)]
async fn a_failing_key_below_them_holds_up_no_released_letters() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("k0"), TROUBLE);
    fixture.sink.fail_key(key("k1"), REFUSED);
    fixture.append(&[event("k0", 0), event("k1", 1), event("k0", 2), event("k1", 3)]);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    fixture.sink.heal_key(&key("k1"));
    fixture.store.requeue(&filter_by_key("k1")).await.expect("requeues");
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(fixture.first_arrivals("k1"), [1, 3]);
    fixture.sink.heal_key(&key("k0"));
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k0"), [0, 2]);
    assert_eq!(fixture.count_duplicates(), 0);
}

/// The crash comes after an event is parked, and before the checkpoint covers the earlier ones.
#[tokio::test(start_paused = true)]
async fn events_that_are_read_again_do_not_follow_a_later_dead_letter_of_their_key() {
    let fixture = Fixture::new(1);
    // This key holds the checkpoint through both crashes.
    fixture.sink.fail_key(key("slow"), TROUBLE);
    fixture.append(&[event("slow", 0), event("k", 1), event("k", 2)]);
    let relay = fixture.start_relay("a");
    fixture.wait_for_delivered(2).await;
    fixture.sink.fail_key(key("k"), REFUSED);
    fixture.append(&[event("k", 3), event("k", 4)]);
    fixture.wait_for_letters(2).await;
    relay.kill().await;
    let relay = fixture.start_relay("b");
    tokio::time::sleep(Duration::from_secs(7)).await;
    relay.kill().await;
    fixture.sink.heal_key(&key("slow"));
    fixture.sink.heal_key(&key("k"));
    fixture.append(&[event("k", 5)]);
    let relay = fixture.start_relay("c");
    fixture.wait_for_delivered(3).await;
    fixture.store.requeue(&filter_by_key("k")).await.expect("requeued");
    fixture.wait_for_letters(0).await;
    let deliveries = fixture.sink.deliveries();
    let own = deliveries.iter().filter(|one| one.event.key().as_str() == "k");
    assert_eq!(Vec::from_iter(own.map(|one| number(&one.event))), [1, 2, 3, 4, 5]);
    relay.stop().await;
    let progress = fixture.store.progress().await.expect("the memory store answers");
    assert_eq!(progress[0].checkpoint.published, 6, "each event counts once");
}

/// The second relay removes the dead letters that repeat confirmed events, but its checkpoint then
/// fails: twice, or until the relay crashes.
#[tokio::test(start_paused = true)]
async fn events_that_are_read_again_count_once_although_the_checkpoint_fails() {
    for failures in [2, u64::MAX] {
        let fixture = Fixture::new(1);
        fixture.sink.fail_key(key("slow"), TROUBLE);
        fixture.append(&[event("slow", 0), event("k", 1), event("k", 2)]);
        let relay = fixture.start_relay("first");
        fixture.wait_for_delivered(2).await;
        fixture.sink.fail_key(key("k"), REFUSED);
        fixture.append(&[event("k", 3)]);
        fixture.wait_for_letters(1).await;
        relay.kill().await;
        fixture.sink.heal_key(&key("slow"));
        fixture.sink.heal_key(&key("k"));
        let attempts = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&attempts);
        let hook = move |call| {
            let fails = call == Call::Other("advance")
                && counted.fetch_add(1, Ordering::Relaxed) < failures;
            (Duration::ZERO, fails.then(|| Error::transient("the database is away")))
        };
        let relay = start_hooked_relay(&fixture, Arc::new(hook));
        fixture.wait_until("a third attempt", |_| attempts.load(Ordering::Relaxed) > 2).await;
        relay.kill().await;
        let relay = fixture.start_relay("third");
        fixture.store.requeue(&filter_by_key("k")).await.expect("requeued");
        fixture.wait_for_letters(0).await;
        relay.stop().await;
        assert_eq!(fixture.first_arrivals("k"), [1, 2, 3]);
        let progress = fixture.store.progress().await.expect("the memory store answers");
        assert_eq!(progress[0].checkpoint.published, 4, "after {failures} failures");
    }
}
