//! A sink that stalls one call, or blocks the whole runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::samples::{consumer, event, group, number, relay as relay_id};
use postrider_core::{
    Capabilities, Chain, Clock, FeedSource, Outcome, PollInterval, Publish, Result, Sink,
};
use postrider_relay::{Keeper, Relay, RelayOptions, SinkOptions, SystemClock};
use postrider_sink_memory::MemorySink;
use postrider_store_memory::MemoryStore;
use tokio_util::sync::CancellationToken;

use crate::fixture::{Fixture, SINK, start};

/// Stalls one key's calls for half a minute; takes the others at once.
struct StallingSink(MemorySink);

#[async_trait]
impl Sink for StallingSink {
    fn capabilities(&self) -> Capabilities {
        Capabilities {
            chain: Chain::One,
            max_batch_records: 1,
            max_in_flight: 4,
            ..self.0.capabilities()
        }
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        if batch.records()[0].event.key().as_str() == "k0" {
            tokio::time::sleep(Duration::from_secs(29)).await;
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

/// Half a minute's stall of one call holds up its own key only.
#[tokio::test(start_paused = true)]
async fn a_stalled_call_holds_up_its_own_key_only() {
    let fixture = Fixture::new(1);
    let sink = Arc::new(StallingSink(fixture.sink.clone()));
    let relay =
        Relay::builder(fixture.source(), Arc::new(fixture.store.clone()), Fixture::options("a"))
            .clock(Arc::clone(&fixture.clock))
            .sink(Fixture::sink_options(), sink)
            .build()
            .expect("valid");
    let relay = start(relay);
    let began = fixture.clock.elapsed();
    fixture.append_dealt(500, 50);
    fixture.wait_for_delivered(490).await;
    assert!(fixture.clock.elapsed() - began < Duration::from_secs(2));
    fixture.wait_for_delivered(500).await;
    relay.stop().await;
    fixture.assert_all_in_order(500, 50);
    assert_eq!(fixture.count_duplicates(), 0);
}

/// Blocks its thread once, as a starved runtime would.
struct BlockingSink {
    log: MemorySink,
    starved: AtomicBool,
    time: Duration,
}

#[async_trait]
impl Sink for BlockingSink {
    fn capabilities(&self) -> Capabilities {
        self.log.capabilities()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        if !self.starved.swap(true, Ordering::SeqCst) {
            std::thread::sleep(self.time);
        }
        self.log.publish(batch).await
    }

    async fn check(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}

fn real_relay(store: &MemoryStore, name: &str, keeper: Keeper, sink: Arc<dyn Sink>) -> Relay {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let source =
        FeedSource::new(Arc::new(store.clone()), Arc::clone(&clock), PollInterval::default());
    let mut options = RelayOptions::new(group("relays"), relay_id(name));
    options.keeper = keeper;
    options.lease_ttl = Duration::from_millis(400);
    Relay::builder(Arc::new(source), Arc::new(store.clone()), options)
        .sink(SinkOptions::new(consumer(SINK)), sink)
        .build()
        .expect("valid")
}

/// Runs `starved` on a thread of its own and a second relay beside it, in real time. Returns what
/// each delivered.
fn run_beside_starved_relay(keeper: Keeper) -> (Vec<u64>, Vec<u64>) {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let store = MemoryStore::new(1, Arc::clone(&clock));
    let events: Vec<_> = (0..100).map(|n| event("k", n)).collect();
    store.append(&events).expect("valid");
    let first = MemorySink::new(Arc::clone(&clock));
    let second = MemorySink::new(clock);
    let starves = BlockingSink {
        log: first.clone(),
        starved: AtomicBool::new(false),
        time: Duration::from_millis(1_500),
    };
    let stop = CancellationToken::new();
    let run = |relay: Relay, stop: CancellationToken| {
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(relay.run(stop)).expect("ends well");
        })
    };
    let a = run(real_relay(&store, "starved", keeper, Arc::new(starves)), stop.clone());
    std::thread::sleep(Duration::from_millis(200));
    let b_sink: Arc<dyn Sink> = Arc::new(second.clone());
    let b = run(real_relay(&store, "standby", Keeper::OwnThread, b_sink), stop.clone());
    let deadline = std::time::Instant::now() + Duration::from_secs(20);
    while first.delivered() + second.delivered() < 100 || first.delivered() == 0 {
        assert!(std::time::Instant::now() < deadline, "not delivered in 20 s");
        std::thread::sleep(Duration::from_millis(10));
    }
    stop.cancel();
    a.join().expect("no panic");
    b.join().expect("no panic");
    let numbers = |sink: &MemorySink| -> Vec<u64> {
        sink.deliveries().iter().map(|one| number(&one.event)).collect()
    };
    (numbers(&first), numbers(&second))
}

/// A starved runtime does not lose its lease, because leases are renewed on another thread;
/// no second relay publishes meanwhile.
#[test]
fn a_starved_relay_keeps_its_lease_and_nobody_publishes_beside_it() {
    let (starved, standby) = run_beside_starved_relay(Keeper::OwnThread);
    assert_eq!(starved, (0..100).collect::<Vec<_>>());
    assert!(standby.is_empty(), "{standby:?}");
}

/// The other way: where the renewals starve as well, the standby takes over after the TTL, and
/// the starved relay's late confirmation is fenced: it sends nothing beyond the call it was in.
#[test]
fn a_relay_whose_renewals_starve_stops_by_itself() {
    let (starved, standby) = run_beside_starved_relay(Keeper::SameRuntime);
    assert_eq!(standby, (0..100).collect::<Vec<_>>(), "all were taken over, in order");
    assert!(starved.len() <= 100, "one call at most: {starved:?}");
}
