//! Named transactions under crashes, concurrent relays, lost responses and a restored database.
//!
//! Invariant: however often an event is sent, it is committed once and in its key's order. No new
//! event is left out.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use postrider_conformance::samples::{key, record, sized_event};
use postrider_core::{
    ContentType, ErrorKind, EventId, EventType, NewEvent, Outcome, PartitionId, Publish, Record,
    Sink, Topic,
};
use postrider_servers::fixtures::kafka::{Isolation, Reader};
use postrider_servers::kafka::Tenant;
use postrider_servers::wait::Wait;
use postrider_sink_kafka::{Kafka, KafkaConfig};
use rdkafka::ClientConfig;
use rdkafka::message::{Message, OwnedMessage};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer, ThreadedProducer};

use crate::proxy::start_proxy;
use crate::{
    Lease, NOTES, PATIENCE, SHORT, TOPIC, are_all_confirmed, config, configure_topic, deliver,
    empty_broker, fail, ids, make_topic, one, publish, publish_as, records_over_keys, run_blocking,
    sink, to_delivered,
};

/// The shared broker with the topic and the topic of notes.
pub(crate) async fn broker() -> Tenant {
    let broker = crate::broker().await;
    make_topic(&broker, NOTES, 1, &[]);
    broker
}

pub(crate) fn settings(broker: &Tenant) -> KafkaConfig {
    config(broker).transactions(broker.name("relay"))
}

/// Returns the transactional id with which `publish` sends.
pub(crate) fn format_transactional_id(broker: &Tenant) -> String {
    format!("{} {}", broker.name("relay"), PartitionId::numbered(0, 1))
}

/// All that is committed, in order.
pub(crate) async fn read_committed(broker: &Tenant, topic: &str) -> Vec<OwnedMessage> {
    read_to_end(broker, topic, Isolation::Committed).await
}

/// Writes a record behind everything and reads up to it: nothing before it is open then.
pub(crate) async fn read_to_end(
    broker: &Tenant,
    topic: &str,
    isolation: Isolation,
) -> Vec<OwnedMessage> {
    let topic = broker.name(topic);
    let reader = Reader::new(&broker.address.to_string(), isolation, PATIENCE).expect("an address");
    run_blocking(move || reader.read_to_end(&topic).expect("no transaction is open")).await
}

pub(crate) async fn read_committed_ids(broker: &Tenant) -> Vec<EventId> {
    read_committed(broker, TOPIC).await.iter().map(|one| to_delivered(one).id).collect()
}

pub(crate) fn are_all_duplicates(outcomes: &[Outcome]) -> bool {
    outcomes.iter().all(|one| matches!(one, Outcome::Duplicate))
}

