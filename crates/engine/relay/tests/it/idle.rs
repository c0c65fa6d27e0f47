//! What an idle relay asks of its store, and that it still notices every change.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::samples::{event, key};
use postrider_core::{
    ConsumerName, DeadLetterFilter, DeadLetters, Duty, DutyTurn, ErrorKind, FeedSource,
    LaterEvents, OnFailure, PartitionId, Position, Reader, Result, RetryPolicy, Source, StartFrom,
};
use postrider_sink_memory::Fault;
use postrider_store_memory::MemoryStore;

use crate::fixture::{Fixture, RunningRelay};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

const REFUSED: Fault = Fault::Refuse(ErrorKind::Permanent);

/// How often each call was made.
type Calls = Arc<Mutex<HashMap<&'static str, u32>>>;

fn count(calls: &Calls, name: &'static str) {
    *calls.lock().expect("no test panicked").entry(name).or_default() += 1;
}

/// A source whose lists of partitions are counted with the store's calls.
struct CountingSource {
    inner: Arc<FeedSource<MemoryStore>>,
    calls: Calls,
}

#[async_trait]
impl Source for CountingSource {
    fn identity(&self) -> String {
        self.inner.identity()
    }

    async fn partitions(&self, consumer: &ConsumerName) -> Result<Vec<PartitionId>> {
        count(&self.calls, "partitions");
        self.inner.partitions(consumer).await
    }

    fn later_events(&self) -> Option<Arc<dyn LaterEvents>> {
        self.inner.later_events()
    }

    async fn mark(&self, partition: &PartitionId) -> Result<Position> {
        self.inner.mark(partition).await
    }

    async fn has_passed(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        checkpoint: &Position,
        mark: &Position,
    ) -> Result<bool> {
        self.inner.has_passed(consumer, partition, checkpoint, mark).await
    }

    async fn work_on(&self, duty: Duty) -> Result<DutyTurn> {
        self.inner.work_on(duty).await
    }

    async fn open(
        &self,
        consumer: &ConsumerName,
        partition: &PartitionId,
        from: StartFrom,
    ) -> Result<Box<dyn Reader>> {
        self.inner.open(consumer, partition, from).await
    }
}

/// A relay whose store brings news with its heartbeats.
fn start_counting_relay(fixture: &Fixture, name: &str) -> (RunningRelay, Calls) {
    let calls = Calls::default();
    let counting = Arc::clone(&calls);
    let hook = move |call: Call| {
        let name = match call {
            Call::Checkpoint => "checkpoint",
            Call::Blocked => "blocked",
            Call::Park => "park",
            Call::Released => "released",
            Call::Leases => "leases",
            Call::Heartbeat => "heartbeat",
            Call::Other(name) => name,
        };
        count(&counting, name);
        (Duration::ZERO, None)
    };
    let heartbeats = HeartbeatMode::WithNews;
    let store = HookedStore { inner: fixture.store.clone(), hook: Arc::new(hook), heartbeats };
    let source = CountingSource { inner: fixture.source(), calls: Arc::clone(&calls) };
    let mut sink = Fixture::sink_options();
    sink.retry = RetryPolicy::default().on_failure(OnFailure::Skip);
    let relay = fixture.start_on(Arc::new(source), Arc::new(store), Fixture::options(name), sink);
    (relay, calls)
}

/// With eight partitions, at rest, one call for each renewal is all but the feed's own poll: two
/// queries a second must be enough for both.
#[tokio::test(start_paused = true)]
async fn an_idle_relay_asks_one_thing_for_each_renewal() {
    let fixture = Fixture::new(8);
    let (relay, calls) = start_counting_relay(&fixture, "a");
    fixture.append_dealt(100, 20);
    fixture.wait_for_delivered(100).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    calls.lock().expect("no test panicked").clear();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let mut made = calls.lock().expect("no test panicked").clone();
    let heartbeats = made.remove("heartbeat").expect("leases are renewed");
    assert!((39..=41).contains(&heartbeats), "{heartbeats} in a minute");
    let listed = made.remove("partitions").unwrap_or(0);
    assert!(listed <= 1, "{listed} lists of partitions in a minute");
    // The memory store's head moves with its clock, and the checkpoints follow it.
    made.remove("advance");
    assert!(made.is_empty(), "and nothing else: {made:?}");
    relay.stop().await;
}

