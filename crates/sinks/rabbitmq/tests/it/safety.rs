//! The queue that the sink declares, queues that the broker deletes, and queues with limits.
//!
//! Invariant: a confirmed event stays in its queue until a receiver settles it, unless the user
//! has accepted the risk.

use std::time::Duration;

use lapin::options::{BasicGetOptions, BasicNackOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use postrider_core::codes::SINK_DESTINATION;
use postrider_core::{ErrorKind, Notice, Secret, Sink};
use postrider_servers::fixtures::rabbitmq::{AMQPValue, to_value};
use postrider_servers::proxy::{Direction, Proxy};
use postrider_servers::wait::{DEADLINE, Wait};
use postrider_sink_rabbitmq::codes::{
    RABBITMQ_DELIVERY_LIMIT, RABBITMQ_LENGTH_LIMIT, RABBITMQ_TEMPORARY_QUEUE,
};
use postrider_sink_rabbitmq::{QueueType, RabbitMqConfig};

use crate::proxy::start_fault_proxy;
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
    sink.check().await.expect("usable");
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
async fn a_temporary_queue_that_appears_after_the_connect_gets_no_event() {
    let (broker, config) = prepare_missing_queue().await;
    let (sink, event) = (sink(&config), one("a", 1));
    // The second round is a receiver that restarts while the sink waits.
    for _ in 0..2 {
        assert!(!fail(&sink, &event).await.is_unsafe_destination());
        declare_temporary(&broker, true, true).await;
        assert_eq!(fail(&sink, &event).await.code(), Some(RABBITMQ_TEMPORARY_QUEUE));
        assert_eq!(broker.client.delete_queue(&broker.queue).await.expect("deleted"), 0);
    }
    broker.client.declare_queue(&broker.queue, &[]).await.expect("declared");
    confirm(&sink, &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_goes_silent_during_the_look_at_the_queue_is_left() {
    let (broker, config) = prepare_missing_queue().await;
    let proxy = Proxy::start(broker.address().parse().expect("an address")).expect("a proxy");
    let servers = vec![Secret::new(format!("amqp://127.0.0.1:{}", proxy.port()))];
    let sink = sink(&config.servers(servers).timeout(Duration::from_secs(2)));
    let event = one("a", 1);
    fail(&sink, &event).await;
    broker.client.declare_queue(&broker.queue, &[]).await.expect("declared");
    // On the old connection nothing ever comes back.
    proxy.lose_all(Direction::ToClient);
    let error = fail(&sink, &event).await;
    assert!(error.chain().contains("timed out checking"), "{}", error.chain());
    confirm(&sink, &event).await;
    assert_eq!(broker.read_ids().await, [event.event.id()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_expires_gets_no_event() {
    for queue_type in ["classic", "quorum"] {
        let (broker, config) = prepare_missing_queue().await;
        let arguments =
            [("x-expires", AMQPValue::LongInt(600_000)), ("x-queue-type", to_value(queue_type))];
        broker.client.declare_queue(&broker.queue, &arguments).await.expect("declared");
        let error = fail(&sink(&config), &one("a", 1)).await;
        assert_eq!(error.code(), Some(RABBITMQ_TEMPORARY_QUEUE), "{queue_type}");
        assert!(error.chain().contains("after 600000 ms"), "{}", error.chain());
        assert_eq!(broker.client.delete_queue(&broker.queue).await.expect("deleted"), 0);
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
    let sink = sink(&config);
    for _ in 0..2 {
        assert_eq!(sink.check().await.expect_err("missing").code(), Some(SINK_DESTINATION));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_exchange_hides_no_finding_about_the_queue() {
    let (broker, config) = prepare_missing_queue().await;
    let config = config.exchange(format!("{}-missing", broker.queue));
    declare_temporary(&broker, true, true).await;
    let notices = sink(&config).examine().await.expect("findings");
    let codes = Vec::from_iter(notices.iter().filter_map(|notice| notice.code));
    assert_eq!(codes, [RABBITMQ_TEMPORARY_QUEUE, SINK_DESTINATION]);
    let accepting = sink(&config.clone().accept(vec![RABBITMQ_TEMPORARY_QUEUE.id.to_owned()]));
    assert_eq!(accepting.check().await.expect_err("missing").code(), Some(SINK_DESTINATION));
    broker.client.delete_queue(&broker.queue).await.expect("deleted");
    broker.client.declare_queue(&broker.queue, &[]).await.expect("declared");
    assert_eq!(sink(&config).examine().await.expect_err("missing").code(), Some(SINK_DESTINATION));
}

/// Returns the findings about a queue with these arguments, on a broker that claims this version.
/// The queue must get an event, whatever they are.
async fn examine_queue_with(major_version: u8, arguments: &[(&str, AMQPValue)]) -> Vec<Notice> {
    let (broker, config) = prepare_missing_queue().await;
    broker.client.declare_queue(&broker.queue, arguments).await.expect("declared");
    let proxy = start_fault_proxy(&broker);
    proxy.plan().major_version = Some(major_version);
    let sink = sink(&config.servers(vec![Secret::new(proxy.url())]));
    sink.check().await.expect("usable");
    confirm(&sink, &one("a", 1)).await;
    sink.examine().await.expect("usable")
}

#[tokio::test(flavor = "multi_thread")]
async fn events_wait_for_a_queue_that_drops_them_at_its_length_limit() {
    let length = || ("x-max-length", AMQPValue::LongInt(5));
    let bytes = ("x-max-length-bytes", AMQPValue::LongInt(5_000));
    let ttl = ("x-message-ttl", AMQPValue::LongInt(600_000));
    for arguments in [
        vec![ttl, length()],
        vec![length(), ("x-overflow", to_value("drop-head"))],
        vec![("x-queue-type", to_value("quorum")), bytes],
    ] {
        let (broker, config) = prepare_missing_queue().await;
        broker.client.declare_queue(&broker.queue, &arguments).await.expect("declared");
        let (waiting, event) = (sink(&config), one("a", 1));
        for error in [fail(&waiting, &event).await, waiting.check().await.expect_err("unsafe")] {
            assert_eq!(error.code(), Some(RABBITMQ_LENGTH_LIMIT), "{arguments:?}");
        }
        let accepting = sink(&config.accept(vec![RABBITMQ_LENGTH_LIMIT.id.to_owned()]));
        confirm(&accepting, &one("b", 1)).await;
        assert_eq!(broker.client.delete_queue(&broker.queue).await.expect("deleted"), 1);

        let corrected = [length(), ("x-overflow", to_value("reject-publish"))];
        broker.client.declare_queue(&broker.queue, &corrected).await.expect("declared");
        confirm(&waiting, &event).await;
        assert_eq!(broker.read_ids().await, [event.event.id()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_queue_with_the_default_delivery_limit_gets_events_with_a_warning() {
    let notices = examine_queue_with(4, &[("x-queue-type", to_value("quorum"))]).await;
    let [notice] = &notices[..] else { panic!("{notices:?}") };
    assert_eq!(notice.code, Some(RABBITMQ_DELIVERY_LIMIT));
    assert!(notice.contains("give it the policy"), "{notice}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_that_keeps_its_events_causes_no_warning() {
    let length = || ("x-max-length", AMQPValue::LongInt(5));
    let quorum = || ("x-queue-type", to_value("quorum"));
    for (version, arguments) in [
        (4, vec![]),
        (4, vec![length(), ("x-overflow", to_value("reject-publish"))]),
        (3, vec![quorum()]),
        (4, vec![quorum(), ("x-delivery-limit", AMQPValue::LongInt(1_000_000))]),
        (4, vec![quorum(), length(), ("x-dead-letter-exchange", to_value("amq.fanout"))]),
    ] {
        assert_eq!(examine_queue_with(version, &arguments).await, [], "{arguments:?}");
    }
}
