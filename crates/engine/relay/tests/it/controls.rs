//! Relays obey the operators' controls, and sinks are replaced while they run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use postrider_conformance::samples::{consumer, event, group, number, relay};
use postrider_core::{
    Action, BatchLimit, Control, DeadLetterFilter, DeadLetterState, DeadLetters, Error, ErrorKind,
    EventId, Feed, Key, Leases, OnFailure, PartitionId, Position, RelayStore, Sink,
};
use postrider_relay::{Relay, SinkOptions};
use postrider_sink_memory::{Fault, MemorySink};
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay, SINK, SharedSink, start};
use crate::hooked::{Call, HeartbeatMode, HookedStore};

/// Longer than any relay needs to obey.
const OBEY: Duration = Duration::from_secs(3);
const MINUTE: Duration = Duration::from_secs(60);

/// Makes `controls` the controls in force.
async fn set(fixture: &Fixture, controls: &[Control]) {
    let actor = "ann".to_owned();
    let verb = "test".to_owned();
    let reason = "why".to_owned();
    let action = Action { actor, verb, detail: String::new(), reason };
    let store = RelayStore::from(Arc::new(fixture.store.clone()));
    store.record(&action, &|old| !controls.contains(old), controls).await.expect("recorded");
}

fn pause(partition: Option<PartitionId>) -> Control {
    Control::Pause { sink: consumer(SINK), partition }
}

fn key(name: &str) -> Key {
    Key::new(name).expect("a key")
}

