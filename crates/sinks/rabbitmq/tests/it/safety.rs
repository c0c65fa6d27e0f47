//! The queue that the sink declares, and queues that the broker deletes.
//!
//! Invariant: a confirmed event stays in its queue until a receiver settles it, unless the user
//! has accepted the risk.

use lapin::options::{BasicGetOptions, BasicNackOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use postrider_core::codes::SINK_DESTINATION;
use postrider_core::{ErrorKind, Sink};
use postrider_servers::fixtures::rabbitmq::{AMQPValue, to_value};
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_sink_rabbitmq::codes::RABBITMQ_TEMPORARY_QUEUE;
use postrider_sink_rabbitmq::{QueueType, RabbitMqConfig};

use crate::{Broker, confirm, fail, one, sink};

/// Returns a broker whose queue does not exist yet, and the settings that name that queue.
async fn prepare_missing_queue() -> (Broker, RabbitMqConfig) {
    let broker = Broker::shared().await;
    broker.client.delete_queue(&broker.queue).await.expect("deleted");
    let config = broker.config().exchange(String::new()).routing_key(broker.queue.clone());
    let config = config.queue(broker.queue.clone());
    (broker, config)
}

async fn declare_temporary(broker: &Broker, durable: bool, auto_delete: bool) {
    let options = QueueDeclareOptions { durable, auto_delete, ..Default::default() };
    let name = broker.queue.as_str().into();
    let declared = broker.client.channel.queue_declare(name, options, FieldTable::default());
    declared.await.expect("declared");
}

/// RabbitMQ 4 would drop the event after 20 failures, and RabbitMQ 3 would deliver the next one.
#[tokio::test(flavor = "multi_thread")]
async fn a_declared_queue_keeps_an_event_first_however_often_its_receiver_fails() {
    let (broker, config) = prepare_missing_queue().await;
    let sink = sink(&config.declare(true));
    let events = [one("a", 1), one("a", 2)];
    for event in &events {
        confirm(&sink, event).await;
    }
    let ids = events.map(|record| record.event.id());
    for _ in 0..25 {
        let name = broker.queue.as_str().into();
        let got = broker.client.channel.basic_get(name, BasicGetOptions::default()).await;
        let message = got.expect("read").expect("a message").delivery;
        let id = message.properties.message_id().as_ref().map(ToString::to_string);
        assert_eq!(id, Some(ids[0].to_string()));
        let again = BasicNackOptions { multiple: false, requeue: true };
        message.acker.nack(again).await.expect("returned");
        let wait = Wait::new("the event is back in the queue", DEADLINE);
        while broker.client.count_messages(&broker.queue).await.expect("counted") < 2 {
            wait.pause_async().await.expect("in time");
        }
    }
    assert_eq!(broker.read_ids().await, ids);
}

/// The broker accepts a second declaration only with the same arguments.
#[tokio::test(flavor = "multi_thread")]
async fn a_declared_queue_has_the_arguments_that_the_manual_gives() {
    let overflow = ("x-overflow", to_value("reject-publish"));
    let limit = ("x-delivery-limit", AMQPValue::LongLongInt(1_000_000_000_000_000));
    for (queue_type, arguments) in [
        (QueueType::Classic, vec![overflow.clone()]),
        (QueueType::Quorum, vec![overflow, limit, ("x-queue-type", to_value("quorum"))]),
    ] {
        let (broker, config) = prepare_missing_queue().await;
        sink(&config.declare(true).queue_type(queue_type)).check().await.expect("declared");
        broker.client.declare_queue(&broker.queue, &arguments).await.expect("the same");
    }
}

/// Release 0.1.3 declared its queue so.
#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_queue_without_further_arguments_is_used_as_it_is() {
    let (broker, config) = prepare_missing_queue().await;
    let quorum = [("x-queue-type", to_value("quorum"))];
    broker.client.declare_queue(&broker.queue, &quorum).await.expect("declared");
    let config = config.declare(true);
    let classic = sink(&config.clone().queue_type(QueueType::Classic)).check().await;
    assert!(classic.expect_err("another type").chain().contains("x-queue-type"));
    let sink = sink(&config);
    assert_eq!(sink.examine().await.expect("usable"), []);
    let event = one("a", 1);
    confirm(&sink, &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_until_a_temporary_queue_is_replaced() {
    for (durable, auto_delete, declare) in [(false, false, false), (true, true, true)] {
        let (broker, config) = prepare_missing_queue().await;
        declare_temporary(&broker, durable, auto_delete).await;
        let sink = sink(&config.declare(declare).queue_type(QueueType::Classic));
        let event = one("a", 1);
        for error in [fail(&sink, &event).await, sink.check().await.expect_err("unsafe")] {
            assert_eq!(error.kind(), ErrorKind::Transient);
            assert_eq!(error.code(), Some(RABBITMQ_TEMPORARY_QUEUE));
            assert!(error.chain().contains(&broker.queue), "{}", error.chain());
        }
        let notices = sink.examine().await.expect("a finding is no failure");
        assert_eq!(notices[0].code, Some(RABBITMQ_TEMPORARY_QUEUE));
        assert_eq!(broker.client.delete_queue(&broker.queue).await.expect("deleted"), 0);
        if !declare {
            broker.client.declare_queue(&broker.queue, &[]).await.expect("declared");
        }
        confirm(&sink, &event).await;
        assert_eq!(broker.read_ids().await, [event.event.id()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_temporary_queue_gets_events_if_its_risk_is_accepted() {
    let (broker, config) = prepare_missing_queue().await;
    declare_temporary(&broker, false, false).await;
    let sink = sink(&config.accept(vec![RABBITMQ_TEMPORARY_QUEUE.id.to_owned()]));
    sink.check().await.expect("accepted");
    let event = one("a", 1);
    confirm(&sink, &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn looking_at_a_missing_queue_does_not_create_it() {
    let (_broker, config) = prepare_missing_queue().await;
    let error = sink(&config).check().await.expect_err("still missing");
    assert_eq!(error.code(), Some(SINK_DESTINATION));
}
