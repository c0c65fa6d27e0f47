//! A sink that is down in all partitions: how often it is probed, how soon recovery is noticed, and
//! that its events do not become dead letters.

use std::time::Duration;

use postrider_conformance::samples::{event, key};
use postrider_core::{Capabilities, DeadLetterFilter, DeadLetters, ErrorKind, Sink, key_hash};
use postrider_relay::SinkState;
use postrider_sink_memory::Fault;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay};

const AWAY: Fault = Fault::Refuse(ErrorKind::Transient);

fn create_outage(partitions: u32, keys: u64, max_batch_records: usize) -> Fixture {
    let mut fixture = Fixture::new(partitions);
    let limits = Capabilities { max_batch_records, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(limits);
    fixture.sink.set_outage(Some(AWAY));
    fixture.append_dealt(keys, keys);
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_sink_is_probed_once_a_second_and_all_partitions_resume_together() {
    for case in [(1, 1, 1), (1, 2, 500), (8, 6, 1), (8, 100, 1), (24, 1, 1), (24, 100, 500)] {
        let (partitions, keys, batch) = case;
        let fixture = create_outage(partitions, keys, batch);
        let relay = fixture.start_relay("a");
        sleep(Duration::from_secs(30)).await;
        let before = relay.status.snapshot().sinks[0].calls;
        sleep(Duration::from_secs(70)).await;
        let probes = relay.status.snapshot().sinks[0].calls - before;
        assert!((69..=71).contains(&probes), "{case:?}: {probes} probes in 70 s");
        fixture.sink.set_outage(None);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(fixture.sink.delivered(), keys, "{case:?}");
        relay.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_partition_that_moved_during_an_outage_leaves_no_outage_behind() {
    let fixture = create_outage(4, 100, 1);
    let first = fixture.start_relay("a");
    sleep(Duration::from_secs(30)).await;
    assert!(matches!(first.status.snapshot().sinks[0].state, SinkState::Outage { .. }));
    let second = fixture.start_relay("b");
    fixture.wait_until("partitions move", |_| second.status.snapshot().partitions.len() == 2).await;
    fixture.sink.set_outage(None);
    fixture.wait_for_delivered(100).await;
    sleep(Duration::from_secs(5)).await;
    let sink = &first.status.snapshot().sinks[0];
    assert!(matches!(sink.state, SinkState::Flowing), "{sink:?}");
    assert_eq!((sink.outstanding, sink.in_flight_bytes), (0, 0));
    first.stop().await;
    second.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_probe_does_not_wait_for_a_call_that_hangs() {
    let fixture = create_outage(1, 6, 1);
    let relay = fixture.start_relay("a");
    sleep(Duration::from_secs(30)).await;
    fixture.sink.set_latency(Duration::from_secs(3_600));
    let count_calls = || relay.status.snapshot().sinks[0].calls;
    let before = count_calls();
    fixture.wait_until("a probe hangs", |_| count_calls() > before).await;
    sleep(Duration::from_millis(10)).await;
    fixture.sink.set_latency(Duration::ZERO);
    fixture.sink.set_outage(None);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(fixture.sink.delivered(), 5);
    relay.kill().await;
}

/// A failing key on a quiet sink looks like an outage again and again.
#[tokio::test(start_paused = true)]
async fn probes_use_up_no_attempts() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("bad"), AWAY);
    fixture.append(&[event("bad", 0)]);
    let mut options = Fixture::sink_options();
    options.retry = options.retry.max_attempts(20).max_delay(Duration::from_secs(3_600));
    let relay = fixture.start_with(Fixture::options("a"), options);
    sleep(Duration::from_secs(90)).await;
    let probes = relay.status.snapshot().sinks[0].failures;
    assert!(probes > 60);
    for n in 0..30 {
        fixture.append(&[event("good", n)]);
        sleep(Duration::from_secs(4)).await;
    }
    // Once the sink has confirmed other events, the bad one no longer serves as a probe.
    assert!(relay.status.snapshot().sinks[0].failures < probes + 15);
    assert!(fixture.dead_letters().await.is_empty());
    relay.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_letter_shows_only_the_attempts_that_counted() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("bad"), AWAY);
    fixture.append(&[event("bad", 0)]);
    let mut options = Fixture::sink_options();
    options.retry = options.retry.max_attempts(5).max_delay(Duration::from_secs(1));
    let relay = fixture.start_with(Fixture::options("a"), options);
    for n in 0..8 {
        sleep(Duration::from_secs(3)).await;
        fixture.append(&[event("good", n)]);
    }
    assert_eq!(fixture.wait_for_letters(1).await[0].attempts, 5);
    relay.stop().await;
}

/// Starts a relay whose sink has refused the key "old". With `is_requeued`, it is being retried.
async fn start_with_an_old_letter(fixture: &Fixture, is_requeued: bool) -> RunningRelay {
    fixture.sink.fail_key(key("old"), Fault::Refuse(ErrorKind::Permanent));
    fixture.append(&[event("old", 0), event("fine", 0)]);
    let relay = fixture.start_relay("a");
    fixture.wait_for_letters(1).await;
    if is_requeued {
        fixture.sink.fail_key(key("old"), AWAY);
        fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeues");
    }
    sleep(Duration::from_secs(3)).await;
    relay
}

async fn assert_only_old_letters(fixture: &Fixture, case: impl std::fmt::Debug) {
    let letters = fixture.dead_letters().await;
    let new = letters.iter().filter(|one| one.entry.key() != Some(&key("old"))).count();
    assert_eq!(new, 0, "{case:?}");
}

/// Two keys never open the circuit. The old key's next event waits behind its dead letter.
#[tokio::test(start_paused = true)]
async fn an_outage_with_light_traffic_adds_nothing_to_old_dead_letters() {
    for case in [(1, false, 0), (1, true, 0), (4, false, 0), (1, false, 3_600), (1, true, 3_600)] {
        let (partitions, is_requeued, hang) = case;
        let fixture = Fixture::new(partitions);
        let relay = start_with_an_old_letter(&fixture, is_requeued).await;
        fixture.sink.set_outage(Some(AWAY));
        fixture.sink.set_latency(Duration::from_secs(hang));
        for (n, name) in (1..).zip(["k0", "k1", "old", "k0"]) {
            fixture.append(&[event(name, n)]);
            sleep(Duration::from_secs(40)).await;
        }
        assert_only_old_letters(&fixture, case).await;
        fixture.sink.set_latency(Duration::ZERO);
        sleep(Duration::from_secs(40)).await;
        relay.stop().await;
        assert_only_old_letters(&fixture, ("after a stop", case)).await;

        let relay = fixture.start_relay("b");
        sleep(Duration::from_secs(40)).await;
        fixture.sink.set_outage(None);
        fixture.wait_for_delivered(4).await;
        assert_eq!(relay.status.snapshot().sinks[0].parked, 1, "the old key's, {case:?}");
        fixture.sink.heal_key(&key("old"));
        fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeues");
        fixture.wait_for_letters(0).await;
        relay.stop().await;
        assert_eq!(fixture.first_arrivals("old"), [0, 3], "{case:?}");
        assert_eq!((fixture.sink.delivered(), fixture.count_duplicates()), (6, 0), "{case:?}");
    }
}

/// The backlog fills the memory with one or two keys, or the window with many.
#[tokio::test(start_paused = true)]
async fn a_backlog_in_an_outage_stays_in_the_outbox() {
    for case in [(1, 1_000, 1 << 20), (2, 1_000, 1 << 20), (50, 52_000, 1 << 30)] {
        let (keys, count, budget_bytes) = case;
        let fixture = Fixture::new(1);
        let mut options = Fixture::sink_options();
        options.budget_bytes = budget_bytes;
        let relay = fixture.start_with(Fixture::options("a"), options);
        fixture.append(&[event("fine", 0)]);
        fixture.wait_for_delivered(1).await;
        fixture.sink.set_outage(Some(AWAY));
        fixture.append_dealt(count, keys);
        sleep(Duration::from_secs(20)).await;
        fixture.sink.set_outage(None);
        fixture.wait_for_delivered(count + 1).await;
        assert_eq!(relay.status.snapshot().sinks[0].parked, 0, "{case:?}");
        relay.stop().await;
    }
}

/// Nothing of its own partition gets through, but the other partition shows that the sink works.
#[tokio::test(start_paused = true)]
async fn a_key_that_fills_its_partition_is_set_aside_while_another_partition_flows() {
    let fixture = Fixture::new(2);
    let name_in = |partition| {
        let mut names = (0..).map(|n| format!("k{n}"));
        names.find(|name| key_hash(&key(name)) % 2 == partition).expect("a key")
    };
    let bad = name_in(0);
    fixture.sink.fail_key(key(&bad), AWAY);
    fixture.append(&Vec::from_iter((0..1_000).map(|n| event(&bad, n))));
    let mut options = Fixture::sink_options();
    options.budget_bytes = 1 << 20;
    let relay = fixture.start_with(Fixture::options("a"), options);
    for n in 0..10 {
        fixture.append(&[event(&name_in(1), n)]);
        sleep(Duration::from_secs(3)).await;
    }
    assert_eq!(fixture.dead_letters().await.len(), 1_000);
    relay.stop().await;
}

/// The requeued letter is old, but the event that waits behind it came after the failing one.
#[tokio::test(start_paused = true)]
async fn a_key_that_fails_alone_holds_up_no_event_behind_an_old_letter() {
    let fixture = Fixture::new(1);
    let relay = start_with_an_old_letter(&fixture, false).await;
    fixture.sink.fail_key(key("bad"), AWAY);
    fixture.append(&[event("bad", 1), event("old", 2)]);
    sleep(Duration::from_secs(60)).await;
    fixture.sink.heal_key(&key("old"));
    fixture.store.requeue(&DeadLetterFilter::default()).await.expect("requeues");
    sleep(Duration::from_secs(15)).await;
    assert_eq!(fixture.first_arrivals("old"), [0, 2]);
    relay.stop().await;
}