/// Kafka has the events and the database does not know it: nothing heard of the commit.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_committed_before_a_crash_is_not_sent_again() {
    let broker = broker().await;
    let events = records_over_keys(60, 5);
    let before = sink(&settings(&broker));
    assert!(are_all_confirmed(&publish(&before, &events[..40]).await));
    assert!(are_all_duplicates(&publish(&before, &events[..40]).await));
    drop(before);
    let after = sink(&settings(&broker));
    let outcomes = publish(&after, &events[10..]).await;
    assert!(
        are_all_duplicates(&outcomes[..30]) && are_all_confirmed(&outcomes[30..]),
        "{outcomes:?}"
    );
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// A relay is stopped in the middle of a transaction, and goes on when another has the partition.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_comes_back_adds_nothing_to_what_another_sent() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let events = records_over_keys(30, 3);
    let zombie = sink(&settings(&proxied));
    assert!(are_all_confirmed(&publish(&zombie, &events[..10]).await));
    proxy.hold();
    let other = sink(&settings(&broker));
    let (late, ()) = tokio::join!(publish(&zombie, &events[10..20]), async {
        proxy.wait_until_holding().await;
        let outcomes = publish(&other, &events[..25]).await;
        assert!(
            are_all_duplicates(&outcomes[..10]) && are_all_confirmed(&outcomes[10..]),
            "{outcomes:?}"
        );
        proxy.release();
    });
    // It was kept from ending its transaction, looked again, and found what the other had sent.
    assert!(are_all_duplicates(&late), "{late:?}");
    assert_eq!(read_committed_ids(&broker).await, ids(&events[..25]));
    // Whoever had the partition last: each event stands once, in order.
    let outcomes = publish(&other, &events[20..]).await;
    assert!(
        are_all_duplicates(&outcomes[..5]) && are_all_confirmed(&outcomes[5..]),
        "{outcomes:?}"
    );
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// Two relays take the partition from each other as fast as they can.
#[tokio::test(flavor = "multi_thread")]
async fn two_relays_at_once_commit_each_event_once() {
    let broker = broker().await;
    let events = records_over_keys(60, 4);
    let relays = [sink(&settings(&broker)), sink(&settings(&broker))];
    let work = async |relay: Arc<Kafka>| {
        for batch in events.chunks(10) {
            deliver(&relay, batch).await;
        }
    };
    let [first, second] = relays;
    tokio::join!(work(first), work(second));
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// The brokers committed, and nobody heard it within the time that there was.
#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_nobody_heard_of_is_found_out() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&settings(&proxied).timeout(SHORT));
    let events = records_over_keys(6, 2);
    deliver(&sink, &events[..2]).await;
    proxy.plan().loses_ends = true;
    let outcomes = publish(&sink, &events[2..]).await;
    assert!(matches!(&outcomes[0], Outcome::Failed(error) if error.kind() != ErrorKind::Permanent));
    assert!(!outcomes.iter().any(|one| matches!(one, Outcome::Confirmed)), "{outcomes:?}");
    proxy.plan().loses_ends = false;
    deliver(&sink, &events[2..]).await;
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// A backup took the database's place: it has older events that were sent, and new ones.
#[tokio::test(flavor = "multi_thread")]
async fn a_database_of_an_earlier_day_loses_nothing_and_repeats_nothing() {
    let broker = broker().await;
    let old = records_over_keys(20, 3);
    let new = records_over_keys(20, 3);
    assert!(are_all_confirmed(&publish(&sink(&settings(&broker)), &old).await));
    // At the places of those that were lost stand others.
    let again = [&old[..12], &new[12..]].concat();
    let outcomes = publish(&sink(&settings(&broker)), &again).await;
    assert!(
        are_all_duplicates(&outcomes[..12]) && are_all_confirmed(&outcomes[12..]),
        "{outcomes:?}"
    );
    let expected = [ids(&old), ids(&new[12..])].concat();
    assert_eq!(read_committed_ids(&broker).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_event_that_is_refused_holds_up_its_key_alone() {
    let broker = empty_broker().await;
    make_topic(&broker, NOTES, 1, &[]);
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "20000")]);
    let sized = |key: &str, n: u64, bytes: usize| record(sized_event(key, n, bytes), n);
    let sink = sink(&settings(&broker));
    let mut events = vec![one("a", 1), sized("a", 2, 30_000), one("a", 3), one("b", 4)];
    // Together they are too large for the topic; each of them is not.
    events.extend((5..10).map(|n| sized(&format!("c{n}"), n, 9_000)));
    let outcomes = publish(&sink, &events).await;
    let Outcome::Failed(error) = &outcomes[1] else { panic!("{outcomes:?}") };
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.chain().contains("20000"), "{error:?}");
    assert!(matches!(outcomes[2], Outcome::HeldBack), "{outcomes:?}");
    assert!(are_all_confirmed(&outcomes[3..]) && are_all_confirmed(&outcomes[..1]), "{outcomes:?}");
    let mut found = read_committed_ids(&broker).await;
    found.sort();
    let mut expected = [ids(&events[..1]), ids(&events[3..])].concat();
    expected.sort();
    assert_eq!(found, expected);
    configure_topic(&broker, "max.message.bytes", "50000");
    assert!(are_all_confirmed(&publish(&sink, &events[1..3]).await));
}

