//! Topics that are replaced or grow, quotas and other changes at the broker while the sink runs.
//!
//! Invariant: the same sink goes on afterwards, and no event is parked or lost.

use postrider_conformance::samples::{record, sized_event};
use postrider_core::{ErrorKind, EventId, Outcome, Secret, Timestamp};
use postrider_servers::wait::Wait;
use postrider_sink_kafka::RecordTime;
use rdkafka::message::Message;

use crate::proxy::start_proxy;
use crate::transactions::{self, are_all_duplicates, read_committed_ids, settings};
use crate::{
    NOTES, PATIENCE, SHORT, THROTTLED, TOPIC, administer, are_all_confirmed, assert_in_order,
    broker, config, configure_topic, confirm, delete_topic, deliver, fail_saying, ids, make_topic,
    one, publish, read_records, read_stored_ids, records_over_keys, sink, to_delivered,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_was_deleted_takes_nothing_until_it_is_made_again() {
    let broker = transactions::broker().await;
    for settings in [config(&broker), settings(&broker)] {
        let sink = sink(&settings.timeout(SHORT));
        deliver(&sink, &[one("a", 0)]).await;
        delete_topic(&broker, TOPIC);
        let events = records_over_keys(2, 1);
        assert_eq!(fail_saying(&sink, &events[0], "does not exist").await.kind(), THROTTLED);
        make_topic(&broker, TOPIC, 1, &[]);
        deliver(&sink, &events).await;
        assert_in_order(&read_committed_ids(&broker).await, &events);
    }
}

/// The producer still knows the old topic's partitions and sequence numbers.
#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_was_replaced_by_a_smaller_one_takes_every_key() {
    let broker = transactions::broker().await;
    for settings in [config(&broker), settings(&broker)] {
        administer(&broker, |admin| admin.set_partitions(&broker.name(TOPIC), 4));
        let sink = sink(&settings.timeout(SHORT));
        deliver(&sink, &records_over_keys(40, 20)).await;
        delete_topic(&broker, TOPIC);
        make_topic(&broker, TOPIC, 1, &[]);
        let events = records_over_keys(40, 20);
        deliver(&sink, &events).await;
        assert_in_order(&read_committed_ids(&broker).await, &events);
    }
}

/// The sink's reader of notes stands at an offset of the old topic.
#[tokio::test(flavor = "multi_thread")]
async fn notes_count_again_after_their_topic_was_replaced() {
    let broker = transactions::broker().await;
    let first = sink(&settings(&broker));
    let other = sink(&settings(&broker));
    let events = records_over_keys(12, 2);
    deliver(&first, &events[..2]).await;
    delete_topic(&broker, NOTES);
    make_topic(&broker, NOTES, 1, &[]);
    for batch in events[2..].chunks(2) {
        deliver(&other, batch).await;
    }
    deliver(&first, &events).await;
    assert!(are_all_duplicates(&publish(&first, &events).await));
    assert_eq!(read_committed_ids(&broker).await, ids(&events));
}

#[tokio::test(flavor = "multi_thread")]
async fn added_partitions_are_used_and_each_key_moves_once() {
    let broker = broker().await;
    let mut settings = config(&broker);
    // By default the client looks every five minutes.
    settings.librdkafka.insert("topic.metadata.refresh.interval.ms".into(), Secret::new("1000"));
    settings.librdkafka.insert("metadata.max.age.ms".into(), Secret::new("900000"));
    let sink = sink(&settings);
    let mut events = records_over_keys(40, 20);
    assert!(are_all_confirmed(&publish(&sink, &events).await));
    administer(&broker, |admin| admin.set_partitions(&broker.name(TOPIC), 3));
    let wait = Wait::new("the new partitions are used", PATIENCE);
    let stored = loop {
        let more = records_over_keys(40, 20);
        assert!(are_all_confirmed(&publish(&sink, &more).await));
        events.extend(more);
        let stored = read_records(&broker, TOPIC).await;
        if stored.iter().any(|one| one.partition() == 2) {
            break stored;
        }
        wait.pause_async().await.expect("in time");
    };
    // Partition 0 comes first, so a key that went back to it would be out of order.
    let arrived: Vec<EventId> = stored.iter().map(|one| to_delivered(one).id).collect();
    assert_eq!(arrived.len(), events.len());
    assert_in_order(&arrived, &events);
}

