//! The order of a key's events under refusals, late requests and changes of the relay.
//!
//! Invariant: what is asserted about order holds for both isolation levels of a consumer.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_conformance::samples::{key, record, sized_event};
use postrider_conformance::sink::ReceiverFault;
use postrider_core::{
    ContentType, ErrorKind, EventId, EventType, NewEvent, Outcome, PartitionId, Publish, Record,
    Secret, Sender, Sink, Topic,
};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::fixtures::kafka::Isolation;
use postrider_servers::kafka::protocol::NOT_ENOUGH_REPLICAS;
use postrider_servers::kafka::{Kafka as Cluster, Options, RELEASES, Tenant};
use postrider_servers::wait;
use postrider_sink_kafka::{Kafka, KafkaConfig};
use tokio::time::sleep;

use crate::proxy::{Plan, start_proxy};
use crate::transactions::read_committed_ids;
use crate::{
    Lease, PATIENCE, SHORT, TOPIC, administer, are_all_confirmed, assert_in_order, broker, config,
    confirm, deliver, deliver_as, empty_broker, expect_first_failed, ids, make_topic, one, publish,
    publish_as, read_stored_ids, read_with, records_over_keys, run_blocking, sink,
};

const LENGTH: u64 = 40;
const KEY: &str = "a";
/// The client sends a request before the answer to the one before only if that is so small.
const PAIRS: (&str, &str) = ("batch.num.messages", "2");
pub(crate) const BOTH_LEVELS: [Isolation; 2] = [Isolation::Committed, Isolation::Uncommitted];

/// A proxy before a topic that refuses batches above 5,000 bytes.
pub(crate) struct Route {
    pub(crate) broker: Tenant,
    pub(crate) proxy: FaultProxy<Plan>,
    pub(crate) settings: KafkaConfig,
}

impl Route {
    async fn start(overrides: &[(&str, &str)]) -> Self {
        Self::start_on(empty_broker().await, overrides)
    }

    pub(crate) fn start_on(broker: Tenant, overrides: &[(&str, &str)]) -> Self {
        make_topic(&broker, TOPIC, 2, &[("max.message.bytes", "5000")]);
        let (proxy, proxied) = start_proxy(&broker);
        let mut settings = config(&proxied);
        for (name, value) in overrides {
            settings.librdkafka.insert((*name).into(), Secret::new(*value));
        }
        Self { broker, proxy, settings }
    }

    /// Returns the arrivals of these events, with repetitions.
    async fn read_arrivals(&self, events: &[Record], isolation: Isolation) -> Vec<EventId> {
        let wanted = ids(events);
        let stored = read_with(&self.broker, TOPIC, isolation).await;
        let stored = stored.iter().map(|one| crate::to_delivered(one).id);
        stored.filter(|id| wanted.contains(id)).collect()
    }

    /// Delays a request with events, after `unheld` others have passed.
    pub(crate) fn delay_request(&self, unheld: usize) {
        self.proxy.hold();
        let mut plan = self.proxy.plan();
        (plan.unheld, plan.most_held) = (unheld, Some(1));
    }

    /// Starts a call, and drops it when one of its requests is delayed, as a relay that stops does.
    pub(crate) async fn abandon(&self, sink: &Kafka, lease: &Lease, events: &[Record]) {
        self.delay_request(0);
        tokio::select! {
            _ = deliver_as(sink, Some(lease), events) => panic!("no request was delayed"),
            () = self.proxy.wait_until_holding() => {}
        }
    }

    /// Lets the delayed request arrive.
    pub(crate) async fn release(&self) {
        assert!(self.proxy.is_holding());
        let before = self.proxy.plan().requests;
        self.proxy.release();
        wait::until("it is sent", async || self.proxy.plan().requests > before).await;
        sleep(Duration::from_millis(500)).await;
    }

