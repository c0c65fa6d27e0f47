//! Missing topics, refused records, lost responses and cancelled calls.
//!
//! Invariant: an event is confirmed only if it is in the topic, and no event overtakes an earlier
//! one of its key.

use std::time::Duration;

use postrider_conformance::sink::ReceiverFault;
use postrider_core::{ErrorKind, Outcome, Record, Sink};
use postrider_servers::fixtures::kafka::Isolation;
use postrider_servers::wait;
use postrider_sink_kafka::{KafkaConfig, RecordTime, Unroutable};
use rdkafka::message::Message;
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use tokio::time::Instant;

use crate::proxy::start_proxy;
use crate::{
    PATIENCE, SHORT, THROTTLED, TOPIC, are_all_confirmed, assert_in_order, broker, config, confirm,
    deliver, empty_broker, expect_first_failed, fail, ids, make_topic, one, publish, read,
    read_records, read_stored_ids, records_over_keys, run_blocking, sink, to_delivered, unfenced,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_topic_is_waited_for_or_parks_and_flows_once_it_is_made() {
    let broker = empty_broker().await;
    let waiting = sink(&config(&broker).topic(broker.name(TOPIC)));
    let parking = sink(&config(&broker).unroutable(Unroutable::Park));
    let events = [one("a", 1), one("a", 2)];
    for _ in 0..2 {
        let outcomes = publish(&waiting, &events).await;
        let error = expect_first_failed(&outcomes);
        assert_eq!(error.kind(), THROTTLED);
        let words = format!("the topic {} does not exist", broker.name(TOPIC));
        assert!(error.chain().contains(&words), "{}", error.chain());
    }
    let error = waiting.check().await.expect_err("there is none").chain();
    assert!(error.contains("create_topics"), "{error}");
    // Not by one answer: brokers that make a topic say so at first, too.
    assert_eq!(fail(&parking, &events[0]).await.kind(), THROTTLED);
    let is_parked = async || fail(&parking, &events[0]).await.kind() == ErrorKind::Permanent;
    wait::until("the event is parked", is_parked).await;
    make_topic(&broker, TOPIC, 1, &[]);
    waiting.check().await.expect("there is one");
    assert!(are_all_confirmed(&publish(&waiting, &events).await));
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_make_a_topic_only_if_they_may() {
    let broker = empty_broker().await;
    let event = one("a", 1);
    assert_eq!(fail(&sink(&config(&broker)), &event).await.kind(), THROTTLED);
    // The broker makes the topic in the background, so the first attempt may fail.
    crate::deliver(&sink(&config(&broker).create_topics(true)), std::slice::from_ref(&event)).await;
    assert_eq!(read_stored_ids(&broker).await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_no_topic_has_parks() {
    let broker = broker().await;
    let sink = sink(&config(&broker).topic("{key}"));
    let error = fail(&sink, &one("Zoë/1", 1)).await;
    assert_eq!(error.kind(), ErrorKind::Permanent);
    assert!(error.chain().contains("Kafka allows only a-z"), "{}", error.chain());
}

/// The broker's own codes, each until it takes events again.
#[tokio::test(flavor = "multi_thread")]
async fn refusals_are_distinguished_and_events_flow_again_afterwards() {
    tokio::join!(check_refusals(true), check_refusals(false));
}

async fn check_refusals(has_transactions: bool) {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let mut confirmed = Vec::new();
    for (code, kind, part) in [
        // TOPIC_AUTHORIZATION_FAILED
        (29, THROTTLED, "grant it Write"),
        // POLICY_VIOLATION
        (44, THROTTLED, "policy"),
        // NOT_ENOUGH_REPLICAS, NOT_LEADER_OR_FOLLOWER: the client tries again in vain.
        (19, THROTTLED, "in time"),
        (6, THROTTLED, "in time"),
        // INVALID_RECORD, INVALID_TIMESTAMP
        (87, ErrorKind::Permanent, "validation failed"),
        (32, ErrorKind::Transient, "record_time"),
        // MESSAGE_TOO_LARGE, without a limit that the event passes.
        (10, ErrorKind::Permanent, "max.message.bytes"),
        // CLUSTER_AUTHORIZATION_FAILED
        (31, ErrorKind::Transient, "IdempotentWrite"),
        // OUT_OF_ORDER_SEQUENCE_NUMBER: the producer gives up for good.
        if has_transactions {
            (45, THROTTLED, "the transaction has failed")
        } else {
            (45, ErrorKind::Transient, "had a fatal error")
        },
    ] {
        // Only what the client repeats has to run into the timeout.
        let timeout = if part == "in time" { SHORT } else { PATIENCE };
        let sink = sink(&config(&proxied).timeout(timeout).transactions(has_transactions));
        proxy.plan().refusal = Some(code);
        let events = [one("a", 1), one("a", 2)];
        let outcomes = publish(&sink, &events).await;
        let error = expect_first_failed(&outcomes);
        assert_eq!(error.kind(), kind, "{code}: {}", error.chain());
        assert!(error.chain().contains(part), "{code}: {}", error.chain());
        proxy.plan().refusal = None;
        deliver(&sink, &events).await;
        confirmed.extend(ids(&events));
    }
    let mut stored = read_stored_ids(&broker).await;
    stored.dedup();
    assert_eq!(stored, confirmed);
}

/// What lasts shorter than a confirmation may take is the client's affair.
#[tokio::test(flavor = "multi_thread")]
async fn short_trouble_is_ridden_out() {
    let cluster = MockCluster::new(3).expect("a cluster");
    cluster.create_topic(TOPIC, 1, 3).expect("made");
    let brokers = cluster.bootstrap_servers();
    let sink = sink(&KafkaConfig::new(&*brokers).timeout(PATIENCE).transactions(false));
    // Unlike Kafka, the mock checks no sequence numbers. It accepts a request behind one that it
    // failed, and the client then takes both as stored. One key has one request at a time.
    let events = records_over_keys(40, 1);
    for (round, events) in events.chunks(8).enumerate() {
        let errors = [
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_REQUEST_TIMED_OUT,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT,
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_LEADER_NOT_AVAILABLE,
        ];
        cluster.request_errors(RDKafkaApiKey::Produce, &errors[round..=round]);
        let leader = i32::try_from(round % 3).expect("small") + 1;
        cluster.partition_leader(TOPIC, 0, Some(leader)).expect("moved");
        assert!(are_all_confirmed(&publish(&sink, events).await), "round {round}");
    }
    let stored = run_blocking(move || read(&brokers, TOPIC, Isolation::Committed)).await;
    assert_in_order(&stored.iter().map(|one| to_delivered(one).id).collect::<Vec<_>>(), &events);
}

/// One of two brokers is gone, with the only copy of a topic.
#[tokio::test(flavor = "multi_thread")]
async fn without_transactions_a_broker_that_is_gone_does_not_hold_up_the_others_topics() {
    let cluster = MockCluster::new(2).expect("a cluster");
    for (topic, leader) in [("a", 1), ("b", 2)] {
        cluster.create_topic(topic, 1, 1).expect("made");
        cluster.partition_leader(topic, 0, Some(leader)).expect("moved");
    }
    let template = KafkaConfig::new(cluster.bootstrap_servers()).topic("{key}").timeout(SHORT * 2);
    let sink = sink(&template.transactions(false).accept(vec!["kafka.replicas".into()]));
    let events = [one("a", 1), one("b", 2), one("a", 3)];
    assert!(are_all_confirmed(&publish(&sink, &[one("a", 0), one("b", 0)]).await));
    cluster.broker_down(1).expect("down");
    let outcomes = publish(&sink, &events).await;
    assert!(matches!(outcomes[1], Outcome::Confirmed), "{outcomes:?}");
    assert!(matches!(outcomes[2], Outcome::HeldBack), "{outcomes:?}");
    match &outcomes[0] {
        // Not transient: it would be given up while others go on.
        Outcome::Failed(error) => assert_eq!(error.kind(), THROTTLED, "{}", error.chain()),
        other => panic!("{other:?}"),
    }
    cluster.broker_up(1).expect("up");
    wait::until("it is back", async || are_all_confirmed(&publish(&sink, &events).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_overtakes_an_event_that_is_refused_in_the_middle() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied));
    let events: Vec<Record> = (0..4).map(|n| one("a", n)).collect();
    proxy.plan().faults.poisoned.insert(events[1].event.id(), ReceiverFault::Refusing);
    confirm(&sink, &events[0]).await;
    for _ in 0..3 {
        expect_first_failed(&publish(&sink, &events[1..]).await);
        assert_eq!(read_stored_ids(&broker).await, ids(&events[..1]));
    }
    proxy.plan().faults.poisoned.clear();
    // The proxy keeps refusing the same request, but another attempt is another request.
    let is_confirmed = async || are_all_confirmed(&publish(&sink, &events[1..]).await);
    wait::until("the events are confirmed", is_confirmed).await;
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

/// The client repeats what had no answer, and the broker drops the repetition.
#[tokio::test(flavor = "multi_thread")]
async fn an_answer_that_was_cut_off_doubles_nothing() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied));
    let events: Vec<Record> = (0..10).map(|n| one("a", n)).collect();
    for event in &events {
        proxy.plan().cut_next = true;
        confirm(&sink, event).await;
    }
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}

/// Answers are lost for good, whatever the client repeats: the events come again, in order.
#[tokio::test(flavor = "multi_thread")]
async fn events_whose_answers_were_lost_come_again_and_none_overtakes() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied).timeout(SHORT));
    let events: Vec<Record> = records_over_keys(60, 5);
    proxy.plan().faults.next = Some((3, ReceiverFault::LosingConfirms));
    assert!(!deliver(&sink, &events).await.is_empty());
    assert_in_order(&read_stored_ids(&broker).await, &events);
}

