//! Oversized events, a full client queue, and the sending time of a call.
//!
//! Invariant: an oversized event fails alone, and its error names the limit.

use std::time::Duration;

use postrider_conformance::samples::sized_event;
use postrider_core::{Error, ErrorKind, Outcome, PartitionId, Publish, Record, Secret, Sink};

use crate::proxy::start_proxy;
use crate::{
    SHORT, TOPIC, are_all_confirmed, broker, config, configure_topic, deliver, empty_broker, ids,
    make_topic, one, publish, read_stored_ids, sink, unfenced,
};

const MIB: usize = 1 << 20;

fn sized(key: &str, n: u64, bytes: usize) -> Record {
    postrider_conformance::samples::record(sized_event(key, n, bytes), n)
}

fn expect_permanent(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Failed(error) if error.kind() == ErrorKind::Permanent => error.chain(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_above_the_topics_limit_parks_with_the_limit_named() {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "20000")]);
    let sink = sink(&config(&broker));
    let events = [one("a", 1), sized("a", 2, 30_000), one("a", 3), one("b", 4)];
    let outcomes = publish(&sink, &events).await;
    let reason = expect_permanent(&outcomes[1]);
    assert!(reason.contains("20000") && reason.contains("max.message.bytes"), "{reason}");
    let Outcome::Failed(error) = &outcomes[1] else { panic!("{outcomes:?}") };
    let evidence = error.evidence().expect("the server answered");
    assert_eq!(evidence.status(), Some("10"));
    assert!(evidence.answer().contains("too large"), "{}", evidence.answer());
    assert!(matches!(outcomes[2], Outcome::HeldBack), "{outcomes:?}");
    let mut found = read_stored_ids(&broker).await;
    found.sort();
    let mut expected = [events[0].event.id(), events[3].event.id()];
    expected.sort();
    assert_eq!(found, expected);
    // A changed limit counts from the next attempt on.
    configure_topic(&broker, "max.message.bytes", "50000");
    assert!(are_all_confirmed(&publish(&sink, &events[1..3]).await));
    configure_topic(&broker, "max.message.bytes", "25000");
    assert!(expect_permanent(&publish(&sink, &[sized("a", 5, 30_000)]).await[0]).contains("25000"));
}

/// Many keys' events go in one request, which as a whole is larger than the topic takes.
#[tokio::test(flavor = "multi_thread")]
async fn events_that_are_too_large_only_together_all_arrive() {
    for has_transactions in [true, false] {
        check_large_together(has_transactions).await;
    }
}

async fn check_large_together(has_transactions: bool) {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "20000")]);
    let mut settings = config(&broker).transactions(has_transactions);
    settings.librdkafka.insert("linger.ms".into(), Secret::new("50"));
    let sink = sink(&settings);
    let mut events: Vec<Record> = (0..20).map(|n| sized(&format!("k{n}"), n, 9_000)).collect();
    events.push(sized("large", 20, 30_000));
    let outcomes = publish(&sink, &events).await;
    assert!(expect_permanent(&outcomes[20]).contains("20000"));
    assert!(are_all_confirmed(&outcomes[..20]), "{outcomes:?}");
    let mut found = read_stored_ids(&broker).await;
    found.sort();
    let mut expected = ids(&events[..20]);
    expected.sort();
    assert_eq!(found, expected);
}

/// The largest payload that an event may have, over a topic that takes it.
#[tokio::test(flavor = "multi_thread")]
async fn the_clients_own_limit_is_above_every_event() {
    let broker = empty_broker().await;
    make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "33000000")]);
    let sink = sink(&config(&broker));
    let event = sized("a", 1, postrider_core::limits::MAX_PAYLOAD_BYTES);
    assert!(are_all_confirmed(&publish(&sink, std::slice::from_ref(&event)).await));
}

/// Each event of a key is a round trip; the first is always sent.
#[tokio::test(flavor = "multi_thread")]
async fn a_call_ends_in_time_and_gives_back_the_rest() {
    let broker = broker().await;
    let sink = sink(&config(&broker));
    let events: Vec<Record> = (0..4).map(|n| sized("hot", n, MIB / 2)).collect();
    let partition = PartitionId::numbered(0, 1);
    for first in 0..events.len() {
        let call = Publish::new(&partition, &events[first..]).within(Duration::ZERO);
        let outcomes = sink.publish(call).await;
        assert!(matches!(outcomes[0], Outcome::Confirmed), "each call gets on: {outcomes:?}");
        let rest = &outcomes[1..];
        assert!(rest.iter().all(|one| matches!(one, Outcome::HeldBack)), "{outcomes:?}");
        assert_eq!(read_stored_ids(&broker).await, ids(&events[..=first]));
    }
}

/// More keys than the client's queue has places: they wait, or come again, and none fails for good.
#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_asks_for_patience() {
    let broker = broker().await;
    let (proxy, proxied) = start_proxy(&broker);
    let mut settings = unfenced(&proxied).timeout(SHORT);
    settings.librdkafka.insert("queue.buffering.max.messages".into(), Secret::new("10"));
    let sink = sink(&settings);
    let events: Vec<Record> = (0..100).map(|n| one(&format!("k{n}"), n)).collect();
    let failures = deliver(&sink, &events[..50]).await;
    let is_full = |error: &Error| error.chain().contains("queue stayed full");
    assert!(!failures.iter().any(is_full), "they wait for places: {failures:?}");
    proxy.hold();
    let partition = PartitionId::numbered(0, 1);
    let call = Publish::new(&partition, &events[50..]).within(Duration::from_millis(100));
    let outcomes = sink.publish(call).await;
    let throttled = outcomes.iter().filter(|outcome| match outcome {
        Outcome::Failed(error) => is_full(error),
        _ => false,
    });
    assert_eq!(throttled.count(), 40, "{outcomes:?}");
    proxy.release();
    deliver(&sink, &events[50..]).await;
}

/// For Event Hubs, which closes the connection instead of refusing the record.
#[tokio::test(flavor = "multi_thread")]
async fn an_event_above_the_clients_own_limit_parks() {
    let broker = broker().await;
    let mut settings = config(&broker);
    settings.librdkafka.insert("message.max.bytes".into(), Secret::new("20000"));
    let events = [sized("a", 1, 30_000), one("b", 2)];
    let reason = expect_permanent(&publish(&sink(&settings), &events).await[0]);
    assert!(reason.contains("allows 20000 (message.max.bytes"), "{reason}");
    assert_eq!(read_stored_ids(&broker).await, ids(&events[1..]));
}
