//! Where one key's events go, for each kind of sink.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use postrider_core::{Secret, Sink};
use postrider_servers::fixtures::rabbitmq::Client;
use postrider_servers::rabbitmq::RabbitMq;
use postrider_servicebus_emulator::{Config, Emulator, Entity};
use postrider_sink_jsonl::{JsonLines, JsonlConfig};
use postrider_sink_rabbitmq::{RabbitMqStream, RabbitMqStreamConfig};
use postrider_sink_servicebus::{ServiceBus, ServiceBusConfig};
use tempfile::TempDir;

use crate::fixtures::clock;
use crate::receiver::{Receiver, build_sink};
use crate::sinks::broker::Broker;

const QUEUE: &str = "events";

#[async_trait(?Send)]
pub(super) trait Target {
    /// Where it listens, unless it is a folder.
    fn upstream(&self) -> Option<SocketAddr>;

    /// Makes a destination, and a sink that reaches it directly or through `port`.
    async fn open_sink(&self, name: &str, port: Option<u16>) -> Result<Arc<dyn Sink>>;

    /// Returns how many events the destination held, if it can tell.
    async fn count_and_clear(&self, _name: &str) -> Result<Option<u64>> {
        Ok(None)
    }
}

fn replace_port(address: SocketAddr, port: Option<u16>) -> SocketAddr {
    SocketAddr::new(address.ip(), port.unwrap_or(address.port()))
}

#[async_trait(?Send)]
impl Target for Box<dyn Broker> {
    fn upstream(&self) -> Option<SocketAddr> {
        self.address()
    }

    async fn open_sink(&self, name: &str, port: Option<u16>) -> Result<Arc<dyn Sink>> {
        self.make(name).await?;
        self.build_sink(name, port)
    }

    async fn count_and_clear(&self, name: &str) -> Result<Option<u64>> {
        self.end(name).await.map(Some)
    }
}

#[async_trait(?Send)]
impl Target for Receiver {
    fn upstream(&self) -> Option<SocketAddr> {
        Some(self.address)
    }

    async fn open_sink(&self, name: &str, port: Option<u16>) -> Result<Arc<dyn Sink>> {
        build_sink(&format!("https://{}/{name}", replace_port(self.address, port)), &self.ca_file())
    }

    async fn count_and_clear(&self, name: &str) -> Result<Option<u64>> {
        self.end(name).await.map(Some)
    }
}

#[async_trait(?Send)]
impl Target for TempDir {
    fn upstream(&self) -> Option<SocketAddr> {
        None
    }

    async fn open_sink(&self, name: &str, _port: Option<u16>) -> Result<Arc<dyn Sink>> {
        Ok(Arc::new(JsonLines::new(&JsonlConfig::new(self.path().join(name)), clock())?))
    }

    async fn count_and_clear(&self, name: &str) -> Result<Option<u64>> {
        let path = self.path().join(name);
        let lines = std::fs::read_to_string(&path)?.lines().count();
        std::fs::remove_file(path)?;
        Ok(Some(lines as u64))
    }
}

pub(super) async fn start_emulator() -> Result<Emulator> {
    let queue = Entity { requires_session: true, ..Entity::default() };
    Ok(Emulator::start(Config::default().with_queue(QUEUE, queue)).await?)
}

#[async_trait(?Send)]
impl Target for Emulator {
    fn upstream(&self) -> Option<SocketAddr> {
        Some(self.address())
    }

    async fn open_sink(&self, _name: &str, port: Option<u16>) -> Result<Arc<dyn Sink>> {
        let address = replace_port(self.address(), port).to_string();
        let login = self.connection_string().replace(&self.address().to_string(), &address);
        let config = ServiceBusConfig::new().connection_string(Secret::new(login)).entity(QUEUE);
        Ok(Arc::new(ServiceBus::new(&config, clock())?))
    }
}

pub(super) struct RabbitMqStreams(RabbitMq);

impl RabbitMqStreams {
    pub(super) fn start() -> Result<Self> {
        Ok(Self(RabbitMq::start("")?))
    }
}

#[async_trait(?Send)]
impl Target for RabbitMqStreams {
    fn upstream(&self) -> Option<SocketAddr> {
        Some(self.0.stream_address())
    }

    async fn open_sink(&self, name: &str, port: Option<u16>) -> Result<Arc<dyn Sink>> {
        Client::connect(&self.0.url()).await?.declare_stream(name).await?;
        let address = replace_port(self.0.stream_address(), port);
        let server = Secret::new(format!("rabbitmq-stream://guest:guest@{address}"));
        let config = RabbitMqStreamConfig::new(vec![server], name, "bench");
        Ok(Arc::new(RabbitMqStream::new(&config, clock())?))
    }
}
