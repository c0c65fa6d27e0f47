//! The shared sink suite, against a real server.
//!
//! Invariant: what was delivered is read from the server's queue.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{EventId, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_sink_rabbitmq::{QueueType, RabbitMq, RabbitMqConfig};

use crate::proxy::{Plan, start_fault_proxy};
use crate::{Broker, sink};

struct Harness {
    broker: Broker,
    proxy: FaultProxy<Plan>,
    config: RabbitMqConfig,
    sink: Arc<RabbitMq>,
}

#[async_trait]
impl SinkHarness for Harness {
    async fn fresh() -> Self {
        let broker = Broker::shared().await;
        let (login, _) = broker.url.rsplit_once('@').expect("a login");
        let proxy = start_fault_proxy(&broker);
        let (_, password) = login.rsplit_once(':').expect("a password");
        let config = broker
            .config()
            .servers(vec![Secret::new(proxy.url())])
            .user("guest")
            .password(Secret::new(password))
            // Whatever the topic, it goes to the queue.
            .exchange(format!("all-{}", broker.exchange))
            .queue(broker.queue.clone())
            .queue_type(QueueType::Classic)
            .declare(true)
            .max_message_size(8 << 20);
        let sink = sink(&config);
        Self { broker, proxy, config, sink }
    }
    fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }
    async fn delivered(&self) -> Vec<ReceivedMessage> {
        self.broker.read_stored().await
    }
    /// A queue that is full names no wait.
    fn can(&self, fault: ReceiverFault) -> bool {
        !matches!(fault, ReceiverFault::Throttling { .. })
    }
    async fn fail_next(&self, times: u32, fault: ReceiverFault) {
        self.proxy.plan().faults.next = Some((times, fault));
    }
    async fn fail_event(&self, id: EventId, fault: ReceiverFault) {
        self.proxy.plan().faults.poisoned.insert(id, fault);
    }
    fn can_hold(&self) -> bool {
        true
    }
    async fn hold(&self) {
        self.proxy.hold();
    }
    async fn release(&self) {
        self.proxy.release();
    }
    async fn is_waiting(&self) -> bool {
        self.proxy.is_holding()
    }
    fn secrets(&self) -> Vec<String> {
        vec!["hunter2-in-the-url".into()]
    }
    fn printed(&self) -> String {
        let mut config = self.config.clone();
        config.servers.push(Secret::new("amqp://me:hunter2-in-the-url@127.0.0.1"));
        format!("{:?} {:?} {config:?}", self.sink, self.config)
    }
}

postrider_conformance::sink_suite!(Harness);
