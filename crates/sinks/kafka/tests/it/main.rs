//! The Kafka sink against Apache Kafka.
//!
//! Invariant: every test has topics of its own, and reads what arrived from them. Only slow tests
//! start brokers; all others share one.

mod access;
mod bounds;
mod changes;
mod copies;
mod failures;
mod guide;
mod hostile;
mod limits;
mod order;
mod partitions;
mod proxy;
#[cfg(feature = "schema-registry")]
mod registry;
#[cfg(feature = "schema-registry")]
mod registry_changes;
mod replicas;
mod restarts;
mod schedules;
mod suite;
mod transactions;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use postrider_conformance::samples::{event_with_id, fresh_id, record};
use postrider_conformance::sink::ReceivedMessage;
use postrider_core::{
    Error, ErrorKind, EventId, Outcome, PartitionId, Publish, Record, Sender, Sink,
};
use postrider_servers::fixtures::Message;
use postrider_servers::fixtures::kafka::{Isolation, OwnedMessage, Reader, decode};
use postrider_servers::kafka::{Admin, Tenant};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::{Kafka, KafkaConfig};
use tokio::time::Instant;

/// The topic of all that tests send: their events'.
const TOPIC: &str = "orders";
const NOTES: &str = "postrider-transactions";
const PATIENCE: Duration = Duration::from_secs(60);
/// For a sink that a test lets run into its timeout. On a busy machine any call may do so.
const SHORT: Duration = Duration::from_secs(2);
const THROTTLED: ErrorKind = ErrorKind::Throttled { retry_after: None };

/// Blocks elsewhere than on the runtime's threads.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("no panic")
}

/// The shared broker, without topics of this test.
async fn empty_broker() -> Tenant {
    run_blocking(|| Tenant::join_shared().expect("a broker")).await
}

/// The shared broker with the topic, in one partition.
async fn broker() -> Tenant {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[]);
    broker
}

/// Changes the broker. It blocks the test for a moment, but none of the sink's threads.
fn administer(broker: &Tenant, change: impl FnOnce(&Admin) -> postrider_servers::Result<()>) {
    change(broker.admin()).expect("Kafka does it");
}

fn make_topic(broker: &Tenant, name: &str, partitions: i32, settings: &[(&str, &str)]) {
    administer(broker, |admin| admin.create_topic(&broker.name(name), partitions, settings));
}

fn delete_topic(broker: &Tenant, name: &str) {
    administer(broker, |admin| admin.delete_topic(&broker.name(name)));
}

fn configure_topic(broker: &Tenant, key: &str, value: &str) {
    administer(broker, |admin| admin.configure_topic(&broker.name(TOPIC), key, value));
}

/// The settings of a sink that sends to this test's topics.
fn config(broker: &Tenant) -> KafkaConfig {
    let config = KafkaConfig::new(broker.address.to_string()).topic(broker.name("{topic}"));
    config.transactions_topic(broker.name(NOTES)).timeout(PATIENCE).connect_timeout(PATIENCE)
}

/// The same without transactions.
fn unfenced(broker: &Tenant) -> KafkaConfig {
    config(broker).transactions(false)
}

fn sink(config: &KafkaConfig) -> Arc<Kafka> {
    Arc::new(Kafka::new(config).expect("valid settings"))
}

/// All records of a topic, each partition's in order.
async fn read_records(broker: &Tenant, topic: &str) -> Vec<OwnedMessage> {
    read_with(broker, topic, Isolation::Committed).await
}

async fn read_with(broker: &Tenant, topic: &str, isolation: Isolation) -> Vec<OwnedMessage> {
    let brokers = broker.address.to_string();
    let topic = broker.name(topic);
    run_blocking(move || read(&brokers, &topic, isolation)).await
}

fn read(brokers: &str, topic: &str, isolation: Isolation) -> Vec<OwnedMessage> {
    let reader = Reader::new(brokers, isolation, PATIENCE).expect("an address");
    reader.read_topic(topic).expect("all records")
}

fn to_delivered(record: &OwnedMessage) -> ReceivedMessage {
    let Message { id, key, topic, event_type, content_type, headers, payload } =
        decode(record).expect("an event");
    let id = EventId::from_uuid(id);
    ReceivedMessage { id, key, topic, event_type, content_type, headers, payload }
}

/// All that the topic holds, in its order.
async fn read_stored(broker: &Tenant) -> Vec<ReceivedMessage> {
    read_records(broker, TOPIC).await.iter().map(to_delivered).collect()
}

