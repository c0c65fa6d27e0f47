//! Seeded schedules of delayed requests, restarts and refused events, with default settings.
//!
//! Invariant: after each fault, the last record of a key in a topic is its newest event there, for
//! both isolation levels of a consumer.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use postrider_core::{ErrorKind, EventId, Outcome, Record};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::Kafka;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::order::{BOTH_LEVELS, Route, build_event};
use crate::{
    Lease, PATIENCE, SHORT, TOPIC, assert_in_order, empty_broker, make_topic, publish_as,
    read_with, sink, to_delivered,
};

const TOPICS: [&str; 2] = [TOPIC, "bills"];
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// A refused event of these keys is parked, and blocks its key. The others' are skipped.
const PARKING: [&str; 2] = ["e", "f"];
const REFUSED_BYTES: usize = 6_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// A request arrives after its time-out and after newer events.
    LateRequest,
    /// The relay stops while a request is delayed. The next one starts at an older checkpoint.
    Restart,
    /// The same, but the first relay was only paused, and calls its sink again.
    Pause,
    /// The connection ends before an answer.
    LostAnswer,
}

/// Plays a relay: it sends until each event is confirmed, skipped or behind a parked one.
struct Play {
    route: Route,
    sink: Arc<Kafka>,
    lease: Lease,
    outbox: Vec<Record>,
    /// The dead letters.
    dead: HashSet<EventId>,
}

impl Play {
    fn append(&mut self, rng: &mut StdRng, count: usize, refused_share: f64) {
        for _ in 0..count {
            let key = KEYS[rng.random_range(0..KEYS.len())];
            let topic = TOPICS[usize::from(rng.random_bool(0.2))];
            let is_refused = rng.random_bool(refused_share);
            let bytes = if is_refused { REFUSED_BYTES } else { rng.random_range(1..500) };
            self.outbox.push(build_event(key, topic, bytes));
        }
    }

    /// Lists the events from `first` on that are neither dead letters nor behind a parked one.
    fn list_live(&self, first: usize) -> Vec<Record> {
        let mut blocked = HashSet::new();
        let mut live = Vec::new();
        for (place, record) in self.outbox.iter().enumerate() {
            let key = record.event.key().as_str();
            if self.dead.contains(&record.event.id()) {
                blocked.extend(PARKING.contains(&key).then_some(key));
            } else if place >= first && !blocked.contains(key) {
                live.push(record.clone());
            }
        }
        live
    }

    async fn deliver(&mut self, first: usize) {
        let wait = Wait::new("all events are settled", PATIENCE * 2);
        let mut confirmed = HashSet::new();
        loop {
            let mut pending = self.list_live(first);
            pending.retain(|record| !confirmed.contains(&record.event.id()));
            if pending.is_empty() {
                return;
            }
            let outcomes = publish_as(&self.sink, Some(&self.lease), &pending, PATIENCE).await;
            for (Record { event, .. }, outcome) in pending.iter().zip(outcomes) {
                match outcome {
                    Outcome::Confirmed => confirmed.extend([event.id()]),
                    Outcome::Failed(error) if error.kind() == ErrorKind::Permanent => {
                        assert_eq!(event.payload().len(), REFUSED_BYTES, "{error:?}");
                        self.dead.insert(event.id());
                    }
                    _ => {}
                }
            }
            wait.pause_async().await.expect("in time");
        }
    }

    async fn play(&mut self, rng: &mut StdRng, fault: Fault) {
        let first = self.outbox.len();
        // The delayed request has some of these events, and newer ones follow it.
        self.outbox.push(build_event(KEYS[0], TOPIC, 1));
        self.append(rng, 10, 0.0);
        let early = self.list_live(first);
        self.append(rng, 30, 0.06);
        self.outbox.push(build_event(KEYS[0], TOPIC, 1));
        match fault {
            Fault::LostAnswer => {
                self.route.proxy.plan().cut_next = true;
                return self.deliver(first).await;
            }
            Fault::LateRequest => {
                self.route.delay_request(rng.random_range(0..2));
                self.deliver(first).await;
            }
            Fault::Restart | Fault::Pause => {
                self.route.abandon(&self.sink, &self.lease, &early).await;
                let old = std::mem::replace(&mut self.sink, sink(&self.route.settings));
                let lost = std::mem::take(&mut self.lease);
                lost.is_lost.store(true, SeqCst);
                self.deliver(first.saturating_sub(rng.random_range(0..20))).await;
                if matches!(fault, Fault::Pause) {
                    publish_as(&old, Some(&lost), &early, PATIENCE).await;
                }
            }
        }
        self.route.release().await;
    }

    async fn judge(&self, context: &str) {
        for (topic, isolation) in TOPICS.into_iter().flat_map(|it| BOTH_LEVELS.map(|on| (it, on))) {
            let mut expected = self.list_live(0);
            expected.retain(|record| record.event.topic().as_str() == topic);
            let records = read_with(&self.route.broker, topic, isolation).await;
            let arrived = Vec::from_iter(records.iter().map(to_delivered));
            let last: HashMap<_, _> = arrived.iter().map(|one| (&*one.key, one.id)).collect();
            let newest = expected.iter().map(|one| (one.event.key().as_str(), one.event.id()));
            assert_eq!(last, newest.collect(), "{context}, {topic}, {isolation:?}");
            assert_in_order(&Vec::from_iter(arrived.iter().map(|one| one.id)), &expected);
        }
    }
}

async fn run_schedule(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let batch = ["1", "2", "10000"][rng.random_range(0..3)];
    let mut route = Route::start_on(empty_broker().await, &[("batch.num.messages", batch)]);
    make_topic(&route.broker, TOPICS[1], 1, &[("max.message.bytes", "5000")]);
    route.settings.timeout = SHORT;
    let sink = sink(&route.settings);
    let mut play =
        Play { route, sink, lease: Lease::default(), outbox: Vec::new(), dead: HashSet::new() };
    let mut faults = [Fault::LateRequest, Fault::Restart, Fault::Pause, Fault::LostAnswer];
    faults.shuffle(&mut rng);
    for fault in faults {
        play.play(&mut rng, fault).await;
        play.judge(&format!("seed {seed}, after {fault:?}")).await;
    }
    eprintln!("seed {seed}: {} events, {} refused", play.outbox.len(), play.dead.len());
    assert!(!play.dead.is_empty(), "seed {seed} has no refused event");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_keys_last_record_is_its_newest_event_in_one_schedule() {
    run_schedule(0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn each_keys_last_record_is_its_newest_event_in_twenty_schedules() {
    for seeds in Vec::from_iter(1..=20).chunks(4) {
        futures_util::future::join_all(seeds.iter().copied().map(run_schedule)).await;
    }
}