    async fn assert_newest_is_last(&self, events: &[Record]) {
        for isolation in BOTH_LEVELS {
            let arrived = self.read_arrivals(events, isolation).await;
            assert_in_order(&arrived, events);
            assert_eq!(arrived.last(), ids(events).last(), "{isolation:?}");
        }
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

pub(crate) fn build_event(key_name: &str, topic: &str, bytes: usize) -> Record {
    let (topic, kind) = (Topic::new(topic).expect("valid"), EventType::new("Made").expect("valid"));
    let event = NewEvent::builder(key(key_name), topic, kind);
    let event = event.payload(ContentType::new("text/plain").expect("valid"), "x".repeat(bytes));
    record(event.build().expect("valid"), 0)
}

fn assert_refused_at(outcomes: &[Outcome], place: usize) {
    assert!(are_all_confirmed(&outcomes[..place]), "{outcomes:?}");
    assert_eq!(expect_first_failed(&outcomes[place..]).kind(), ErrorKind::Permanent);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_takes_few_requests_and_producers_even_if_its_topic_allows_only_small_ones() {
    let route = Route::start(&[]).await;
    let sink = sink(&route.settings);
    deliver(&sink, &records_over_keys(500, 1)).await;
    assert!(route.proxy.plan().inits <= 10);
    let events = records_over_keys(500, 1);
    route.proxy.plan().requests = 0;
    assert!(are_all_confirmed(&publish(&sink, &events).await));
    assert!(route.proxy.plan().requests < 100);
    assert_eq!(route.read_arrivals(&events, Isolation::Committed).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn no_consumer_sees_an_event_behind_a_refused_one_and_other_keys_go_on() {
    check_refusals(&Route::start(&[PAIRS]).await).await;
}

async fn check_refusals(route: &Route) {
    for place in [0, 1, 21] {
        let (events, others) = (build_chain_with_large_event(place), build_chain("d"));
        let outcomes = publish(&sink(&route.settings), &[&events[..], &others].concat()).await;
        assert_refused_at(&outcomes[..events.len()], place);
        assert!(are_all_confirmed(&outcomes[events.len()..]), "{outcomes:?}");
        assert_eq!(route.read_arrivals(&events, Isolation::Committed).await, ids(&events[..place]));
        assert_eq!(route.read_arrivals(&events[place..], Isolation::Uncommitted).await, []);
        route.assert_newest_is_last(&others).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_follows_an_event_that_the_client_does_not_take() {
    let limits = [("message.max.bytes", "4000"), ("queue.buffering.max.messages", "7")];
    let route = Route::start(&limits).await;
    let events = build_chain_with_large_event(20);
    assert_refused_at(&publish(&sink(&route.settings), &events).await, 20);
    assert_eq!(route.read_arrivals(&events, Isolation::Committed).await, ids(&events[..20]));
    assert_eq!(route.read_arrivals(&events[20..], Isolation::Uncommitted).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_goes_on_to_another_topic_only_after_its_earlier_events_are_stored() {
    let route = Route::start(&[PAIRS]).await;
    make_topic(&route.broker, "bills", 1, &[]);
    let build_bills = || Vec::from_iter((0..LENGTH).map(|_| build_event(KEY, "bills", 1)));
    let events = [build_chain(KEY), build_bills(), build_chain_with_large_event(39), build_bills()];
    assert_refused_at(&publish(&sink(&route.settings), &events.concat()).await, 119);
    for isolation in BOTH_LEVELS {
        let bills = read_with(&route.broker, "bills", isolation).await;
        let arrived = Vec::from_iter(bills.iter().map(|one| crate::to_delivered(one).id));
        assert_in_order(&arrived, &events[1]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_overtakes_an_event_that_times_out() {
    let route = Route::start(&[PAIRS]).await;
    let sink = sink(&route.settings.clone().timeout(SHORT));
    let events = build_chain(KEY);
    route.proxy.plan().faults.poisoned.insert(events[20].event.id(), ReceiverFault::Unreachable);
    let outcomes = publish_as(&sink, None, &events, SHORT).await;
    let confirmed = outcomes.iter().take_while(|one| matches!(one, Outcome::Confirmed)).count();
    assert!(confirmed <= 20, "{outcomes:?}");
    assert_eq!(route.read_arrivals(&events[20..], Isolation::Uncommitted).await, []);
    route.proxy.plan().heal();
    deliver(&sink, &events[confirmed..]).await;
    route.assert_newest_is_last(&events).await;
}

/// The broker has no state for a new producer, so it stores the second request without the first.
#[tokio::test(flavor = "multi_thread")]
async fn a_later_requests_success_confirms_nothing_of_a_failed_one() {
    for has_transactions in [false, true] {
        let route = Route::start(&[("batch.num.messages", "1")]).await;
        let events = records_over_keys(8, 8);
        let sink = sink(&route.settings.clone().transactions(has_transactions));
        route.proxy.plan().next_refusal = Some(NOT_ENOUGH_REPLICAS);
        route.proxy.hold();
        tokio::join!(deliver(&sink, &events), async {
            route.proxy.wait_until_holding().await;
            sleep(Duration::from_millis(100)).await;
            route.proxy.release();
        });
        assert_in_order(&read_stored_ids(&route.broker).await, &events);
    }
}

/// Delays one request beyond the time-out, and lets it arrive behind a newer event.
async fn check_late_request(route: &Route, sink: &Kafka, unheld: usize) {
    let events = [build_chain(KEY), vec![one(KEY, LENGTH)]];
    route.delay_request(unheld);
    for events in &events {
        deliver(sink, events).await;
    }
    route.release().await;
    route.assert_newest_is_last(&events.concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_has_timed_out_never_lands_behind_a_newer_event() {
    for (has_transactions, unheld) in [(true, 0), (true, 5), (false, 5)] {
        let route = Route::start(&[PAIRS]).await;
        let sink = sink(&route.settings.clone().timeout(SHORT).transactions(has_transactions));
        check_late_request(&route, &sink, unheld).await;
    }
}

/// Delays the second of three events across a restart. Returns the events.
async fn restart_with_late_request(route: &Route, settings: &KafkaConfig) -> Vec<Record> {
    let events = records_over_keys(3, 1);
    let (before, lease) = (sink(settings), Lease::default());
    deliver_as(&before, Some(&lease), &events[..1]).await;
    route.abandon(&before, &lease, &events[1..2]).await;
    deliver_as(&sink(settings), Some(&Lease::default()), &events[1..]).await;
    route.release().await;
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_delayed_across_a_restart_lands_last_only_without_transactions() {
    let route = Route::start(&[]).await;
    route.assert_newest_is_last(&restart_with_late_request(&route, &route.settings).await).await;
    let unfenced = route.settings.clone().transactions(false);
    let events = restart_with_late_request(&route, &unfenced).await;
    let is_last = async || {
        route.read_arrivals(&events, Isolation::Committed).await.last() == Some(&ids(&events)[1])
    };
    wait::until("the late request is stored", is_last).await;
}

/// A relay that is paused while it takes the transactional id, and wakes when its lease is gone.
/// The function says whether the id has been taken.
struct PausedRelay<F>(F);

impl<F: Fn() -> bool + Send + Sync> Sender for PausedRelay<F> {
    fn name(&self) -> &str {
        Lease::NAME
    }

    fn has_lease(&self) -> bool {
        !self.0()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_wakes_and_fences_its_successor_sends_nothing_and_stops_nobody() {
    let route = Route::start(&[]).await;
    let events = records_over_keys(4, 1);
    let (old, new, lease) = (sink(&route.settings), sink(&route.settings), Lease::default());
    deliver_as(&old, Some(&lease), &events[..1]).await;
    deliver_as(&new, Some(&lease), &events[1..3]).await;
    let inits = route.proxy.plan().inits;
    let paused = PausedRelay(|| route.proxy.plan().inits > inits);
    let late = publish_as(&old, Some(&paused), &events[1..2], PATIENCE).await;
    assert_eq!(expect_first_failed(&late).kind(), ErrorKind::Fenced);
    assert!(route.proxy.plan().inits > inits, "it has fenced its successor");
    route.assert_newest_is_last(&events[..3]).await;
    assert!(are_all_confirmed(&publish_as(&new, Some(&lease), &events[3..], PATIENCE).await));
    route.assert_newest_is_last(&events).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_check_nor_a_replay_fences_a_relay() {
    let route = Route::start(&[]).await;
    let (relay, lease) = (sink(&route.settings), Lease::default());
    deliver_as(&relay, Some(&lease), &[one(KEY, 0)]).await;
    let inits = route.proxy.plan().inits;
    let other = sink(&config(&route.broker));
    other.check().await.expect("usable");
    confirm(&other, &one(KEY, 0)).await;
    deliver_as(&relay, Some(&lease), &[one(KEY, 1)]).await;
    assert_eq!(route.proxy.plan().inits, inits);
}

#[tokio::test(flavor = "multi_thread")]
async fn relays_on_two_copies_of_a_database_both_deliver() {
    let route = Route::start(&[]).await;
    let copies = [build_chain("a"), build_chain("d")];
    let work = async |events: &Vec<Record>| {
        let (sink, lease) = (sink(&route.settings), Lease::default());
        for batch in events.chunks(10) {
            deliver_as(&sink, Some(&lease), batch).await;
        }
    };
    join_all(copies.iter().map(work)).await;
    for events in &copies {
        route.assert_newest_is_last(events).await;
    }
}

/// The brokers would end the transaction only after the reader has given up.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_call_leaves_no_transaction_open_for_consumers_to_wait_for() {
    let broker = broker().await;
    make_topic(&broker, "bills", 1, &[]);
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied));
    proxy.plan().unheld = 1;
    proxy.hold();
    let events = [one(KEY, 0), build_event(KEY, "bills", 1)];
    tokio::select! {
        outcomes = publish(&sink, &events) => panic!("{outcomes:?}"),
        () = proxy.wait_until_holding() => {}
    }
    proxy.release();
    assert_eq!(read_committed_ids(&broker).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_moves_at_most_once_when_its_topic_grows() {
    let broker = broker().await;
    let (before, after, lease) = (sink(&config(&broker)), sink(&config(&broker)), Lease::default());
    let events = [build_chain(KEY), build_chain(KEY), build_chain(KEY), build_chain(KEY)];
    deliver_as(&before, Some(&lease), &events[0]).await;
    administer(&broker, |admin| admin.set_partitions(&broker.name(TOPIC), 12));
    for (sink, chain) in [&before, &after, &before].into_iter().zip(&events[1..]) {
        deliver_as(sink, Some(&lease), chain).await;
    }
    // Partition 0 is read first, so a key that went back to it would be out of order.
    assert_eq!(read_stored_ids(&broker).await, ids(&events.concat()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn more_partitions_than_a_process_has_producers_take_turns() {
    const PARTITIONS: u32 = 300;
    let broker = broker().await;
    let sink: Arc<Kafka> = sink(&config(&broker));
    let events = records_over_keys(PARTITIONS.into(), PARTITIONS.into());
    let calls = (0..).zip(&events).map(async |(number, event)| {
        let partition = PartitionId::numbered(number, PARTITIONS);
        let call = Publish::new(&partition, std::slice::from_ref(event));
        wait::until("it is sent", async || are_all_confirmed(&sink.publish(call).await)).await;
    });
    join_all(calls).await;
    assert_in_order(&read_stored_ids(&broker).await, &events);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn keys_keep_their_order_on_every_supported_release() {
    for release in RELEASES {
        let options = Options { release, ..Options::default() };
        let cluster = run_blocking(move || Cluster::launch(&options).expect(release)).await;
        eprintln!("Kafka {release}");
        let route = Route::start_on(Tenant::join(&cluster), &[PAIRS]);
        check_refusals(&route).await;
        check_late_request(&route, &sink(&route.settings.clone().timeout(SHORT)), 5).await;
        let events = restart_with_late_request(&route, &route.settings).await;
        route.assert_newest_is_last(&events).await;
    }
}