async fn read_stored_ids(broker: &Tenant) -> Vec<EventId> {
    read_stored(broker).await.iter().map(|one| one.id).collect()
}

fn ids(records: &[Record]) -> Vec<EventId> {
    records.iter().map(|one| one.event.id()).collect()
}

fn one(key: &str, n: u64) -> Record {
    record(event_with_id(fresh_id(), key, n), n)
}

async fn publish(sink: &Kafka, records: &[Record]) -> Vec<Outcome> {
    publish_as(sink, None, records, PATIENCE).await
}

/// A relay's lease. All have the same source and sink.
#[derive(Default)]
struct Lease {
    is_lost: AtomicBool,
}

impl Lease {
    const NAME: &str = "shop";
}

impl Sender for Lease {
    fn name(&self) -> &str {
        Self::NAME
    }

    fn has_lease(&self) -> bool {
        !self.is_lost.load(SeqCst)
    }
}

async fn publish_as(
    sink: &Kafka,
    sender: Option<&dyn Sender>,
    records: &[Record],
    sending_time: Duration,
) -> Vec<Outcome> {
    let partition = PartitionId::numbered(0, 1);
    let call = Publish::new(&partition, records).within(sending_time);
    let call = sender.map_or(call, |sender| call.with_sender(sender));
    let outcomes = sink.publish(call).await;
    assert_eq!(outcomes.len(), records.len());
    outcomes
}

async fn confirm(sink: &Kafka, record: &Record) {
    let outcomes = publish(sink, std::slice::from_ref(record)).await;
    assert!(matches!(outcomes[0], Outcome::Confirmed), "{outcomes:?}");
}

/// Sends events again until each is acknowledged, as a relay does. Returns the failures on the way.
async fn deliver(sink: &Kafka, records: &[Record]) -> Vec<Error> {
    deliver_as(sink, None, records).await
}

async fn deliver_as(sink: &Kafka, sender: Option<&dyn Sender>, records: &[Record]) -> Vec<Error> {
    let mut pending = records.to_vec();
    let mut failures = Vec::new();
    let until = Instant::now() + PATIENCE * 2;
    while !pending.is_empty() {
        assert!(Instant::now() < until, "not delivered: {:?}", failures.last());
        let outcomes = publish_as(sink, sender, &pending, PATIENCE).await;
        for (record, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
            match outcome {
                Outcome::Confirmed | Outcome::Duplicate => continue,
                Outcome::HeldBack => {}
                Outcome::Failed(error) => failures.push(error),
            }
            pending.push(record);
        }
        assert!(failures.iter().all(|one| one.kind() != ErrorKind::Permanent), "{failures:?}");
    }
    failures
}

/// Sends an event until it fails with these words. It must never be acknowledged or parked.
async fn fail_saying(sink: &Kafka, record: &Record, words: &str) -> Error {
    let wait = Wait::new("the error has the words", PATIENCE);
    loop {
        let error = fail(sink, record).await;
        if error.chain().contains(words) {
            return error;
        }
        assert!(error.kind() != ErrorKind::Permanent, "{error:?}");
        assert!(wait.pause_async().await.is_ok(), "{error:?}");
    }
}

/// Asserts that all events arrived and no others, and that each key's first arrived in order.
fn assert_in_order(arrived: &[EventId], sent: &[Record]) {
    let mut places = HashMap::new();
    for (place, id) in arrived.iter().enumerate() {
        places.entry(*id).or_insert(place);
    }
    assert_eq!(places.len(), sent.len());
    let mut last = HashMap::new();
    for Record { event, .. } in sent {
        let place = places[&event.id()];
        assert!(last.insert(event.key(), place) < Some(place), "{:?} overtook", event.key());
    }
}

fn records_over_keys(count: u64, keys: u64) -> Vec<Record> {
    (0..count).map(|n| one(&format!("k{}", n % keys), n)).collect()
}

/// It is a failure.
async fn fail(sink: &Kafka, record: &Record) -> Error {
    match publish(sink, std::slice::from_ref(record)).await.remove(0) {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}

fn are_all_confirmed(outcomes: &[Outcome]) -> bool {
    outcomes.iter().all(|one| matches!(one, Outcome::Confirmed))
}

/// The first of a key's events fails and nothing else of it is sent.
fn expect_first_failed(outcomes: &[Outcome]) -> &Error {
    assert!(outcomes[1..].iter().all(|one| matches!(one, Outcome::HeldBack)), "{outcomes:?}");
    match &outcomes[0] {
        Outcome::Failed(error) => error,
        other => panic!("{other:?}"),
    }
}
