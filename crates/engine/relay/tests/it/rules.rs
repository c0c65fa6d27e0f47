//! A sink's filter and rate limit.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::faulty::{FaultInjector, FaultRates, Faulty};
use postrider_conformance::samples::{consumer, event, key, number};
use postrider_core::{
    Capabilities, Chain, Checkpoints, Entry, ErrorKind, EventField, EventFilter, Feed, Malformed,
    NewEvent, Position, RelayStore, Sink, StartFrom, Timestamp,
};
use postrider_relay::{RateLimit, Relay, Replay, SinkOptions};
use postrider_sink_memory::Fault;
use tokio::time::sleep;

use crate::fixture::{Fixture, RunningRelay, SINK, SharedSink, start};
use crate::hooked::{HeartbeatMode, HookedStore};

const SECOND: Duration = Duration::from_secs(1);

fn build_on(
    fixture: &Fixture,
    store: impl Into<RelayStore>,
    name: &str,
    options: SinkOptions,
) -> Relay {
    let sink = Arc::new(SharedSink(fixture.sink.clone()));
    Relay::builder(fixture.source(), store, Fixture::options(name))
        .clock(Arc::clone(&fixture.clock))
        .sink(options, sink)
        .build()
        .expect("valid options")
}

fn run(fixture: &Fixture, name: &str, options: SinkOptions) -> RunningRelay {
    start(build_on(fixture, Arc::new(fixture.store.clone()), name, options))
}

fn limit(per_second: u32) -> SinkOptions {
    Fixture::sink_options().rate(RateLimit::new(per_second))
}

fn only_orders() -> SinkOptions {
    Fixture::sink_options().filter(EventFilter::default().include(EventField::Type, ["Order*"]))
}

fn unwanted(name: &str) -> NewEvent {
    let builder =
        NewEvent::builder(key(name), "t".parse().expect("works"), "Other".parse().expect("works"));
    builder.build().expect("works")
}

async fn count_filtered(fixture: &Fixture) -> u64 {
    fixture.store.count_filtered().await.expect("works").values().sum()
}