/// A lost lease drops the calls of one partition. Without transactions, the others' events are on
/// their way by the same producer.
#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_call_repeats_nothing_of_others_that_was_on_its_way() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&unfenced(&proxied));
    confirm(&sink, &one("a", 0)).await;
    // The promise covers answers that come within this time, which a busy machine may exceed.
    let promised = Duration::from_millis(100);
    let mut judged = 0;
    for round in 0..100 {
        proxy.hold();
        let others: Vec<Record> = (0..5).map(|n| one(&format!("b{n}"), n)).collect();
        let dropped = one("a", round + 1);
        let (outcomes, dropped_at) = tokio::join!(publish(&sink, &others), async {
            proxy.wait_until_holding().await;
            let mut call = Box::pin(publish(&sink, std::slice::from_ref(&dropped)));
            let answer = tokio::time::timeout(Duration::from_millis(50), &mut call).await;
            assert!(answer.is_err(), "nobody answered, yet {answer:?}");
            let dropped_at = Instant::now();
            drop(call);
            proxy.release();
            dropped_at
        });
        let is_in_time = dropped_at.elapsed() < promised;
        let open = others.iter().zip(&outcomes);
        let open = open.filter(|(_, outcome)| !matches!(outcome, Outcome::Confirmed));
        for (event, _) in open {
            confirm(&sink, event).await;
        }
        let stored = read_stored_ids(&broker).await;
        let times = |event: &Record| stored.iter().filter(|id| **id == event.event.id()).count();
        assert!(others.iter().all(|event| times(event) > 0), "{outcomes:?}");
        if is_in_time {
            assert!(others.iter().all(|event| times(event) == 1), "round {round}: {outcomes:?}");
            judged += 1;
        }
        if judged == 5 {
            return;
        }
    }
    panic!("the broker answered in time in only {judged} of 100 rounds");
}

