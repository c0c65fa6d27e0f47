//! Returned messages, missing exchanges, and declaring exchanges and queues.
//!
//! Invariant: an event is confirmed only if it is in a queue.

use postrider_conformance::samples::{key, record};
use postrider_core::{ErrorKind, EventType, NewEvent, Outcome, Record, Sink, Topic};
use postrider_servers::fixtures::rabbitmq::{ExchangeKind, to_value};
use postrider_sink_rabbitmq::{ExchangeType, QueueType, Unroutable};

use crate::{Broker, confirm, fail, one, publish, read_queue, sink};

#[tokio::test(flavor = "multi_thread")]
async fn an_event_that_no_queue_takes_is_waited_for_or_parks() {
    let broker = Broker::shared().await;
    let waiting = sink(&broker.config());
    let parking = sink(&broker.config().unroutable(Unroutable::Park));
    let event = one("a", 1);
    let error = fail(&waiting, &event).await;
    assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None });
    let text = error.chain();
    assert!(text.contains("\"orders\"") && text.contains(&broker.exchange), "{text}");
    assert_eq!(fail(&parking, &event).await.kind(), ErrorKind::Permanent);
    assert!(broker.read_stored().await.is_empty());
    broker.bind("orders").await;
    confirm(&waiting, &event).await;
    confirm(&parking, &one("a", 2)).await;
    assert_eq!(broker.read_stored().await.len(), 2);
}

/// The broker confirms what it returned as well, and confirms many at once.
#[tokio::test(flavor = "multi_thread")]
async fn among_many_under_way_exactly_those_fail_that_were_returned() {
    let broker = Broker::shared().await;
    let taken = |key: usize| !key.is_multiple_of(3);
    for key in (0..90).filter(|key| taken(*key)) {
        broker.bind(&format!("k{key}")).await;
    }
    for round in 0..20 {
        let sink = sink(&broker.config().routing_key("{key}"));
        // After a confirmation, events that are not larger share a channel.
        confirm(&sink, &one("k89", 1_000)).await;
        let events: Vec<Record> = (0..90).map(|key| one(&format!("k{key}"), round)).collect();
        let outcomes = publish(&sink, &events).await;
        for (key, outcome) in outcomes.iter().enumerate() {
            let confirmed = matches!(outcome, Outcome::Confirmed);
            assert_eq!(confirmed, taken(key), "round {round}, key {key}: {outcome:?}");
        }
    }
    assert_eq!(broker.read_stored().await.len(), 20 * 61);
}

