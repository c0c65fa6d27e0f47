//! The benchmark's RabbitMQ queue, and `lapin` as the baseline.
//!
//! Invariant: the baseline's messages have the properties that the sink gives them, are mandatory
//! and persistent, and each one's confirmation is awaited.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Confirmation};
use postrider_core::{Event, Secret, Sink};
use postrider_servers::fixtures::rabbitmq::Client;
use postrider_servers::rabbitmq::RabbitMq;
use postrider_sink_rabbitmq::RabbitMqConfig;

use super::broker::{Broker, Cost, PIPELINED, StorageMode, find_line, measure_cost};

struct RabbitMqBroker {
    server: RabbitMq,
    durable: bool,
}

pub(super) fn start(setting: StorageMode) -> Result<Box<dyn Broker>> {
    let server = RabbitMq::start("")?;
    Ok(Box::new(RabbitMqBroker { server, durable: setting == StorageMode::Durable }))
}

#[async_trait]
impl Broker for RabbitMqBroker {
    fn address(&self) -> Option<SocketAddr> {
        Some(self.server.address())
    }

    async fn make(&self, name: &str) -> Result<()> {
        let client = Client::connect(&self.server.url()).await?;
        let options = QueueDeclareOptions { durable: self.durable, ..Default::default() };
        client.channel.queue_declare(name.into(), options, FieldTable::default()).await?;
        Ok(())
    }

    fn build_sink(&self, name: &str, proxy: Option<u16>) -> Result<Arc<dyn Sink>> {
        let port = proxy.unwrap_or(self.server.address().port());
        let server = Secret::new(format!("amqp://guest:guest@127.0.0.1:{port}"));
        let config = RabbitMqConfig::new(vec![server], "").routing_key(name);
        Ok(Arc::new(postrider_sink_rabbitmq::RabbitMq::new(&config)?))
    }

    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost> {
        let client = Client::connect(&self.server.url()).await?;
        let channel = &client.channel;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        let messages: Vec<(BasicProperties, Bytes)> =
            events.iter().map(|event| (build_properties(event), event.payload().clone())).collect();
        let options = BasicPublishOptions { mandatory: true, immediate: false };
        measure_cost(async {
            let mut waiting = VecDeque::with_capacity(PIPELINED);
            for (properties, payload) in messages {
                if waiting.len() == PIPELINED
                    && let Some(first) = waiting.pop_front()
                {
                    wait_for_confirmation(first).await?;
                }
                let sent =
                    channel.basic_publish("".into(), name.into(), options, &payload, properties);
                waiting.push_back(sent.await?);
            }
            for rest in waiting {
                wait_for_confirmation(rest).await?;
            }
            Ok(())
        })
        .await
    }

    async fn end(&self, name: &str) -> Result<u64> {
        Ok(Client::connect(&self.server.url()).await?.delete_queue(name).await?)
    }

    fn find_alarm(&self) -> Option<String> {
        find_line(&self.server.log(), &["resource limit alarm set"])
    }
}

async fn wait_for_confirmation(
    sent: impl Future<Output = lapin::Result<Confirmation>>,
) -> Result<()> {
    let confirmation = sent.await?;
    ensure!(matches!(confirmation, Confirmation::Ack(None)), "a message was not confirmed");
    Ok(())
}

fn build_properties(event: &Event) -> BasicProperties {
    let mut headers = FieldTable::default();
    for (name, value) in
        [("postrider-topic", event.topic().as_str()), ("postrider-key", event.key().as_str())]
    {
        headers.insert(name.into(), AMQPValue::LongString(value.into()));
    }
    BasicProperties::default()
        .with_message_id(event.id().to_string().into())
        .with_type(event.event_type().as_str().into())
        .with_content_type(event.content_type().as_str().into())
        .with_delivery_mode(2)
        .with_timestamp(1)
        .with_headers(headers)
}
