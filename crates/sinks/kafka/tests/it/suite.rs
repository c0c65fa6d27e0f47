//! The shared sink suite.
//!
//! Invariant: what was delivered is read from the broker's topic.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use postrider_conformance::sink::{ReceivedMessage, ReceiverFault, SinkHarness};
use postrider_core::{Capabilities, EventId, Outcome, Publish, Result, Secret, Sink};
use postrider_servers::fault_proxy::FaultProxy;
use postrider_servers::kafka::Tenant;
use postrider_sink_kafka::{Kafka, KafkaConfig};

use crate::proxy::{Plan, start_proxy};
use crate::transactions::read_committed;
use crate::{NOTES, PATIENCE, TOPIC, config, make_topic, sink, to_delivered};

const PASSWORD: &str = "s3cret-p4ss";
/// Some behaviours wait for it to pass, and the others must not reach it on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Gives each call time for all its events: a refusal takes several transactions to sort out.
#[derive(Debug)]
struct NoDeadlineSink(Arc<Kafka>);

#[async_trait]
impl Sink for NoDeadlineSink {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    async fn publish(&self, batch: Publish<'_>) -> Vec<Outcome> {
        self.0.publish(batch.within(PATIENCE)).await
    }

    async fn check(&self) -> Result<()> {
        self.0.check().await
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }
}

/// The values of the setting `transactions`.
const OFF: u8 = 0;
const ON: u8 = 1;
const NAMED: u8 = 2;

struct Harness<const TRANSACTIONS: u8> {
    broker: Tenant,
    proxy: FaultProxy<Plan>,
    config: KafkaConfig,
    sink: Arc<Kafka>,
}

#[async_trait]
impl<const TRANSACTIONS: u8> SinkHarness for Harness<TRANSACTIONS> {
    async fn fresh() -> Self {
        let broker = crate::empty_broker().await;
        // The suite's largest event has a payload of a whole MiB.
        make_topic(&broker, TOPIC, 1, &[("max.message.bytes", "2000000")]);
        make_topic(&broker, NOTES, 1, &[]);
        let (proxy, proxied) = start_proxy(&broker);
        let mut config = config(&proxied).topic(broker.name(TOPIC)).timeout(TIMEOUT);
        config.transactions = match TRANSACTIONS {
            NAMED => broker.name("suite").into(),
            other => (other == ON).into(),
        };
        config.librdkafka.insert("ssl.key.password".into(), Secret::new(PASSWORD));
        let sink = sink(&config);
        Self { broker, proxy, config, sink }
    }

    fn sink(&self) -> Arc<dyn Sink> {
        Arc::new(NoDeadlineSink(Arc::clone(&self.sink)))
    }

    async fn delivered(&self) -> Vec<ReceivedMessage> {
        read_committed(&self.broker, TOPIC).await.iter().map(to_delivered).collect()
    }

    /// No broker names a wait.
    fn can(&self, fault: ReceiverFault) -> bool {
        !matches!(fault, ReceiverFault::Throttling { .. })
    }

    async fn fail_next(&self, times: u32, fault: ReceiverFault) {
        // Without transactions, an event of a refused request is sent once more, alone.
        let each = if fault == ReceiverFault::Refusing && TRANSACTIONS == OFF { 2 } else { 1 };
        self.proxy.plan().faults.next = Some((times * each, fault));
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
        vec![PASSWORD.into()]
    }

    fn printed(&self) -> String {
        format!("{:?} {:?}", self.sink, self.config)
    }
}

mod each_by_itself {
    postrider_conformance::sink_suite!(crate::suite::Harness<{ crate::suite::OFF }>);
}

mod in_transactions {
    postrider_conformance::sink_suite!(crate::suite::Harness<{ crate::suite::ON }>);
}

mod in_named_transactions {
    postrider_conformance::sink_suite!(crate::suite::Harness<{ crate::suite::NAMED }>);
}
