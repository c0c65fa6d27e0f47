//! A simulation: one store, two brokers, and relays that start and stop.
//!
//! Invariant: all randomness comes from the seed, and all time is Tokio's paused time.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::clock::TokioClock;
use postrider_conformance::faulty::{FaultInjector, FaultRates, Faulty};
use postrider_conformance::samples::{consumer, group, relay as relay_id};
use postrider_core::{
    Capabilities, Chain, Clock, EventField, EventFilter, FeedSource, Outcome, PollInterval,
    Publish, Result, RetentionPolicy, RetryPolicy, Sink,
};
use postrider_relay::{Keeper, RateLimit, Relay, RelayOptions, RelayStatus, Retain, SinkOptions};
use postrider_sink_memory::MemorySink;
use postrider_store_memory::MemoryStore;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// The group of all relays.
pub(crate) const GROUP: &str = "relays";
/// The relay's sinks; each has checkpoints of its own.
pub(crate) const SINKS: [&str; 2] = ["broker", "second"];

/// When each event was handed to a sink.
type Attempts = Arc<Mutex<Vec<Duration>>>;

pub(crate) struct Simulation {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) store: MemoryStore,
    /// One behind each of the relay's sinks.
    pub(crate) brokers: [MemorySink; SINKS.len()],
    pub(crate) sink_options: [SinkOptions; SINKS.len()],
    pub(crate) attempts: [Attempts; SINKS.len()],
    /// Events older than this are pruned, if any are.
    keep: Option<Duration>,
    pub(crate) injector: Arc<FaultInjector>,
    pub(crate) sink_injector: Arc<FaultInjector>,
    pub(crate) rng: StdRng,
    lives: u64,
}

/// A running relay. Dropping it is like kill -9.
pub(crate) struct RunningRelay {
    pub(crate) status: RelayStatus,
    stop: CancellationToken,
    task: JoinSet<Result<()>>,
}

impl RunningRelay {
    /// A planned stop.
    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        while self.task.join_next().await.is_some() {}
    }
}

fn choose_options(name: &str, rng: &mut StdRng) -> SinkOptions {
    let mut options = SinkOptions::new(consumer(name));
    if rng.random() {
        options.filter = EventFilter::default()
            .include(EventField::Type, [["order.*", "*.paid"][rng.random_range(0..2)]])
            .exclude(EventField::Key, [format!("k{}*", rng.random_range(0..4))]);
    }
    // A scenario appends about 25 events a second.
    options.rate = rng.random::<bool>().then(|| RateLimit::new(rng.random_range(5..40)));
    options
}

impl Simulation {
    pub(crate) fn new(seed: u64) -> Self {
        let clock: Arc<dyn Clock> = Arc::new(TokioClock::default());
        let mut rng = StdRng::seed_from_u64(seed);
        let partitions = rng.random_range(1..=4);
        let brokers = SINKS.map(|_| {
            let limits = Capabilities {
                max_event_bytes: None,
                max_batch_records: rng.random_range(1..=64),
                max_batch_bytes: 1 << 20,
                max_in_flight: rng.random_range(1..=4),
                chain: [Chain::One, Chain::InTurn, Chain::Many][rng.random_range(0..3)],
                dedup_window: None,
            };
            MemorySink::new(Arc::clone(&clock)).with_capabilities(limits)
        });
        let keep =
            rng.random::<bool>().then(|| Duration::from_millis(rng.random_range(2_000..6_000)));
        Self {
            store: MemoryStore::seeded(partitions, Arc::clone(&clock), rng.random()),
            brokers,
            sink_options: SINKS.map(|name| choose_options(name, &mut rng)),
            attempts: Default::default(),
            keep,
            injector: FaultInjector::new(rng.random(), FaultRates::CALM, Arc::clone(&clock)),
            sink_injector: FaultInjector::new(rng.random(), FaultRates::CALM, Arc::clone(&clock)),
            clock,
            rng,
            lives: 0,
        }
    }

    /// Starts a relay whose store, source and sink have injected faults.
    pub(crate) fn start_relay(&mut self) -> RunningRelay {
        self.lives += 1;
        let feed = Arc::new(self.store.clone());
        let poll = PollInterval::default();
        let source = Arc::new(FeedSource::new(feed, Arc::clone(&self.clock), poll));
        let mut options = RelayOptions::new(group(GROUP), relay_id(&format!("r{}", self.lives)));
        options.keeper = Keeper::SameRuntime;
        options.seed = Some(self.rng.random());
        options.lease_ttl = Duration::from_millis(600);
        options.retention = self.keep.map(|keep| Retain {
            every: Duration::from_millis(500),
            policy: RetentionPolicy { keep, batch: 20, dry_run: false },
        });
        let mut builder = Relay::builder(
            Arc::new(Faulty::new(source, Arc::clone(&self.injector))),
            Arc::new(Faulty::new(Arc::new(self.store.clone()), Arc::clone(&self.injector))),
            options,
        )
        .clock(Arc::clone(&self.clock));
        for (at, mut sink) in self.sink_options.clone().into_iter().enumerate() {
            sink.publish_timeout = Duration::from_secs(2);
            sink.retry = RetryPolicy::default()
                .max_attempts(self.rng.random_range(2..=6))
                .max_delay(Duration::from_secs(2));
            let broker = Arc::new(self.brokers[at].clone());
            let shared = SharedSink {
                broker: Faulty::new(broker, Arc::clone(&self.sink_injector)),
                clock: Arc::clone(&self.clock),
                attempts: Arc::clone(&self.attempts[at]),
            };
            builder = builder.sink(sink, Arc::new(shared));
        }
        let relay = builder.build().expect("the simulation's options are valid");
        let stop = CancellationToken::new();
        let mut task = JoinSet::new();
        let status = relay.status();
        task.spawn(relay.run(stop.clone()));
        RunningRelay { status, stop, task }
    }
}

/// One broker behind the sinks of several relays: a relay that ends closes only its own.
pub(crate) struct SharedSink {
    pub(crate) broker: Faulty<MemorySink>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) attempts: Attempts,
}

#[async_trait]
impl Sink for SharedSink {
    fn capabilities(&self) -> Capabilities {
        self.broker.capabilities()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        let times = std::iter::repeat_n(self.clock.elapsed(), batch.records().len());
        self.attempts.lock().expect("no holder panics").extend(times);
        self.broker.publish(batch).await
    }

    async fn check(&self) -> Result<()> {
        self.broker.check().await
    }

    async fn close(&self) -> Result<()> {
        Ok(())
    }
}
