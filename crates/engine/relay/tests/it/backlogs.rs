//! What a stop or a crash repeats while the relay works off a backlog.

use std::time::Duration;

use postrider_conformance::samples::{event, key, number};
use postrider_core::{Capabilities, Chain, Outcome, Publish, Result, Sink};
use postrider_relay::Relay;
use postrider_sink_memory::MemorySink;

use crate::fixture::{Fixture, RunningRelay, start};

const EVENTS: u64 = 6_000;
const LATENCY: Duration = Duration::from_millis(50);
/// Each kind of chain, with the events in a call and the concurrent calls.
const SINKS: [(Chain, usize, usize); 4] =
    [(Chain::One, 1, 16), (Chain::InTurn, 8, 2), (Chain::Many, 8, 2), (Chain::Many, 16, 1)];

/// Returns a fixture with a backlog, whose events have the keys that `choose_key` gives.
fn make_backlog(
    partitions: u32,
    (chain, max_batch_records, max_in_flight): (Chain, usize, usize),
    choose_key: impl Fn(u64) -> u64,
) -> Fixture {
    let mut fixture = Fixture::new(partitions);
    let limits =
        Capabilities { chain, max_batch_records, max_in_flight, ..fixture.sink.capabilities() };
    fixture.sink = fixture.sink.with_capabilities(limits);
    fixture.sink.set_latency(LATENCY);
    fixture.append(&Vec::from_iter((0..EVENTS).map(|n| event(&format!("k{}", choose_key(n)), n))));
    fixture
}

/// Spreads the events over 300 keys, in no regular pattern.
fn scatter(n: u64) -> u64 {
    ((n + 1)
        .wrapping_mul(0x9E37_79B9_7F4A_7C15)
        .rotate_left(29)
        .wrapping_mul(0xBF58_476D_1CE4_E5B9)
        >> 32)
        % 300
}

/// Lets another relay deliver the rest, checks each key's order, and returns the repeats.
async fn finish(fixture: &Fixture) -> usize {
    fixture.sink.set_latency(Duration::ZERO);
    let relay = fixture.start_relay("b");
    while fixture.pending().await > 0 || !fixture.dead_letters().await.is_empty() {
        assert!(fixture.clock.elapsed() < Duration::from_secs(3_600), "the backlog never ends");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    relay.stop().await;
    let mut seen = std::collections::HashSet::new();
    let mut newest = std::collections::HashMap::new();
    for one in fixture.sink.deliveries().iter().filter(|one| seen.insert(number(&one.event))) {
        let before = newest.insert(one.event.key().clone(), number(&one.event));
        assert!(before < Some(number(&one.event)), "{:?}", one.event.key());
    }
    assert_eq!(seen.len() as u64, EVENTS);
    fixture.count_duplicates()
}

#[tokio::test(start_paused = true)]
async fn a_stop_during_a_backlog_is_quick_and_repeats_nothing() {
    for (sink, partitions) in SINKS.into_iter().zip([1, 1, 1, 4]) {
        let fixture = make_backlog(partitions, sink, scatter);
        let relay = fixture.start_relay("a");
        fixture.wait_for_delivered(1_000).await;
        let began = fixture.clock.elapsed();
        relay.stop().await;
        assert!(fixture.clock.elapsed() - began < Duration::from_secs(1), "{sink:?}");
        assert_eq!(fixture.dead_letters().await, [], "{sink:?}");
        assert_eq!(finish(&fixture).await, 0, "{sink:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_crash_during_a_backlog_repeats_about_one_checkpoints_worth() {
    for sink in SINKS {
        let fixture = make_backlog(1, sink, scatter);
        let relay = fixture.start_relay("a");
        fixture.wait_for_delivered(1_000).await;
        // All calls are full, at 16 events in 50 ms.
        assert!(fixture.clock.elapsed() < Duration::from_millis(3_500), "{sink:?}");
        relay.kill().await;
        // The calls in flight, and those of 100 ms, carry 48 events.
        let repeats = finish(&fixture).await;
        assert!(repeats <= 64, "{sink:?}: {repeats}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_hot_key_holds_up_no_other_and_a_stop_still_repeats_nothing() {
    for (sink, partitions) in [(SINKS[0], 1), (SINKS[0], 4), (SINKS[1], 1), (SINKS[2], 1)] {
        let fixture = make_backlog(partitions, sink, |n| if n % 5 == 0 { scatter(n) } else { 0 });
        let relay = fixture.start_relay("a");
        tokio::time::sleep(Duration::from_secs(6)).await;
        let deliveries = fixture.sink.deliveries();
        let cold = deliveries.iter().filter(|one| *one.event.key() != key("k0")).count();
        assert!(cold > 800, "{sink:?}: {cold}");
        relay.stop().await;
        assert!(!fixture.dead_letters().await.is_empty(), "{sink:?}: the hot key is set aside");
        assert_eq!(finish(&fixture).await, 0, "{sink:?}");
    }
}

/// A sink that never answers a call with the key `k0`.
struct HangingSink(MemorySink);

#[async_trait::async_trait]
impl Sink for HangingSink {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        if batch.records().iter().any(|record| *record.event.key() == key("k0")) {
            std::future::pending::<()>().await;
        }
        self.0.publish(batch).await
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

fn start_hanging(fixture: &Fixture) -> RunningRelay {
    let store = std::sync::Arc::new(fixture.store.clone());
    let relay = Relay::builder(fixture.source(), store, Fixture::options("a"))
        .clock(fixture.clock.clone())
        .sink(Fixture::sink_options(), std::sync::Arc::new(HangingSink(fixture.sink.clone())));
    start(relay.build().expect("valid options"))
}

#[tokio::test(start_paused = true)]
async fn a_call_that_outlasts_the_stop_makes_no_confirmed_event_repeat() {
    let fixture = make_backlog(1, SINKS[0], |n| n % 300);
    let relay = start_hanging(&fixture);
    fixture.wait_for_delivered(1_000).await;
    let began = fixture.clock.elapsed();
    relay.stop().await;
    assert!(fixture.clock.elapsed() - began <= Fixture::options("a").drain_timeout);
    assert_eq!(finish(&fixture).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_the_answers_of_a_slow_sink() {
    for seconds in [1, 3, 4, 8] {
        let fixture = make_backlog(1, SINKS[0], |n| n % 40 / 2 + n / 40 * 20);
        fixture.sink.set_latency(Duration::from_secs(seconds));
        let relay = fixture.start_relay("a");
        fixture.wait_for_delivered(16).await;
        relay.stop().await;
        assert_eq!(finish(&fixture).await, 0, "{seconds} s");
    }
}