/// A relay that sends event by event what was refused together, when another takes its place.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_sent_alone_was_not_sent_by_another_meanwhile() {
    let broker = empty_broker().await;
    make_topic(&broker, NOTES, 1, &[]);
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "20000")]);
    let (proxy, proxied) = start_proxy(&broker);
    let zombie = sink(&settings(&proxied));
    let other = sink(&settings(&broker));
    let sized = |n| record(sized_event(&format!("k{n}"), n, 9_000), n);
    let events: Vec<_> = (0..6).map(sized).collect();
    proxy.hold();
    proxy.plan().unheld = 1;
    let (late, ()) = tokio::join!(publish(&zombie, &events), async {
        proxy.wait_until_holding().await;
        assert!(are_all_confirmed(&publish(&other, &events).await));
        proxy.release();
    });
    assert!(are_all_duplicates(&late), "{late:?}");
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

/// All partitions begin at once: one of them reads past the marks of the others.
#[tokio::test(flavor = "multi_thread")]
async fn partitions_that_begin_together_do_not_wait_for_each_others_notes() {
    let broker = broker().await;
    let sink = sink(&settings(&broker));
    let events = records_over_keys(8, 8);
    for number in 0..8 {
        let event = std::slice::from_ref(&events[0]);
        let partition = PartitionId::numbered(number, 8);
        let call = Publish::new(&partition, event).within(Duration::ZERO);
        let outcomes = sink.publish(call).await;
        let Outcome::Failed(error) = &outcomes[0] else { panic!("{outcomes:?}") };
        assert!(matches!(error.kind(), ErrorKind::Throttled { .. }), "{error:?}");
    }
    let calls = (0..8).zip(&events).map(async |(number, event)| {
        let partition = PartitionId::numbered(number, 8);
        sink.publish(Publish::new(&partition, std::slice::from_ref(event)).within(PATIENCE)).await
    });
    for outcomes in join_all(calls).await {
        assert!(are_all_confirmed(&outcomes), "{outcomes:?}");
    }
    assert_eq!(read_committed(&broker, TOPIC).await.len(), 8);
}

/// What was read once ends where a transaction was open, and all that follows is aborted.
#[tokio::test(flavor = "multi_thread")]
async fn who_read_the_notes_before_gets_beyond_what_was_aborted() {
    let broker = empty_broker().await;
    make_topic(&broker, NOTES, 1, &[]);
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "20000")]);
    let first = sink(&settings(&broker));
    let other = sink(&settings(&broker));
    assert!(are_all_confirmed(&publish(&first, &[one("a", 1)]).await));
    for n in 0..4 {
        fail(&first, &record(sized_event("large", n, 30_000), n)).await;
    }
    let event = [one("a", 2)];
    assert!(are_all_confirmed(&publish(&other, &event).await));
    assert!(are_all_duplicates(&publish(&first, &event).await));
}