/// The broker closes the channel of the whole batch, and does not say for which event.
#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_exchange_fails_only_its_own_events_of_a_batch() {
    let stays = Broker::create_bound().await;
    let goes = Broker::create_bound().await;
    let config = stays.config().exchange("{header.to}").unroutable(Unroutable::Park);
    let sink = sink(&config);
    let to = |broker: &Broker, key: usize| {
        let mut headers = postrider_core::Headers::new();
        headers.insert("to", &broker.exchange).expect("valid");
        crate::failures::event(&format!("k{key}"), headers, "1")
    };
    confirm(&sink, &to(&stays, 0)).await;
    confirm(&sink, &to(&goes, 0)).await;
    let deleted =
        goes.client.channel.exchange_delete(goes.exchange.as_str().into(), Default::default());
    deleted.await.expect("deleted");
    let events: Vec<_> = (0..40).map(|n| to(if n == 20 { &goes } else { &stays }, n)).collect();
    let mut pending = events.clone();
    let mut parked = Vec::new();
    // The broker may end the connection for the events behind the refused one.
    while !pending.is_empty() {
        let outcomes = publish(&sink, &pending).await;
        for (record, outcome) in std::mem::take(&mut pending).into_iter().zip(outcomes) {
            match outcome {
                Outcome::Confirmed => {}
                Outcome::Failed(error) if error.is_retryable() => pending.push(record),
                _ => parked.push(record.event.id()),
            }
        }
    }
    assert_eq!(parked, [events[20].event.id()]);
    let stored = stays.read_ids().await;
    assert_eq!(events.iter().filter(|one| stored.contains(&one.event.id())).count(), 39);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exchange_that_does_not_exist_fails_its_own_events_alone() {
    let broker = Broker::shared().await;
    broker.bind("orders").await;
    // Of the keys, one makes the exchange's name.
    let (prefix, last) = broker.exchange.split_at(broker.exchange.len() - 1);
    let exchange = format!("{prefix}{{key}}");
    let waiting = sink(&broker.config().exchange(exchange.clone()));
    let events = [one("none", 1), one(last, 2), one("none", 3), one(last, 4)];
    let outcomes = publish(&waiting, &events).await;
    match &outcomes[0] {
        Outcome::Failed(error) => {
            assert_eq!(error.kind(), ErrorKind::Throttled { retry_after: None });
            assert!(error.chain().contains("does not exist"), "{}", error.chain());
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(outcomes[1], Outcome::Confirmed), "{outcomes:?}");
    assert!(matches!(outcomes[2], Outcome::HeldBack), "{outcomes:?}");
    assert!(matches!(outcomes[3], Outcome::Confirmed), "{outcomes:?}");
    assert_eq!(broker.read_ids().await, [events[1].event.id(), events[3].event.id()]);
    let parking = broker.config().exchange(exchange).unroutable(Unroutable::Park);
    assert_eq!(fail(&sink(&parking), &events[0]).await.kind(), ErrorKind::Permanent);
}

/// The broker closes a channel for each event to an exchange that does not exist, and has 2,047
/// numbers for the channels of one connection.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_exchange_is_waited_for_however_many_events_it_refused() {
    let broker = Broker::shared().await;
    let exchange = format!("later-{}", broker.exchange);
    let sink = sink(&broker.config().exchange(exchange.clone()));
    for round in 0..6 {
        let events: Vec<Record> = (0..512).map(|key| one(&format!("k{key}"), round)).collect();
        for outcome in publish(&sink, &events).await {
            let Outcome::Failed(error) = outcome else { panic!("{outcome:?}") };
            let text = error.chain();
            let kind = ErrorKind::Throttled { retry_after: None };
            assert_eq!(error.kind(), kind, "round {round}: {text}");
            // Where the numbers end, the rest of the call is for another connection.
            let is_expected = text.contains("does not exist") || text.contains("opens a new one");
            assert!(is_expected, "round {round}: {text}");
        }
    }
    broker.client.declare_exchange(&exchange, ExchangeKind::Fanout, &[]).await.expect("made");
    broker.client.bind(&broker.queue, &exchange, "", &[]).await.expect("bound");
    let events: Vec<Record> = (0..512).map(|key| one(&format!("k{key}"), 9)).collect();
    let mut sent = 0;
    for _ in 0..2 {
        // One call may meet the end of the numbers; it does not meet it twice.
        let outcomes = publish(&sink, &events).await;
        sent = outcomes.iter().filter(|one| matches!(one, Outcome::Confirmed)).count();
    }
    assert_eq!(sent, events.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_exchange_takes_the_queues_name() {
    let broker = Broker::shared().await;
    let config = broker.config().exchange(String::new()).routing_key(broker.queue.clone());
    let event = one("a", 1);
    confirm(&sink(&config), &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_missing_is_named_by_the_check_and_made_only_where_asked() {
    let broker = Broker::shared().await;
    let new = |what: &str| format!("{what}-of-{}", broker.exchange);
    let wanted = broker
        .config()
        .exchange(new("exchange"))
        .queue(new("queue"))
        .routing_key("{topic}.{type}")
        .binding_key("orders.*");
    let error = sink(&wanted).check().await.expect_err("no exchange").chain();
    assert!(error.starts_with(&format!("exchange: {:?}", wanted.exchange)), "{error}");
    let queue_missing = wanted.clone().exchange(broker.exchange.clone());
    let error = sink(&queue_missing).check().await.expect_err("no queue").chain();
    assert!(error.starts_with(&format!("queue: {:?}", new("queue"))), "{error}");
    assert_eq!(
        fail(&sink(&wanted), &one("a", 1)).await.kind(),
        ErrorKind::Throttled { retry_after: None }
    );

    let made = wanted.clone().declare(true);
    let event = one("a", 2);
    confirm(&sink(&made), &event).await;
    sink(&wanted).check().await.expect("both are there now");
    sink(&made).check().await.expect("made again, they are the same");
    let found = read_queue(&broker.client, &new("queue")).await;
    assert_eq!(found.len(), 1);
    assert_eq!(found[0].id, event.event.id());
    let other = made.clone().exchange_type(ExchangeType::Fanout);
    let error = sink(&other).check().await.expect_err("another type").chain();
    assert!(error.contains("exchange") && error.contains("type"), "{error}");
    let other = made.queue_type(QueueType::Classic);
    let error = sink(&other).check().await.expect_err("another type").chain();
    assert!(error.contains("x-queue-type"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_not_sent_as_a_direct_reply() {
    let broker = Broker::shared().await;
    let mut config = broker.config();
    config.exchange = String::new();
    let topic = Topic::new("amq.rabbitmq.reply-to.a.b").expect("valid");
    let event = NewEvent::builder(key("k"), topic, EventType::new("E").expect("valid"));
    let error = fail(&sink(&config), &record(event.build().expect("valid"), 0)).await;
    assert_eq!(error.kind(), ErrorKind::Permanent, "{error}");
    assert!(error.chain().contains("reserved"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn declare_uses_an_exchange_and_a_queue_with_arguments_as_they_are() {
    let arguments = [("x-overflow", "reject-publish"), ("alternate-exchange", "amq.fanout")];
    let arguments = arguments.map(|(name, value)| (name, to_value(value)));
    let broker = Broker::create_on(Broker::shared().await.url, &arguments).await;
    let exchange = format!("own-{}", broker.exchange);
    broker.client.declare_exchange(&exchange, ExchangeKind::Topic, &arguments).await.expect("made");
    let config = broker.config().exchange(exchange).queue(broker.queue.clone());
    let sink = sink(&config.queue_type(QueueType::Classic).declare(true));
    sink.check().await.expect("both exist");
    let event = one("a", 1);
    confirm(&sink, &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}