/// Appends the events `numbers` to ten keys, one every 10 ms.
async fn append_slowly(fixture: &Fixture, numbers: std::ops::Range<u64>) {
    for n in numbers {
        fixture.append(&[event(&format!("k{}", n % 10), n)]);
        sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the control that skips the event at `index` of a store with one partition.
async fn build_skip(fixture: &Fixture, index: usize) -> Control {
    let partition = PartitionId::numbered(0, 1);
    let limit = BatchLimit { records: 9, bytes: 9_999 };
    let page = fixture.store.read(&partition, &Position::START, limit).await.expect("a page");
    let position = page.entries[index].position().clone();
    Control::Skip { sink: consumer(SINK), partition, position }
}

async fn sum_epochs(fixture: &Fixture) -> u64 {
    let leases = fixture.store.leases(&group("relays")).await.expect("listed");
    leases.iter().map(|lease| lease.epoch.get()).sum()
}

fn count_held(relay: &RunningRelay) -> usize {
    relay.status.snapshot().partitions.len()
}

#[tokio::test(start_paused = true)]
async fn a_paused_sink_waits_beside_another_and_repeats_nothing() {
    let fixture = Fixture::new(4);
    fixture.sink.set_latency(Duration::from_millis(30));
    let other = MemorySink::new(Arc::clone(&fixture.clock));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()))
            .sink(SinkOptions::new(consumer("other")), Arc::new(other.clone()));
    let relay = start(relay.build().expect("valid"));
    append_slowly(&fixture, 0..100).await;
    set(&fixture, &[pause(None)]).await;
    append_slowly(&fixture, 100..400).await;
    let at_pause = fixture.sink.delivered();
    append_slowly(&fixture, 400..500).await;
    sleep(MINUTE).await;
    assert_eq!((fixture.sink.delivered(), other.delivered()), (at_pause, 500));
    let snapshot = relay.status.snapshot();
    assert!(snapshot.ready, "{snapshot:?}");
    assert_eq!((snapshot.sinks[0].pauses, snapshot.sinks[1].pauses), (1, 0));
    set(&fixture, &[]).await;
    fixture.wait_for_delivered(500).await;
    assert_eq!(sum_epochs(&fixture).await, 4, "no lease has moved");
    relay.stop().await;
    fixture.assert_all_in_order(500, 10);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_pause_holds_from_the_start_and_through_a_take_over() {
    let fixture = Fixture::new(2);
    let paused = PartitionId::numbered(1, 2);
    set(&fixture, &[pause(Some(paused.clone()))]).await;
    fixture.append_dealt(100, 10);
    let a = fixture.start_relay("a");
    sleep(OBEY).await;
    assert_eq!(count_held(&a), 2);
    let b = fixture.start_relay("b");
    a.kill().await;
    sleep(MINUTE).await;
    assert!(fixture.sink.delivered() > 0);
    assert!(fixture.sink.deliveries().iter().all(|delivery| delivery.partition != paused));
    assert_eq!(count_held(&b), 2);
    set(&fixture, &[]).await;
    fixture.wait_for_delivered(100).await;
    b.stop().await;
    fixture.assert_all_in_order(100, 10);
}

#[tokio::test(start_paused = true)]
async fn a_relay_that_takes_over_reads_the_controls_first() {
    let fixture = Fixture::new(1);
    let a = fixture.start_relay("a");
    sleep(OBEY).await;
    let b = fixture.start_relay("b");
    // Between two of its regular reads.
    sleep(OBEY + Duration::from_millis(300)).await;
    set(&fixture, &[pause(None)]).await;
    a.stop().await;
    fixture.append_dealt(10, 10);
    sleep(OBEY).await;
    assert_eq!((count_held(&b), fixture.sink.delivered()), (1, 0));
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_key_waits_among_the_letters_and_follows_in_order() {
    let fixture = Fixture::new(2);
    let mut options = Fixture::sink_options();
    // A pause must not be taken for a failure.
    options.retry.on_failure = OnFailure::Skip;
    let relay = fixture.start_with(Fixture::options("a"), options);
    set(&fixture, &[Control::PauseKey { sink: consumer(SINK), key: key("k3") }]).await;
    sleep(OBEY).await;
    append_slowly(&fixture, 0..100).await;
    let letters = fixture.wait_for_letters(10).await;
    assert_eq!(letters[0].state, DeadLetterState::Parked);
    assert!(letters[0].reason.starts_with("the key was paused by ann (why)"));
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    sleep(MINUTE).await;
    assert_eq!((fixture.sink.delivered(), fixture.first_arrivals("k3")), (90, vec![]));
    set(&fixture, &[]).await;
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    append_slowly(&fixture, 100..500).await;
    fixture.wait_for_delivered(500).await;
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    fixture.assert_all_in_order(500, 10);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_skip_frees_a_key_that_is_being_retried_and_can_be_undone() {
    let fixture = Fixture::new(1);
    let ids = fixture.store.append(&[0, 1, 2].map(|n| event("k", n))).expect("appended");
    fixture.sink.fail_event(ids[1], u32::MAX, Fault::Refuse(ErrorKind::Transient));
    let relay = fixture.start_relay("a");
    sleep(10 * MINUTE).await;
    assert_eq!(fixture.first_arrivals("k"), [0]);
    set(&fixture, &[build_skip(&fixture, 1).await]).await;
    sleep(OBEY).await;
    assert_eq!(fixture.first_arrivals("k"), [0, 2]);
    let letters = fixture.wait_for_letters(1).await;
    assert_eq!(letters[0].state, DeadLetterState::Skipped);
    assert_eq!(letters[0].reason, "skipped by ann (why)");
    fixture.sink.fail_event(ids[1], 1, Fault::Refuse(ErrorKind::Transient));
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    fixture.wait_for_letters(0).await;
    relay.stop().await;
    assert_eq!(fixture.first_arrivals("k"), [0, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_skip_starts_a_halted_sink_again() {
    let fixture = Fixture::new(1);
    let ids = fixture.store.append(&[0, 1, 2].map(|n| event("k", n))).expect("appended");
    fixture.sink.fail_event(ids[1], u32::MAX, Fault::Refuse(ErrorKind::Permanent));
    let mut options = Fixture::sink_options();
    options.retry.on_failure = OnFailure::Halt;
    let relay = fixture.start_with(Fixture::options("a"), options);
    sleep(MINUTE).await;
    assert!(!relay.status.snapshot().ready);
    set(&fixture, &[build_skip(&fixture, 1).await]).await;
    sleep(OBEY).await;
    assert_eq!(fixture.first_arrivals("k"), [0, 2]);
    assert!(relay.status.snapshot().ready);
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn drains_and_pins_move_partitions_without_repeating_events() {
    let fixture = Fixture::new(6);
    fixture.sink.set_latency(Duration::from_millis(30));
    let relays = ["a", "b", "c"].map(|name| fixture.start_relay(name));
    let held = || relays.each_ref().map(count_held);
    fixture.wait_until("the shares are even", |_| held() == [2, 2, 2]).await;
    let drain = Control::Drain { group: group("relays"), relay: relay("a") };
    set(&fixture, std::slice::from_ref(&drain)).await;
    append_slowly(&fixture, 0..500).await;
    assert_eq!(held(), [0, 3, 3]);
    assert!(relays[0].status.snapshot().reasons[0].contains("drained by ann (why)"));

    let pin = |index, to| Control::Pin {
        group: group("relays"),
        partition: PartitionId::numbered(index, 6),
        relay: relay(to),
    };
    // A pin to a drained or unknown relay must not leave its partition without one.
    let pins = [pin(0, "c"), pin(1, "c"), pin(2, "c"), pin(3, "c"), pin(4, "a"), pin(5, "gone")];
    set(&fixture, &[&pins[..], &[drain]].concat()).await;
    append_slowly(&fixture, 500..1_000).await;
    assert_eq!(held(), [0, 1, 5]);
    let of_c = relays[2].status.snapshot().partitions;
    assert!((0..4).all(|index| of_c.contains(&PartitionId::numbered(index, 6))));

    set(&fixture, &[]).await;
    append_slowly(&fixture, 1_000..1_500).await;
    assert_eq!(held(), [2, 2, 2]);
    fixture.wait_for_delivered(1_500).await;
    for relay in relays {
        assert!(relay.status.snapshot().ready);
        relay.stop().await;
    }
    fixture.assert_all_in_order(1_500, 10);
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn heartbeats_report_controls_and_an_unreadable_record_is_reported() {
    let fixture = Fixture::new(1);
    let reads = Arc::new(AtomicU32::new(0));
    let fails = Arc::new(AtomicBool::new(false));
    let counted = Arc::clone(&reads);
    let failing = Arc::clone(&fails);
    let hook = Arc::new(move |call| {
        let is_read = call == Call::Other("read_records");
        counted.fetch_add(is_read.into(), Ordering::Relaxed);
        let fails = is_read && failing.load(Ordering::Relaxed);
        (Duration::ZERO, fails.then(|| Error::permanent("no right")))
    });
    let inner = fixture.store.clone();
    let relay =
        fixture.start_on_store(HookedStore { inner, hook, heartbeats: HeartbeatMode::WithNews });
    sleep(MINUTE).await;
    let before = reads.load(Ordering::Relaxed);
    sleep(MINUTE).await;
    assert_eq!(reads.load(Ordering::Relaxed), before, "an idle relay does not ask");

    fails.store(true, Ordering::Relaxed);
    set(&fixture, &[pause(None)]).await;
    sleep(OBEY).await;
    assert_eq!(relay.status.snapshot().reasons, ["the controls can't be read: no right"]);
    fails.store(false, Ordering::Relaxed);
    sleep(OBEY).await;
    let snapshot = relay.status.snapshot();
    assert_eq!((snapshot.ready, snapshot.sinks[0].pauses), (true, 1));
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_replaced_sink_continues_at_the_checkpoint_and_others_never_stop() {
    let fixture = Fixture::new(4);
    let make = || {
        let sink = MemorySink::new(Arc::clone(&fixture.clock));
        sink.set_latency(Duration::from_millis(200));
        sink
    };
    let old = make();
    let new = make();
    let added = make();
    let named = |name, sink: &MemorySink| {
        (SinkOptions::new(consumer(name)), Arc::new(sink.clone()) as Arc<dyn Sink>)
    };
    let kept: Arc<dyn Sink> = Arc::new(SharedSink(fixture.sink.clone()));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::clone(&kept))
            .sink(SinkOptions::new(consumer("changed")), Arc::new(old.clone()));
    let relay = relay.build().expect("valid");
    let sinks = relay.sinks();
    let relay = start(relay);
    let kept = (Fixture::sink_options(), kept);
    append_slowly(&fixture, 0..100).await;
    assert!(sinks.replace(vec![kept.clone(), kept.clone()]).await.is_err());

    // The old sink keeps its answers back, so its drain lasts.
    old.hold();
    append_slowly(&fixture, 100..130).await;
    let replace = sinks.replace(vec![kept, named("changed", &new), named("added", &added)]);
    let replace = async {
        replace.await.expect("replaced");
        assert_eq!(old.waiting_calls(), 0, "the old sink was closed during a call");
    };
    let meanwhile = async {
        append_slowly(&fixture, 130..400).await;
        sleep(OBEY).await;
        assert_eq!((fixture.sink.delivered(), new.delivered()), (400, 0));
        old.release();
    };
    tokio::join!(replace, meanwhile);
    sleep(MINUTE).await;
    let both = old.deliveries().into_iter().chain(new.deliveries());
    let mut numbers: Vec<u64> = both.map(|delivery| number(&delivery.event)).collect();
    numbers.sort_by_key(|n| n % 10);
    assert_eq!(numbers, (0..10).flat_map(|k| (k..400).step_by(10)).collect::<Vec<_>>());
    assert_eq!((added.delivered(), fixture.count_duplicates()), (400, 0));
    assert_eq!((sum_epochs(&fixture).await, relay.status.snapshot().sinks.len()), (4, 3));
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_key_that_is_parked_after_its_resume_is_not_left_behind() {
    let fixture = Fixture::new(1);
    set(&fixture, &[Control::PauseKey { sink: consumer(SINK), key: key("k") }]).await;
    let a = fixture.start_relay("a");
    // Just after one of its regular reads.
    sleep(OBEY + Duration::from_millis(100)).await;
    set(&fixture, &[]).await;
    fixture.append(&[event("k", 0)]);
    fixture.wait_for_letters(1).await;
    a.stop().await;
    let b = fixture.start_relay("b");
    sleep(OBEY).await;
    assert_eq!(fixture.first_arrivals("k"), [0]);
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_paused_sink_does_not_keep_others_from_raised_partitions() {
    let fixture = Fixture::new(1);
    set(&fixture, &[Control::Pause { sink: consumer("other"), partition: None }]).await;
    let other = MemorySink::new(Arc::clone(&fixture.clock));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), Arc::new(fixture.sink.clone()))
            .sink(SinkOptions::new(consumer("other")), Arc::new(other.clone()));
    let relay = start(relay.build().expect("valid"));
    append_slowly(&fixture, 0..100).await;
    fixture.store.raise_partitions(4).expect("raised");
    append_slowly(&fixture, 100..200).await;
    sleep(OBEY).await;
    assert_eq!((fixture.sink.delivered(), other.delivered()), (200, 0));
    set(&fixture, &[]).await;
    fixture.wait_until("the paused sink catches up", |_| other.delivered() == 200).await;
    relay.stop().await;
}

/// Parks the first of two events of each key, and requeues it while it fails again and again.
async fn retry_letters(keys: u64) -> (Fixture, RunningRelay, Vec<EventId>) {
    let fixture = Fixture::new(1);
    let events = Vec::from_iter((0..2 * keys).map(|n| event(&format!("k{}", n % keys), n)));
    let mut ids = fixture.store.append(&events).expect("appended");
    ids.truncate(keys as usize);
    let fail = |kind| {
        ids.iter().for_each(|id| fixture.sink.fail_event(*id, u32::MAX, Fault::Refuse(kind)))
    };
    fail(ErrorKind::Permanent);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(events.len()).await;
    sleep(MINUTE).await;
    fail(ErrorKind::Transient);
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeued");
    sleep(MINUTE).await;
    (fixture, relay, ids)
}

/// Lets the events succeed after one more failure, and waits for longer than any backoff.
async fn heal(fixture: &Fixture, ids: &[EventId]) {
    ids.iter().for_each(|id| fixture.sink.fail_event(*id, 1, Fault::Refuse(ErrorKind::Transient)));
    sleep(30 * MINUTE).await;
}

#[tokio::test(start_paused = true)]
async fn a_letter_that_is_being_retried_is_not_sent_after_its_skip_or_drop() {
    // With 300 keys the memory is full, so the store is not asked for further dead letters.
    for (keys, is_dropped) in [(1, false), (1, true), (300, false), (300, true)] {
        let (fixture, relay, ids) = retry_letters(keys).await;
        let state = Some(DeadLetterState::Requeued);
        let filter = DeadLetterFilter { state, ..DeadLetterFilter::default() };
        let store = &fixture.store;
        let changed = if is_dropped { store.discard(&filter) } else { store.skip(&filter) };
        assert_eq!(changed.await.expect("changed"), keys);
        sleep(OBEY).await;
        heal(&fixture, &ids).await;
        relay.stop().await;
        let mut sent = Vec::from_iter(fixture.sink.deliveries().iter().map(|it| number(&it.event)));
        sent.sort_unstable();
        assert_eq!(sent, Vec::from_iter(keys..2 * keys), "{keys} keys, dropped: {is_dropped}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_drop_of_a_waiting_letter_stops_only_that_letter() {
    let (fixture, relay, ids) = retry_letters(2).await;
    let state = Some(DeadLetterState::Waiting);
    let filter = DeadLetterFilter { key: Some(key("k0")), state, ..DeadLetterFilter::default() };
    assert_eq!(fixture.store.discard(&filter).await.expect("dropped"), 1);
    sleep(OBEY).await;
    heal(&fixture, &ids).await;
    relay.stop().await;
    assert_eq!([fixture.first_arrivals("k0"), fixture.first_arrivals("k1")], [vec![0], vec![1, 3]]);
    assert_eq!((fixture.count_duplicates(), fixture.dead_letters().await.len()), (0, 0));
}