/// An answer that comes after the end confirms nothing.
#[tokio::test(flavor = "multi_thread")]
async fn closing_ends_what_is_under_way_without_confirming_it() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&unfenced(&proxied));
    confirm(&sink, &one("a", 0)).await;
    proxy.hold();
    let event = [one("a", 1)];
    let (outcomes, ()) = tokio::join!(publish(&sink, &event), async {
        proxy.wait_until_holding().await;
        sink.close().await.expect("closed");
        proxy.release();
    });
    let error = expect_first_failed(&outcomes);
    assert_eq!(error.kind(), ErrorKind::Transient);
    assert!(error.chain().contains("may or may not"), "{}", error.chain());
    let error = fail(&sink, &event[0]).await;
    assert!(error.chain().contains("closed"), "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_place_without_broker_is_named_as_such() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let settings = KafkaConfig::new(address).connect_timeout(Duration::from_millis(500));
    // First nobody answers there, then nobody is there.
    let silent = sink(&settings).check().await.expect_err("no broker").chain();
    assert!(silent.contains("no broker answered in time"), "{silent}");
    drop(listener);
    let events: Vec<Record> = (0..300).map(|n| one(&format!("k{n}"), n)).collect();
    let outcomes = publish(&sink(&settings), &events).await;
    assert!(outcomes.iter().all(|one| matches!(
        one, Outcome::Failed(error) if error.kind() == ErrorKind::Transient
    )));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_has_the_time_that_the_settings_say() {
    let broker = broker().await;
    let event = one("a", 1);
    confirm(&sink(&config(&broker)), &event).await;
    let appended = config(&broker).record_time(RecordTime::Appended);
    confirm(&sink(&appended), &event).await;
    let found = read_records(&broker, TOPIC).await;
    let time = |place: usize| found[place].timestamp().to_millis().expect("a time");
    let appended_at = i64::try_from(event.appended_at.as_millis()).expect("small");
    assert!(time(0) > appended_at, "now is later than the sample");
    assert_eq!(time(1), appended_at);
}