/// One that reads for the first time stands before an open transaction, and its mark behind it.
#[tokio::test(flavor = "multi_thread")]
async fn who_reads_the_notes_first_finds_its_mark_behind_what_was_open() {
    // A mark, a note and an aborted record, each with its transaction's end; and the open record.
    const PLACES: i64 = 7;
    let broker = broker().await;
    let events = records_over_keys(4, 2);
    assert!(are_all_confirmed(&publish(&sink(&settings(&broker)), &events[..2]).await));
    let own = broker.clone();
    let other = broker.clone();
    let id = format_transactional_id(&broker);
    run_blocking(move || {
        begin_transaction(&own, &id).abort_transaction(PATIENCE).expect("aborted")
    })
    .await;
    let open = run_blocking(move || begin_transaction(&other, &other.name("another"))).await;
    let new = sink(&settings(&broker));
    let own = broker.address.to_string();
    let notes = broker.name(NOTES);
    let ends = run_blocking(move || {
        let reader = Reader::new(&own, Isolation::Uncommitted, PATIENCE).expect("an address");
        let end = || reader.fetch_offsets(&notes, 0).expect("an answer").end;
        // Behind it come the mark and the end of its transaction.
        let wait = Wait::new("the mark is written", PATIENCE);
        while end() < PLACES + 2 && wait.pause().is_ok() {}
        // It has read to the open one by then.
        std::thread::sleep(Duration::from_millis(300));
        open.commit_transaction(PATIENCE).expect("committed");
    });
    let (outcomes, ()) = tokio::join!(publish(&new, &events), ends);
    assert!(
        are_all_duplicates(&outcomes[..2]) && are_all_confirmed(&outcomes[2..]),
        "{outcomes:?}"
    );
}

/// A producer with a transaction that has a record in the topic of notes.
fn begin_transaction(broker: &Tenant, id: &str) -> ThreadedProducer<DefaultProducerContext> {
    let mut client = ClientConfig::new();
    client.set("bootstrap.servers", broker.address.to_string()).set("transactional.id", id);
    let producer: ThreadedProducer<_> = client.create().expect("an address");
    producer.init_transactions(PATIENCE).expect("a number");
    producer.begin_transaction().expect("begun");
    let notes = broker.name(NOTES);
    producer.send(BaseRecord::to(&notes).partition(0).key("none").payload("")).expect("queued");
    producer.flush(PATIENCE).expect("confirmed");
    producer
}

/// Nobody waits for a call any more, and its relay has lost the lease.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_was_given_up_takes_the_partition_from_nobody() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let zombie = sink(&settings(&proxied));
    let other = sink(&settings(&broker));
    let events = records_over_keys(9, 3);
    assert!(are_all_confirmed(&publish(&zombie, &events[..3]).await));
    proxy.hold();
    tokio::select! {
        outcomes = publish(&zombie, &events[3..6]) => panic!("{outcomes:?}"),
        () = proxy.wait_until_holding() => {}
    }
    assert!(are_all_confirmed(&publish(&other, &events[3..6]).await));
    proxy.release();
    let lost = Lease { is_lost: true.into() };
    let late = publish_as(&zombie, Some(&lost), &events[6..], PATIENCE).await;
    assert!(matches!(&late[0], Outcome::Failed(error) if error.kind() == ErrorKind::Fenced));
    assert!(are_all_duplicates(&publish(&zombie, &events[..6]).await));
    assert_eq!(read_committed_ids(&broker).await, ids(&events[..6]));
    let notes = read_committed(&broker, NOTES).await;
    let marks = notes.iter().filter(|note| note.payload().is_some_and(|it| it[0] == 2));
    let of_events = notes.iter().filter(|note| note.payload().is_some_and(|it| it[0] == 1));
    assert_eq!((marks.count(), of_events.count()), (3, 2));
}

