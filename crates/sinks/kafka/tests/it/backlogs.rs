//! Runs: the backlog of one key.
//!
//! Invariant: whatever ends a run, the topic holds a prefix of the key's events.

use std::sync::Arc;
use std::time::Duration;

use postrider_conformance::samples::{key, record, sized_event};
use postrider_conformance::sink::ReceiverFault;
use postrider_core::{
    CallState, ContentType, ErrorKind, EventId, EventType, NewEvent, Outcome, Record, Secret, Sink,
    Topic,
};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::kafka::protocol::NOT_ENOUGH_REPLICAS;
use postrider_servers::kafka::{Kafka as Cluster, Options, RELEASES, Tenant};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::Kafka;
use rdkafka::message::Message;
use tokio::time::sleep;

use crate::proxy::{Plan, start_proxy};
use crate::{
    PATIENCE, SHORT, THROTTLED, TOPIC, administer, are_all_confirmed, assert_in_order, broker,
    config, confirm, deliver, deliver_with, empty_broker, expect_first_failed, ids, make_topic,
    one, publish, publish_with, read_records, read_stored_ids, records_over_keys, run_blocking,
    sink,
};

const LENGTH: u64 = 40;
/// Of two partitions, these keys have one each.
const KEY: &str = "a";
const OTHER_KEY: &str = "d";
/// The client prepares a request before the answer to the one before only if that is so small.
const PAIRS: (&str, &str) = ("batch.num.messages", "2");

struct Route {
    broker: Tenant,
    proxy: FaultProxy<Plan>,
    sink: Arc<Kafka>,
}

impl Route {
    /// Returns a sink that sends runs to a topic which refuses batches above 5,000 bytes.
    async fn start(overrides: &[(&str, &str)], timeout: Duration) -> Self {
        Self::start_on(empty_broker().await, overrides, timeout).await
    }

    async fn start_on(broker: Tenant, overrides: &[(&str, &str)], timeout: Duration) -> Self {
        make_topic(&broker, TOPIC, 2, &[("max.message.bytes", "5000")]);
        let (proxy, proxied) = start_proxy(&broker);
        let mut settings = config(&proxied).timeout(timeout);
        for (name, value) in overrides {
            settings.librdkafka.insert((*name).into(), Secret::new(*value));
        }
        let route = Self { broker, proxy, sink: sink(&settings) };
        route.wait_for_runs().await;
        route
    }

    /// Sends chains until one takes clearly fewer requests than it has events. The partition of
    /// [`KEY`] learns nothing of the producer from that.
    async fn wait_for_runs(&self) {
        let wait = Wait::new("events share requests", PATIENCE).every(Duration::from_millis(300));
        loop {
            self.proxy.plan().requests = 0;
            deliver(&self.sink, &build_chain(OTHER_KEY)).await;
            if self.proxy.plan().requests < 30 {
                return;
            }
            wait.pause_async().await.expect("in time");
        }
    }

    /// Returns the arrivals of these events, with repetitions.
    async fn read_arrivals(&self, events: &[Record]) -> Vec<EventId> {
        let wanted = ids(events);
        let mut stored = read_stored_ids(&self.broker).await;
        stored.retain(|id| wanted.contains(id));
        stored
    }
}

fn build_chain(key: &str) -> Vec<Record> {
    (0..LENGTH).map(|n| one(key, n)).collect()
}

fn build_chain_with_large_event(place: usize) -> Vec<Record> {
    let mut events = build_chain(KEY);
    events[place] = record(sized_event(KEY, 0, 30_000), 0);
    events
}

