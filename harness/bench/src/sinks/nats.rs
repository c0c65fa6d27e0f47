//! The benchmark's NATS JetStream, and `async-nats` as the baseline.
//!
//! Invariant: the baseline's messages have the headers that the sink gives them, and each one's
//! acknowledgement is awaited.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_nats::HeaderMap;
use async_nats::jetstream::stream;
use async_trait::async_trait;
use bytes::Bytes;
use postrider_core::{Event, Secret, Sink};
use postrider_servers::fixtures::nats::{connect, count_messages};
use postrider_servers::nats::{Nats, Version};
use postrider_sink_nats::NatsConfig;

use super::broker::{Broker, Cost, PIPELINED, StorageMode, find_line, measure_cost};

struct JetStream {
    server: Nats,
    storage: stream::StorageType,
}

pub(super) fn start(setting: StorageMode) -> Result<Box<dyn Broker>> {
    let storage = match setting {
        StorageMode::Durable => stream::StorageType::File,
        StorageMode::Memory => stream::StorageType::Memory,
    };
    let server = Nats::start(Version::New, "")?;
    Ok(Box::new(JetStream { server, storage }))
}

#[async_trait]
impl Broker for JetStream {
    fn address(&self) -> Option<SocketAddr> {
        Some(self.server.address())
    }

    async fn make(&self, name: &str) -> Result<()> {
        let config = stream::Config {
            name: name.to_owned(),
            subjects: vec![format!("{name}.>")],
            storage: self.storage,
            ..stream::Config::default()
        };
        let context = connect(&self.server.url()).await?;
        context.create_stream(config).await.context("make a stream").map(drop)
    }

    fn build_sink(&self, name: &str, proxy: Option<u16>) -> Result<Arc<dyn Sink>> {
        let port = proxy.unwrap_or(self.server.address().port());
        let server = Secret::new(format!("nats://127.0.0.1:{port}"));
        let mut config =
            NatsConfig::new(vec![server]).subject(format!("{name}.{{topic}}")).stream(name);
        // Some runs leave the disk out, for the sink and its baseline alike.
        config.accept.push("nats.storage".to_owned());
        Ok(Arc::new(postrider_sink_nats::Nats::new(&config)?))
    }

    async fn send(&self, name: &str, events: &[Event]) -> Result<Cost> {
        let context = connect(&self.server.url()).await?;
        let messages: Vec<(HeaderMap, Bytes)> = events
            .iter()
            .map(|event| (build_headers(event, name), event.payload().clone()))
            .collect();
        let subject = format!("{name}.orders");
        measure_cost(async {
            let mut waiting = VecDeque::with_capacity(PIPELINED);
            for (headers, payload) in messages {
                if waiting.len() == PIPELINED
                    && let Some(first) = waiting.pop_front()
                {
                    first.await?;
                }
                let sent = context.publish_with_headers(subject.clone(), headers, payload);
                waiting.push_back(sent.await?);
            }
            for rest in waiting {
                rest.await?;
            }
            Ok(())
        })
        .await
    }

    async fn end(&self, name: &str) -> Result<u64> {
        let context = connect(&self.server.url()).await?;
        let held = count_messages(&context, name).await?;
        context.delete_stream(name).await?;
        Ok(held)
    }

    fn find_alarm(&self) -> Option<String> {
        find_line(&self.server.log(), &["Slow Consumer", "[ERR]"])
    }
}

fn build_headers(event: &Event, stream: &str) -> HeaderMap {
    let mut map = HeaderMap::new();
    let id = event.id().to_string();
    for (name, value) in [
        ("Nats-Msg-Id", id.as_str()),
        ("Nats-Expected-Stream", stream),
        ("content-type", event.content_type().as_str()),
        ("postrider-topic", event.topic().as_str()),
        ("postrider-key", event.key().as_str()),
        ("postrider-type", event.event_type().as_str()),
    ] {
        map.insert(name, value);
    }
    map
}
