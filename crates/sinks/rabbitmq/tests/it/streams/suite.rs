//! The shared sink suite, against a real stream.
//!
//! Invariant: what was delivered is read from the server's stream.

use std::sync::Arc;

use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{EventId, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_sink_rabbitmq::{RabbitMqStream, RabbitMqStreamConfig};

use super::proxy::{Plan, start_proxy};
use super::{Broker, sink};

struct Harness {
    broker: Broker,
    proxy: FaultProxy<Plan>,
    config: RabbitMqStreamConfig,
    sink: Arc<RabbitMqStream>,
}

#[async_trait]
impl SinkHarness for Harness {
    async fn fresh() -> Self {
        let broker = Broker::shared().await;
        let proxy = start_proxy(&broker);
        let config = broker
            .config()
            .servers(vec![Secret::new(proxy.url())])
            .user("guest")
            .password(Secret::new("guest"));
        let sink = sink(&config);
        Self { broker, proxy, config, sink }
    }
    fn sink(&self) -> Arc<dyn Sink> {
        self.sink.clone()
    }
    async fn delivered(&self) -> Vec<ReceivedMessage> {
        self.broker.read_stored().await
    }
    /// A server refuses no single event of a frame, and names no wait.
    fn can(&self, fault: ReceiverFault) -> bool {
        matches!(fault, ReceiverFault::Unreachable | ReceiverFault::LosingConfirms)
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
        let secret = "rabbitmq-stream://me:hunter2-in-the-url@127.0.0.1";
        config.servers.push(Secret::new(secret));
        format!("{:?} {:?} {config:?}", self.sink, self.config)
    }
}

postrider_conformance::sink_suite!(Harness);