/// KIP-937. The broker refuses the whole batch that has such a record.
#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_is_too_old_holds_up_its_key_alone() {
    const LIMIT: &str = "message.timestamp.before.max.ms";
    const FIFTY_YEARS_MS: u64 = 50 * 365 * 86_400_000;
    let broker = transactions::broker().await;
    let mut sent = Vec::new();
    for settings in [config(&broker), settings(&broker)] {
        configure_topic(&broker, LIMIT, &FIFTY_YEARS_MS.to_string());
        let mut settings = settings.record_time(RecordTime::Appended);
        settings.librdkafka.insert("linger.ms".into(), Secret::new("100"));
        let sink = sink(&settings);
        // The first is of 1970, the others are of 2020.
        let mut events = records_over_keys(4, 3);
        for event in &mut events[1..] {
            event.appended_at = Timestamp::from_millis(FIFTY_YEARS_MS);
        }
        let outcomes = publish(&sink, &events).await;
        let [Outcome::Failed(error), Outcome::Confirmed, Outcome::Confirmed, Outcome::HeldBack] =
            &outcomes[..]
        else {
            panic!("{outcomes:?}")
        };
        assert!(error.kind() == ErrorKind::Transient && error.chain().contains(LIMIT), "{error:?}");
        configure_topic(&broker, LIMIT, &i64::MAX.to_string());
        deliver(&sink, &[events[0].clone(), events[3].clone()]).await;
        sent.extend(events);
    }
    let arrived = read_committed_ids(&broker).await;
    assert_eq!(arrived.len(), sent.len());
    assert_in_order(&arrived, &sent);
}

/// Over its quota, the broker stops reading from a connection, here for longer than the timeout.
/// Only throttled failures are retried without a limit while other events are confirmed.
#[tokio::test(flavor = "multi_thread")]
async fn a_quota_throttles_events_and_parks_none() {
    let broker = broker().await;
    let client = broker.name("client");
    let mut settings = config(&broker).timeout(SHORT);
    settings.librdkafka.insert("client.id".into(), Secret::new(&*client));
    let sink = sink(&settings);
    administer(&broker, |admin| admin.set_quota(&client, Some(1_000.0)));
    let events: Vec<_> = (0..4).map(|n| record(sized_event("a", n, 100_000), n)).collect();
    let failures = deliver(&sink, &events[..3]).await;
    let is_throttled = failures.iter().all(|one| one.kind() == THROTTLED);
    assert!(!failures.is_empty() && is_throttled, "{failures:?}");
    assert!(failures[0].is_over_quota(), "{failures:?}");
    administer(&broker, |admin| admin.set_quota(&client, None));
    deliver(&sink, &events[3..]).await;
    assert_in_order(&read_stored_ids(&broker).await, &events);
}

/// The man in the middle confirms a record that the broker never gets, as after an unclean
/// election. So the broker answers the next one with `OUT_OF_ORDER_SEQUENCE_NUMBER`.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_gap_in_the_sequence_a_new_producer_goes_on() {
    tokio::join!(check_gap(true), check_gap(false));
}

async fn check_gap(has_transactions: bool) {
    const NO_ERROR: i16 = 0;
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let sink = sink(&config(&proxied).transactions(has_transactions));
    let events = records_over_keys(4, 1);
    confirm(&sink, &events[0]).await;
    proxy.plan().refusal = Some(NO_ERROR);
    confirm(&sink, &one("lost", 0)).await;
    proxy.plan().refusal = None;
    let failures = deliver(&sink, &events[1..]).await;
    // With transactions, the same call tries a new producer.
    let has_failed = failures.iter().any(|one| one.chain().contains("OutOfOrderSequence"));
    assert_eq!(has_failed, !has_transactions, "{failures:?}");
    assert_eq!(read_stored_ids(&broker).await, ids(&events));
}