fn assert_refused_at(outcomes: &[Outcome], place: usize) {
    assert!(are_all_confirmed(&outcomes[..place]), "{outcomes:?}");
    assert_eq!(expect_first_failed(&outcomes[place..]).kind(), ErrorKind::Permanent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_takes_few_requests_even_if_its_topic_allows_only_small_ones() {
    let route = Route::start(&[], PATIENCE).await;
    // Each refusal divides the batches by four, and a short chain may never meet one.
    for _ in 0..4 {
        deliver(&route.sink, &records_over_keys(500, 1)).await;
        route.wait_for_runs().await;
    }
    let events = records_over_keys(500, 1);
    route.proxy.plan().requests = 0;
    assert!(are_all_confirmed(&publish(&route.sink, &events).await));
    assert!(route.proxy.plan().requests < 100);
    assert_eq!(route.read_arrivals(&events).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_in_a_run_stops_only_its_key_and_repeats_nothing() {
    check_refusals(&Route::start(&[PAIRS], PATIENCE).await).await;
}

async fn check_refusals(route: &Route) {
    // Place 1 is the first record that the partition gets from the gapless producer.
    for place in [1, 2, 21] {
        route.wait_for_runs().await;
        let events = build_chain_with_large_event(place);
        let others = build_chain(OTHER_KEY);
        let (refused, passed) =
            tokio::join!(publish(&route.sink, &events), publish(&route.sink, &others));
        assert_refused_at(&refused, place);
        assert!(are_all_confirmed(&passed), "{passed:?}");
        assert_eq!(route.read_arrivals(&events).await, ids(&events[..place]));
        assert_eq!(route.read_arrivals(&others).await, ids(&others));
    }
    let stored = read_records(&route.broker, TOPIC).await;
    assert!(stored.iter().any(|one| one.partition() != stored[0].partition()));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_follows_an_event_that_the_client_does_not_take() {
    let limits = [("message.max.bytes", "4000"), ("queue.buffering.max.messages", "7")];
    let route = Route::start(&limits, PATIENCE).await;
    let events = build_chain_with_large_event(20);
    assert_refused_at(&publish(&route.sink, &events).await, 20);
    assert_eq!(route.read_arrivals(&events).await, ids(&events[..20]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_goes_on_to_another_topic_only_after_its_run_is_confirmed() {
    let route = Route::start(&[PAIRS], PATIENCE).await;
    make_topic(&route.broker, "bills", 1, &[]);
    let build_bill = |n| {
        let topic = Topic::new("bills").unwrap();
        let bill = NewEvent::builder(key(KEY), topic, EventType::new("Billed").unwrap());
        record(bill.payload(ContentType::new("text/plain").unwrap(), "1").build().unwrap(), n)
    };
    let bills = Vec::from_iter((0..LENGTH).map(build_bill));
    let events = [build_chain(KEY), bills.clone(), build_chain_with_large_event(39), bills];
    assert_refused_at(&publish(&route.sink, &events.concat()).await, 119);
    assert_eq!(read_records(&route.broker, "bills").await.len(), 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_overtakes_an_event_that_times_out_in_a_run() {
    let route = Route::start(&[PAIRS, ("retries", "1")], SHORT).await;
    let events = build_chain(KEY);
    route.proxy.plan().faults.poisoned.insert(events[20].event.id(), ReceiverFault::Unreachable);
    let outcomes = publish(&route.sink, &events).await;
    let confirmed = outcomes.iter().take_while(|one| matches!(one, Outcome::Confirmed)).count();
    let kind = expect_first_failed(&outcomes[confirmed..]).kind();
    assert!([THROTTLED, ErrorKind::Transient].contains(&kind), "{outcomes:?}");
    route.wait_for_runs().await;
    assert_eq!(route.read_arrivals(&events[20..]).await, []);
    route.proxy.plan().faults.poisoned.clear();
    deliver(&route.sink, &events[confirmed..]).await;
    assert_in_order(&route.read_arrivals(&events).await, &events);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rest_of_a_dropped_run_is_never_sent() {
    let route = Route::start(&[PAIRS], PATIENCE).await;
    let events = build_chain(KEY);
    route.proxy.plan().unheld = 4;
    route.proxy.hold();
    tokio::select! {
        outcomes = publish(&route.sink, &events) => panic!("{outcomes:?}"),
        () = route.proxy.wait_until_holding() => {}
    }
    route.proxy.release();
    route.wait_for_runs().await;
    let arrived = route.read_arrivals(&events).await;
    assert!(ids(&events[..12]).starts_with(&arrived), "{} arrived", arrived.len());
}

/// The broker has no state for a new producer, so it stores the second request without the first.
#[tokio::test(flavor = "multi_thread")]
async fn a_later_requests_success_confirms_nothing_of_a_failed_one() {
    let broker = broker().await;
    let events = records_over_keys(4, 4);
    confirm(&sink(&config(&broker)), &events[0]).await;
    let (proxy, proxied) = start_proxy(&broker);
    let mut settings = config(&proxied);
    settings.librdkafka.insert("batch.num.messages".into(), Secret::new("1"));
    let sink = sink(&settings);
    proxy.plan().next_refusal = Some(NOT_ENOUGH_REPLICAS);
    proxy.hold();
    tokio::join!(deliver(&sink, &events[1..]), async {
        proxy.wait_until_holding().await;
        sleep(Duration::from_millis(100)).await;
        proxy.release();
    });
    assert_in_order(&read_stored_ids(&broker).await, &events);
}

/// Delays one request beyond the time-out, and lets it arrive behind a newer event.
async fn check_late_request(route: &Route, unheld: usize) {
    route.wait_for_runs().await;
    let state = CallState::default();
    let events = [build_chain(KEY), vec![one(KEY, LENGTH)]];
    route.proxy.plan().unheld = unheld;
    route.proxy.plan().most_held = Some(1);
    route.proxy.hold();
    for events in &events {
        deliver_with(&route.sink, &state, events).await;
    }
    assert!(route.proxy.is_holding());
    let before = route.proxy.plan().requests;
    route.proxy.release();
    postrider_servers::wait::until("it is sent", async || route.proxy.plan().requests > before)
        .await;
    sleep(Duration::from_millis(500)).await;
    let events = events.concat();
    assert_eq!(route.read_arrivals(&events).await, ids(&events), "request {unheld}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_request_never_lands_behind_a_newer_event() {
    let route = Route::start(&[PAIRS], SHORT).await;
    // The usual producer sends the first request, and the gapless one the others.
    for unheld in [0, 1, 5] {
        check_late_request(&route, unheld).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_that_outlasts_its_call_ends_when_the_partition_is_given_up() {
    let route = Route::start(&[PAIRS], SHORT).await;
    let state = CallState::default();
    let events = build_chain(KEY);
    route.proxy.plan().faults.poisoned.insert(events[20].event.id(), ReceiverFault::Unreachable);
    assert!(!are_all_confirmed(&publish_with(&route.sink, &state, &events).await));
    drop(state);
    route.wait_for_runs().await;
    route.proxy.plan().heal();
    sleep(SHORT).await;
    assert_eq!(route.read_arrivals(&events[20..]).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_moves_at_most_once_when_its_topic_grows() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied));
    // The usual producer knows one partition, and the gapless one starts with twelve.
    confirm(&sink, &one(KEY, 0)).await;
    administer(&broker, |admin| admin.set_partitions(&broker.name(TOPIC), 12));
    let route = Route { broker, proxy, sink };
    route.wait_for_runs().await;
    let events = [build_chain(KEY), build_chain(KEY), build_chain(KEY)];
    for chain in &events {
        deliver(&route.sink, chain).await;
    }
    // Partition 0 is read first, so a key that went back to it would be out of order.
    assert_eq!(route.read_arrivals(&events.concat()).await, ids(&events.concat()));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_product_gets_one_event_at_a_time_and_the_doctor_says_so() {
    let broker = broker().await;
    for is_other_product in [false, true] {
        let (proxy, proxied) = start_proxy(&broker);
        proxy.plan().is_other_product = is_other_product;
        let sink = sink(&config(&proxied));
        let notices = sink.examine().await.unwrap();
        let codes = Vec::from_iter(notices.iter().filter_map(|notice| notice.code_id()));
        assert_eq!(codes.contains(&"kafka.pipelining"), is_other_product);
        for _ in 0..5 * usize::from(is_other_product) {
            proxy.plan().requests = 0;
            deliver(&sink, &build_chain(KEY)).await;
            assert_eq!(proxy.plan().requests as u64, LENGTH);
            sleep(Duration::from_millis(300)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn runs_keep_their_order_on_every_supported_release() {
    for release in RELEASES {
        let options = Options { release, ..Options::default() };
        let cluster = run_blocking(move || Cluster::launch(&options).expect(release)).await;
        eprintln!("Kafka {release}");
        check_refusals(&Route::start_on(Tenant::join(&cluster), &[PAIRS], PATIENCE).await).await;
        let route = Route::start_on(Tenant::join(&cluster), &[PAIRS], SHORT).await;
        for unheld in [0, 5] {
            check_late_request(&route, unheld).await;
        }
    }
}