/// Watches for 20 s that every 10 s have the rate, within a tenth.
async fn assert_rate(fixture: &Fixture, rate: u64) {
    let mut counts = Vec::new();
    for _ in 0..200 {
        counts.push(fixture.sink.delivered());
        sleep(SECOND / 10).await;
    }
    for window in counts.windows(101) {
        let sent = window[100] - window[0];
        assert!((rate * 9..=rate * 11).contains(&sent), "{sent} in 10 s at a rate of {rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn filtered_events_are_counted_and_never_wait_behind_a_parked_key() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("bad"), Fault::Refuse(ErrorKind::Permanent));
    let relay = run(&fixture, "a", only_orders());
    for n in 0..2 {
        fixture.append(&[event("bad", n), unwanted("bad"), event("good", n), unwanted("good")]);
        sleep(SECOND * 2).await;
    }
    let letters = fixture.dead_letters().await;
    assert_eq!(Vec::from_iter(letters.iter().filter_map(|l| l.entry.event().map(number))), [0, 1]);
    assert_eq!((fixture.sink.delivered(), fixture.pending().await), (2, 0));
    assert_eq!((count_filtered(&fixture).await, relay.status.snapshot().sinks[0].filtered), (4, 4));
}

#[tokio::test(start_paused = true)]
async fn filtered_events_move_no_checkpoint_past_an_open_one_and_count_once_after_a_crash() {
    let fixture = Fixture::new(1);
    fixture.append(&[unwanted("k"), event("k", 0), unwanted("k"), unwanted("k")]);
    fixture.sink.hold();
    let relay = run(&fixture, "a", only_orders());
    sleep(SECOND).await;
    relay.kill().await;
    assert_eq!((count_filtered(&fixture).await, fixture.pending().await), (1, 3));
    let _relay = run(&fixture, "b", only_orders());
    sleep(SECOND * 10).await;
    fixture.sink.release();
    sleep(SECOND).await;
    assert_eq!((count_filtered(&fixture).await, fixture.first_arrivals("k")), (3, vec![0]));
}

#[test]
fn a_malformed_row_is_filtered_only_by_its_key() {
    let filter = only_orders().filter.exclude(EventField::Key, ["test-*"]);
    let is_kept = |name: Option<&str>| {
        filter.is_entry_match(&Entry::Malformed(Malformed {
            position: Position::START,
            appended_at: Timestamp::default(),
            key: name.map(key),
            reason: String::new(),
            raw: bytes::Bytes::new(),
        }))
    };
    assert_eq!([None, Some("k"), Some("test-1")].map(is_kept), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_running_sinks_new_filter_applies_to_later_events() {
    let fixture = Fixture::new(1);
    let relay = build_on(&fixture, Arc::new(fixture.store.clone()), "a", only_orders());
    let sinks = relay.sinks();
    let _relay = start(relay);
    let sink: Arc<dyn Sink> = Arc::new(fixture.sink.clone());
    sinks.replace(vec![(only_orders(), Arc::clone(&sink))]).await.expect("works");
    fixture.append(&[unwanted("early")]);
    sleep(SECOND * 2).await;
    let with = |options| vec![(options, Arc::clone(&sink))];
    assert!(sinks.replace(with(limit(0))).await.is_err());
    sinks.replace(with(Fixture::sink_options())).await.expect("works");
    fixture.append(&[unwanted("late")]);
    sleep(SECOND * 2).await;
    let keys = fixture.sink.deliveries().into_iter().map(|one| one.event.key().clone());
    assert_eq!(Vec::from_iter(keys), [key("late")]);
}

#[tokio::test(start_paused = true)]
async fn a_running_sinks_new_rate_applies_and_repeats_nothing() {
    let fixture = Fixture::new(1);
    let relay = build_on(&fixture, Arc::new(fixture.store.clone()), "a", limit(10));
    let sinks = relay.sinks();
    let _relay = start(relay);
    fixture.append_dealt(2_000, 200);
    sleep(SECOND * 2).await;
    let sink = sinks.find(&consumer(SINK)).expect("it runs");
    sinks.replace(vec![(limit(40), sink)]).await.expect("works");
    assert_rate(&fixture, 40).await;
    assert_eq!(fixture.count_duplicates(), 0);
}

#[tokio::test(start_paused = true)]
async fn three_relays_hold_one_rate_whether_one_partition_is_busy_or_all() {
    for (rate, keys) in [(2, 60), (100, 60), (100, 1), (600, 200)] {
        let fixture = Fixture::new(6);
        let rates = FaultRates { delayed: 1.0, longest_delay: SECOND / 50, ..FaultRates::CALM };
        let slow = FaultInjector::new(1, rates, Arc::clone(&fixture.clock));
        let store = Arc::new(Faulty::new(Arc::new(fixture.store.clone()), slow));
        let relays =
            ["a", "b", "c"].map(|name| start(build_on(&fixture, store.clone(), name, limit(rate))));
        sleep(SECOND * 10).await;
        fixture.append_dealt(u64::from(rate) * 30, keys);
        fixture.wait_for_delivered(1).await;
        assert_rate(&fixture, rate.into()).await;
        for relay in relays {
            relay.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_without_a_bucket_shares_the_rate_by_partitions() {
    let fixture = Fixture::new(4);
    let hook = Arc::new(|_| (Duration::ZERO, None));
    let inner = fixture.store.clone();
    let store = Arc::new(HookedStore { inner, hook, heartbeats: HeartbeatMode::WithNews });
    let _all =
        ["a", "b", "c"].map(|name| start(build_on(&fixture, store.clone(), name, limit(40))));
    sleep(SECOND * 10).await;
    fixture.append_dealt(2_000, 200);
    assert_rate(&fixture, 40).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_goes_at_once_and_only_once() {
    let fixture = Fixture::new(4);
    let options = Fixture::sink_options().rate(RateLimit::new(10).burst(200));
    fixture.append_dealt(1_000, 50);
    let relay = run(&fixture, "a", options.clone());
    sleep(SECOND).await;
    assert!((200..=210).contains(&fixture.sink.delivered()), "{}", fixture.sink.delivered());
    relay.stop().await;
    let _relay = run(&fixture, "b", options);
    assert_rate(&fixture, 10).await;
}

#[tokio::test(start_paused = true)]
async fn partitions_take_turns_and_only_a_real_outage_makes_the_relay_unready() {
    let fixture = Fixture::new(32);
    fixture.append_dealt(1_000, 1_000);
    let relay = run(&fixture, "a", limit(1));
    sleep(SECOND * 2).await;
    for _ in 0..70 {
        sleep(SECOND).await;
        let status = relay.status.snapshot();
        assert!(status.ready && status.sinks[0].is_rate_limited, "{status:?}");
        assert!(status.sinks[0].since_progress < SECOND * 5, "{status:?}");
    }
    // The first event is the burst, and took no turn.
    for round in fixture.sink.deliveries()[1..65].chunks(32) {
        assert_eq!(BTreeSet::from_iter(round.iter().map(|one| &one.partition)).len(), 32);
    }
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    sleep(SECOND * 35).await;
    let status = relay.status.snapshot();
    assert!(!status.ready && status.sinks[0].failures <= 36, "retries count too: {status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_waits_for_its_permit_still_finds_the_sink() {
    let fixture = Fixture::new(1);
    fixture.sink.set_outage(Some(Fault::Refuse(ErrorKind::Transient)));
    fixture.append_dealt(3, 3);
    let _relay = run(&fixture, "a", limit(2));
    sleep(SECOND * 120).await;
    fixture.sink.set_outage(None);
    sleep(SECOND * 4).await;
    assert_eq!(fixture.sink.delivered(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_stop_under_a_limit_is_quick_and_repeats_nothing() {
    for chain in [Chain::One, Chain::InTurn, Chain::Many] {
        let mut fixture = Fixture::new(1);
        let limits = Capabilities { chain, ..fixture.sink.capabilities() };
        fixture.sink = fixture.sink.with_capabilities(limits);
        fixture.append_dealt(300, 1);
        fixture.append_dealt(300, 100);
        for name in ["a", "b", "c"] {
            let relay =
                run(&fixture, name, Fixture::sink_options().rate(RateLimit::new(20).burst(1)));
            sleep(SECOND * 7).await;
            let began = fixture.clock.elapsed();
            relay.stop().await;
            assert!(fixture.clock.elapsed() - began < SECOND, "{chain:?}");
            assert_eq!(fixture.pending().await + fixture.sink.delivered(), 600, "{chain:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_permit_that_comes_after_the_trust_window_sends_nothing() {
    let fixture = Fixture::new(1);
    let injector = FaultInjector::new(1, FaultRates::CALM, Arc::clone(&fixture.clock));
    let store = Arc::new(Faulty::new(Arc::new(fixture.store.clone()), Arc::clone(&injector)));
    let others = RelayStore::from(Arc::new(fixture.store.clone())).leases;
    others.reserve_rate(&consumer(SINK), SECOND * 8, SECOND).await.expect("works");
    fixture.append_dealt(1, 1);
    let _relay = start(build_on(&fixture, store, "a", limit(1)));
    sleep(SECOND).await;
    injector.set_rates(FaultRates { before: 1.0, ..FaultRates::CALM });
    sleep(SECOND * 20).await;
    assert_eq!(fixture.sink.delivered(), 0);
    injector.set_rates(FaultRates::CALM);
    fixture.wait_for_delivered(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_replay_names_blocked_keys_beforehand_and_shares_the_rate_with_the_relay() {
    let fixture = Fixture::new(1);
    fixture.sink.fail_key(key("bad"), Fault::Refuse(ErrorKind::Permanent));
    fixture.append(&[event("bad", 0), unwanted("bad"), event("bad", 1)]);
    fixture.append_dealt(900, 30);
    let rate = RateLimit::new(50);
    let _relay = run(&fixture, "a", only_orders().rate(rate));
    sleep(SECOND).await;
    let store = Arc::new(fixture.store.clone());
    let name = consumer(SINK);
    let mut replay = Replay::new(store.clone(), StartFrom::Oldest, Arc::clone(&fixture.clock));
    replay.filter = only_orders().filter;
    let partitions = store.partitions(&name).await.expect("works");
    replay.hold_back_blocked_keys(store.clone(), name.clone(), partitions);
    replay.limit_rate(store, name.clone(), rate).expect("works");
    let dry = replay.run(&name, |_| {}).await.expect("works");
    assert_eq!(dry.blocked, [(key("bad"), 2)].into());
    assert_eq!((dry.filtered, dry.progress.matched, dry.failures), (1, 902, 0));
    replay.sink = Some(Arc::new(fixture.sink.clone()));
    let (sent, ()) = tokio::join!(replay.run(&name, |_| {}), assert_rate(&fixture, 50));
    let sent = sent.expect("works");
    let failed_keys = Vec::from_iter(sent.failed.into_iter().map(|failure| failure.key));
    assert_eq!((sent.progress.published, failed_keys), (900, vec![key("bad"); 2]));
}