/// A letter that holds nothing back may be sent again by a person, also while the relay rests.
#[tokio::test(start_paused = true)]
async fn a_relay_at_rest_hears_of_a_requeued_letter() {
    let fixture = Fixture::new(8);
    fixture.sink.fail_next(1, REFUSED);
    let (relay, calls) = start_counting_relay(&fixture, "a");
    fixture.append(&[event("k0", 0)]);
    fixture.wait_for_letters(1).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    calls.lock().expect("no test panicked").clear();
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(calls.lock().expect("no test panicked").get("released"), None, "it rests");
    let asked_at = fixture.clock.elapsed();
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeues");
    fixture.wait_for_letters(0).await;
    let took = fixture.clock.elapsed() - asked_at;
    assert!(took <= Duration::from_secs(3), "a renewal and a look later, not {took:?}");
    assert_eq!(fixture.first_arrivals("k0"), [0]);
    relay.stop().await;
}

/// Letters that hold a key back are looked for as ever: what a person decides takes effect soon.
#[tokio::test(start_paused = true)]
async fn a_key_that_waits_keeps_the_relay_looking() {
    let fixture = Fixture::new(2);
    fixture.sink.fail_key(key("k0"), REFUSED);
    let store = HookedStore {
        inner: fixture.store.clone(),
        hook: Arc::new(|_| (Duration::ZERO, None)),
        heartbeats: HeartbeatMode::WithNews,
    };
    let relay = fixture.start_on_store(store);
    fixture.append(&[event("k0", 0), event("k0", 1)]);
    fixture.wait_for_letters(2).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    fixture.sink.heal_key(&key("k0"));
    let first =
        DeadLetterFilter { ids: vec![fixture.dead_letters().await[0].id], ..Default::default() };
    fixture.store.skip(&first).await.expect("skips");
    // The one behind it is released by that, though nothing is requeued.
    fixture.wait_for_letters(1).await;
    assert_eq!(fixture.first_arrivals("k0"), [1]);
    relay.stop().await;
}

/// One that joins gets its share, and one that leaves is succeeded, as soon as without news.
#[tokio::test(start_paused = true)]
async fn a_relay_at_rest_hears_of_others_that_come_and_go() {
    let fixture = Fixture::new(8);
    let (first, _) = start_counting_relay(&fixture, "a");
    fixture.append_dealt(100, 20);
    fixture.wait_for_delivered(100).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let (second, _) = start_counting_relay(&fixture, "b");
    let joined_at = fixture.clock.elapsed();
    fixture
        .wait_until("the second has its half", |_| second.status.snapshot().partitions.len() == 4)
        .await;
    let took = fixture.clock.elapsed() - joined_at;
    assert!(took <= Duration::from_secs(3), "a renewal and a look later, not {took:?}");
    tokio::time::sleep(Duration::from_secs(60)).await;
    let left_at = fixture.clock.elapsed();
    second.stop().await;
    fixture
        .wait_until("the first has all", |_| first.status.snapshot().partitions.len() == 8)
        .await;
    let took = fixture.clock.elapsed() - left_at;
    assert!(took <= Duration::from_millis(500), "a planned hand-over, not {took:?}");
    first.stop().await;
}

#[tokio::test(start_paused = true)]
async fn leases_move_once_in_a_rolling_restart() {
    let fixture = Fixture::new(8);
    let (stays, calls) = start_counting_relay(&fixture, "stays");
    tokio::time::sleep(Duration::from_millis(1_010)).await;
    let take_releases = || calls.lock().expect("no test panicked").remove("release");
    for name in ["a", "z", "b"] {
        let (other, _) = start_counting_relay(&fixture, name);
        tokio::time::sleep(Duration::from_millis(5_203)).await;
        assert_eq!(take_releases(), Some(4), "{name} joined");
        other.stop().await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(take_releases(), None, "{name} left");
        assert_eq!(stays.status.snapshot().partitions.len(), 8);
    }
    stays.stop().await;
}