/// What one sink sent is nothing to another: not by its name, nor by its topic.
#[tokio::test(flavor = "multi_thread")]
async fn notes_of_other_sinks_do_not_count() {
    let broker = broker().await;
    make_topic(&broker, "copies", 1, &[]);
    let events = records_over_keys(5, 2);
    assert!(are_all_confirmed(&publish(&sink(&settings(&broker)), &events).await));
    let copies = settings(&broker).topic(broker.name("copies"));
    assert!(are_all_confirmed(&publish(&sink(&copies), &events).await));
    let named = settings(&broker).transactions(broker.name("others"));
    assert!(are_all_confirmed(&publish(&sink(&named), &events).await));
    assert_eq!(read_committed(&broker, "copies").await.len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_topic_of_notes_nothing_is_sent_and_the_error_names_it() {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[]);
    let sink = sink(&settings(&broker));
    assert!(sink.check().await.expect_err("it is missing").chain().contains(NOTES));
    let event = one("a", 1);
    let error = fail(&sink, &event).await;
    assert!(matches!(error.kind(), ErrorKind::Throttled { .. }), "{error:?}");
    assert!(error.chain().contains(NOTES), "{error:?}");
    make_topic(&broker, NOTES, 1, &[]);
    sink.check().await.expect("it is there");
    assert!(are_all_confirmed(&publish(&sink, &[event]).await));
}

/// Compaction keeps the last note alone, since all notes of a sink have one key.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_of_notes_that_is_compacted_is_reported() {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[]);
    for (name, policy, is_fine) in [
        ("kept", "delete", true),
        ("compacted", "compact", false),
        ("both", "compact,delete", false),
    ] {
        make_topic(&broker, name, 1, &[("cleanup.policy", policy)]);
        let settings = settings(&broker).transactions_topic(broker.name(name));
        let checked = sink(&settings).check().await.map_err(|error| error.chain());
        assert_eq!(checked.is_ok(), is_fine, "{name}: {checked:?}");
        assert!(checked.err().is_none_or(|text| text.contains("cleanup.policy=delete")), "{name}");
    }
}

/// Builds an event that has the key and value of a note.
fn forge_note(broker: &Tenant, topic: &str, value: Vec<u8>) -> Record {
    let topic = Topic::new(topic).expect("valid");
    let scope = format!("{} {}", broker.name("relay"), broker.name("{topic}"));
    let event = NewEvent::builder(key(&scope), topic, EventType::new("E").expect("valid"))
        .payload(ContentType::new("application/octet-stream").expect("valid"), value);
    record(event.build().expect("valid"), 0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_note_suppresses_no_event_and_stops_no_sink() {
    let broker = broker().await;
    make_topic(&broker, "notes", 1, &[]);
    let victim = [one("a", 1)];
    let claim = [&[1][..], victim[0].event.id().as_uuid().as_bytes()].concat();
    let own = settings(&broker).transactions_topic(broker.name("notes"));
    // Another sink does not know this topic of notes, so it lets the events through.
    let other = sink(&config(&broker));
    for (value, events) in [(claim.clone(), &victim), (vec![9], &[one("a", 2)])] {
        assert!(are_all_confirmed(&publish(&other, &[forge_note(&broker, "notes", value)]).await));
        let outcomes = publish(&sink(&own), events).await;
        assert!(are_all_confirmed(&outcomes), "{outcomes:?}");
    }
    assert_eq!(read_committed_ids(&broker).await.len(), 2);
    for (sink, topic) in [(sink(&own), "notes"), (other, NOTES)] {
        let error = fail(&sink, &forge_note(&broker, topic, claim.clone())).await;
        assert_eq!(error.kind(), ErrorKind::Permanent);
        assert!(error.chain().contains("reserved"), "{error}");
    }
    Kafka::new(&own.topic(broker.name("notes"))).expect_err("reserved");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_tombstone_has_a_null_value_with_or_without_transactions() {
    let broker = broker().await;
    let build = |content_type: &str| {
        let topic = Topic::new(TOPIC).unwrap();
        let event_type = EventType::new("deleted").unwrap();
        let event = NewEvent::builder(key("k"), topic, event_type);
        let event = event.payload(ContentType::new(content_type).unwrap(), "").build().unwrap();
        record(event, 1)
    };
    for settings in [config(&broker).transactions(false), settings(&broker)] {
        let sink = sink(&settings);
        for content_type in ["application/x-tombstone", "application/json"] {
            assert!(are_all_confirmed(&publish(&sink, &[build(content_type)]).await));
        }
    }
    let found = read_committed(&broker, TOPIC).await;
    let lengths: Vec<_> = found.iter().map(|one| one.payload().map(<[u8]>::len)).collect();
    assert_eq!(lengths, [None, Some(0), None, Some(0)]);
}
